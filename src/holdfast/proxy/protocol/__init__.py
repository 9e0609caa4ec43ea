"""Package holdfast.proxy.protocol."""
