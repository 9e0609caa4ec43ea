"""Conditions under which an interrupted transaction is replayed (docs/client/replay.md)."""

from __future__ import annotations

from enum import StrEnum


class IneligibleReason(StrEnum):
    """The reason why an interrupted transaction is not replayed."""

    OUTCOME_UNKNOWN = "outcome_unknown"
    """It may have committed, in whole or in part."""
    NO_FAILOVER = "no_failover"
    """The primary has not changed, so an operator may have ended the session."""
    DURABILITY = "durability"
    """Commits did not wait for a synchronous standby."""
    CANCELED = "canceled"
    SESSION_STATE = "session_state"
    """The session has state that cannot be restored."""
    STATEMENT = "statement"
    """It contains a statement that is never replayed, such as COPY or DDL."""
    LOCK = "lock"
    """It took a lock that may protect work outside the database."""
    PARTIAL_RESULT = "partial_result"
    """The client has received only some rows of a result."""
    SIZE = "size"
    DURATION = "duration"
    MEMORY = "memory"
    """The records of all sessions together had reached their limit."""
