"""Timeouts and intervals that several modules of this feature share. They are not settings."""

CONSOLE_RETENTION_S = 120.0
"""Time for which an agent keeps the console's results without a poll, and a node's sessions without a new answer."""
