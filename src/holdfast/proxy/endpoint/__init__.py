"""Package holdfast.proxy.endpoint."""
