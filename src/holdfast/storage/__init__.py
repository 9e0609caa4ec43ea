"""Package holdfast.storage."""
