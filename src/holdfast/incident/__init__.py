"""Package holdfast.incident."""
