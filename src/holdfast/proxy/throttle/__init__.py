"""Overload protection in the proxy: admission control, ramp-up after a failover, and quarantine of crashing queries."""
