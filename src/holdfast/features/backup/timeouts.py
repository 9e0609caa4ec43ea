"""Timeouts and intervals that several modules of this feature share. They are not settings."""

BACKUP_LISTING_TIMEOUT_MS = 120_000
ISOLATED_QUERY_TIMEOUT_S = 10
"""Time for a catalog query on the delayed standby or a temporary server, which a replayed lock may block."""
REPLAY_STALL_TIMEOUT_S = 300
"""Time without progress after which the replay of a rescue fails, and the delayed standby is reported."""
ARCHIVE_BATCH_TIMEOUT_S = 600
