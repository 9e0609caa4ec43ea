"""The wait events of the primary's backends, as far as they matter for cancel requests."""

from enum import StrEnum
from typing import Final

from pydantic import BaseModel

BACKEND_WAITS_PATH: Final = "/backend-waits"


class BackendWait(StrEnum):
    """A group of wait events."""

    BLOCKED = "blocked"
    """A lock or ``pg_sleep``, where a cancel request aborts the transaction."""
    WAL = "wal"
    """Writing WAL or the transaction's status, possibly in a commit that can no longer be aborted."""
    REPLICATION = "replication"
    """The synchronous standbys, after the local commit."""
    OTHER = "other"
    """Any other event, or none."""


class BackendWaits(BaseModel, frozen=True):
    """The waits by process ID, sampled after the request arrived. Backends with `BackendWait.OTHER` are omitted."""

    waits: dict[int, BackendWait]


def classify_wait(event_type: str, event: str) -> BackendWait:
    """Return the group of ``wait_event_type`` and ``wait_event`` in ``pg_stat_activity``; both may be empty."""
    if event == "SyncRep":
        return BackendWait.REPLICATION
    if event_type == "Lock" or event == "PgSleep":
        return BackendWait.BLOCKED
    # PostgreSQL 17 changed the capitalization of these names.
    if event.lower().startswith(("wal", "xact", "commit", "slru", "twophase")):
        return BackendWait.WAL
    return BackendWait.OTHER
