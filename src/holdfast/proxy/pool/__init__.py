"""Package holdfast.proxy.pool."""
