"""Timeouts and intervals that several modules of this feature share. They are not settings."""

from __future__ import annotations

MIGRATION_RECONNECT_TIMEOUT_S = 120
MIGRATION_MAX_RETRY_DELAY_S = 1.0
"""Longest pause between a migration's attempts to get a lock."""
