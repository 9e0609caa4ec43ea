"""Deadlocks as seen on the server."""

from __future__ import annotations

from dataclasses import dataclass


@dataclass(frozen=True, slots=True)
class DeadlockParticipant:
    """Session in a deadlock. User, database and application are empty if it has since ended."""

    user: str
    database: str
    application_name: str
    statement: str


@dataclass(frozen=True, slots=True)
class Deadlock:
    """Deadlock, with the session that PostgreSQL aborted as ``victim``."""

    victim: DeadlockParticipant
    others: tuple[DeadlockParticipant, ...]
