"""The drills of proxies that run beside their application."""
