"""Admission control logic: concurrency limits, quotas, ramp-up after a failover, circuit breakers and quarantine.

This package performs no I/O. Callers supply the time and any randomness.
"""
