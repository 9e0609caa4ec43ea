"""Retention of the WAL that `pg_rewind` would need if this primary were replaced.

A rewind reads WAL from the last checkpoint before the divergence point. The standbys' replication slots retain WAL only
from their own positions, so a primary that continues asynchronously could remove that checkpoint, and would then have
to be cloned.
"""

from collections import deque

from holdfast.core.model.lsn import Lsn
from holdfast.postgres.config import SLOT_PREFIX

REWIND_SLOT = f"{SLOT_PREFIX}_rewind"
"""A slot with no consumer. Node names cannot begin with an underscore."""
ARCHIVE_SLOT = f"{SLOT_PREFIX}_archive"
"""Retains WAL for the backup repository. Its existence also records that archiving has begun."""
ARCHIVE_COMMAND_SLOT = f"{ARCHIVE_SLOT}_command"
"""Retains WAL for the operator's ``archive_command``."""
SECOND_ARCHIVE_SLOT = f"{ARCHIVE_SLOT}_second"
ARCHIVE_SLOTS = (ARCHIVE_SLOT, SECOND_ARCHIVE_SLOT, ARCHIVE_COMMAND_SLOT)
AGENT_SLOTS = (REWIND_SLOT, *ARCHIVE_SLOTS)
"""The slots that belong to no node, and that only the agent advances."""
_MAX_CHECKPOINTS = 10_000


class CheckpointTracker:
    """The newest checkpoint that all standbys have received, and all later ones."""

    def __init__(self) -> None:
        self._checkpoints: deque[tuple[Lsn, Lsn]] = deque(maxlen=_MAX_CHECKPOINTS)

    def update_retention_lsn(self, checkpoint: Lsn, redo: Lsn, min_restart_lsn: Lsn | None) -> Lsn | None:
        """Return the redo LSN of the newest checkpoint before `min_restart_lsn`, or None if it is unknown."""
        if not self._checkpoints or self._checkpoints[-1][0] != checkpoint:
            self._checkpoints.append((checkpoint, redo))
        if min_restart_lsn is None:
            return None
        while len(self._checkpoints) > 1 and self._checkpoints[1][0] < min_restart_lsn:
            self._checkpoints.popleft()
        first_checkpoint, first_redo = self._checkpoints[0]
        return first_redo if first_checkpoint < min_restart_lsn else None
