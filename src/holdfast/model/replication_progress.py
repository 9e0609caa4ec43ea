"""The primary agent's response to a proxy that verifies commits."""

from __future__ import annotations

from pydantic import BaseModel


class ReplicationProgress(BaseModel, frozen=True):
    """Replication state of a primary, sampled after the request arrived. LSNs are byte positions."""

    epoch: int
    flush_lsn: int
    quorum_lsn: int
    """End of the WAL that the required number of synchronous standbys has flushed."""
    interrupted_pids: frozenset[int] | None
    """Backends that stopped waiting for a commit which may lie beyond ``quorum_lsn``; None if the server log does
    not tell."""
    is_quorum_bypassed: bool = False
    """Any commit beyond ``quorum_lsn`` may have stopped waiting without a warning, because the synchronous standby
    names were changed outside Holdfast or another client has confirmed WAL under a standby's name."""
