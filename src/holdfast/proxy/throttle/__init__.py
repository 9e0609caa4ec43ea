"""Package holdfast.proxy.throttle."""
