"""Timeouts and intervals that several modules of this feature share. They are not settings."""

SLOT_SYNC_INTERVAL_MS = 900
"""Minimum interval at which a standby advances its copies of the logical slots."""
