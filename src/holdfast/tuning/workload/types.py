"""What a client's session has under way on a server, as that shows it."""

from __future__ import annotations

from dataclasses import dataclass

StatementId = tuple[int, str, str]
"""The process of a session, and when it and its last statement began, in the server's words."""


@dataclass(frozen=True, slots=True)
class ActiveSession:
    """A session that runs a statement, or stands still in an open transaction."""

    id: StatementId
    user: str
    database: str
    application_name: str
    address: str
    """Of the client as the server sees it: behind a proxy, the proxy's."""
    is_active: bool
    elapsed_ms: int
    """Since the statement began, or since the session last did something in its transaction."""
    has_written: bool
    """Whether its transaction has an id: its end may be a commit that standbys have to confirm."""
    is_waiting_for_standbys: bool
    query: str
    blocked_by: tuple[int, ...] = ()
    blocked_ms: int = 0
    """For how long it has been waiting for a lock."""
    cpu_ms: int = 0
    """Processor time of its statement, with its parallel workers; 0 unless it was measured."""
    temp_bytes: int = 0
    """Its temporary files; 0 unless they were measured."""


@dataclass(frozen=True, slots=True)
class DeadlockParticipant:
    """One of those who waited for each other. Who it was is empty if its session has ended meanwhile."""

    user: str
    database: str
    application_name: str
    statement: str


@dataclass(frozen=True, slots=True)
class Deadlock:
    """A ring of sessions that waited for each other, until the server cancelled one statement."""

    victim: DeadlockParticipant
    others: tuple[DeadlockParticipant, ...]
