"""Package holdfast.ops."""
