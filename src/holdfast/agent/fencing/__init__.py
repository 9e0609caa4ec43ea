"""Package holdfast.agent.fencing."""
