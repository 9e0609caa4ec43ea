"""Overload protection: throttling, concurrency limits, quotas, the ramp after a failover, and query quarantine.

The modules that decide are pure, and are listed in an import contract. Their callers supply the time.
"""
