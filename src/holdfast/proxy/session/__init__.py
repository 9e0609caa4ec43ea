"""Package holdfast.proxy.session."""
