"""Timeouts and intervals that several modules of this feature share. They are not settings."""

MIGRATION_RECONNECT_TIMEOUT_S = 120
MIGRATION_MAX_RETRY_DELAY_S = 1.0
"""Longest pause between a migration's attempts to get a lock."""
