"""Package holdfast.config."""
