"""Client sessions as seen on the server."""

from dataclasses import dataclass

StatementId = tuple[int, str, str]
"""PID, ``backend_start`` and ``query_start`` from pg_stat_activity."""


@dataclass(frozen=True, slots=True)
class ActiveSession:
    """Session that is running a statement or is idle in a transaction."""

    id: StatementId
    user: str
    database: str
    application_name: str
    address: str
    """Client address as the server sees it, which is the proxy's address for proxied clients."""
    is_active: bool
    elapsed_ms: int
    """Time since the statement began, or since the session became idle in its transaction."""
    has_written: bool
    """True if the transaction has an XID, so that its commit may wait for standbys."""
    is_waiting_for_standbys: bool
    query: str
    blocked_by: tuple[int, ...] = ()
    blocked_ms: int = 0
    cpu_ms: int = 0
    """CPU time of the statement and its parallel workers; 0 if not measured."""
    temp_bytes: int = 0
    """Size of its temporary files; 0 if not measured."""
