"""Package holdfast.proxy.routing."""
