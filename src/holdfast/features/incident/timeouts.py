"""Timeouts and intervals that several modules of this feature share. They are not settings."""

DIAGNOSTICS_TIMEOUT_MS = 1500
"""Time for a diagnostic snapshot of a failing primary, which may be stopped at any moment."""
