"""Package holdfast.tuning."""
