"""Timeouts and intervals that several modules of this feature share. They are not settings."""

GAME_DAY_RECOVERY_TIMEOUT_MS = 1_800_000
"""Time after which a game day fails unless the cluster is healthy again."""
