"""Package holdfast.outcome."""
