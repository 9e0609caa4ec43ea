"""Package holdfast.api."""
