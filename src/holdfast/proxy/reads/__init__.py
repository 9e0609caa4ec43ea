"""Package holdfast.proxy.reads."""
