"""Package holdfast.proxy.net."""
