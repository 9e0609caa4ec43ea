"""Transaction outcomes, and parsing of the identifiers that select a transaction."""

from dataclasses import dataclass
from enum import StrEnum

from holdfast.core.model.errors import ConfigurationError
from holdfast.core.model.json_record import JsonRecord
from holdfast.core.model.lsn import Lsn

XID_BITS = 32
"""Width of an xid in WAL. An ``xid8`` adds the wraparound count (manual, "Transactions and Identifiers")."""
FIRST_NORMAL_XID = 3
"""Lower values of the low 32 bits are reserved by PostgreSQL."""
_MAX_XID = (1 << 64) - 1
_MAX_EPOCH = (1 << 31) - 1


class TransactionOutcome(StrEnum):
    """Outcome of a transaction across failovers."""

    COMMITTED = "committed"
    """Committed and replicated to the quorum."""
    ABORTED = "aborted"
    """Not committed on any node."""
    LOST = "lost"
    """Committed or prepared on a former primary, but absent from its successor."""
    IN_PROGRESS = "in progress"
    """Running, prepared, or waiting for synchronous standbys."""
    UNKNOWN = "unknown"


class XactStatus(StrEnum):
    """Result of ``pg_xact_status``."""

    COMMITTED = "committed"
    ABORTED = "aborted"
    IN_PROGRESS = "in progress"
    TOO_OLD = "too_old"
    """NULL: the commit status has been truncated."""
    UNREADABLE = "unreadable"
    """The function failed to read the status."""
    FUTURE = "future"
    """The ID has not been assigned yet."""


@dataclass(frozen=True, slots=True)
class EpochStart:
    """Record that a primary writes at promotion: the start of its timeline and its next xid."""

    epoch: int
    divergence_lsn: Lsn
    next_xid: int


@dataclass(frozen=True, slots=True)
class AppTokenQuery:
    """Request for the outcome of an application's ``token``, with the epoch and LSN of its message if known."""

    token: str
    epoch: int | None = None
    lsn: Lsn | None = None


@dataclass(frozen=True, slots=True)
class OutcomeResult(JsonRecord):
    """Outcome of a transaction and the rule that decided it. None means unknown.

    ``is_present`` tells whether its changes are in the database now. ``candidate_epochs`` is set if the xid was
    assigned in several epochs.
    """

    xid: int | None
    epoch: int | None
    outcome: TransactionOutcome
    rule: str
    reason: str
    is_present: bool | None = None
    evidence: tuple[str, ...] = ()
    candidate_epochs: tuple[int, ...] = ()
    token: str | None = None


def parse_xid(text: str) -> int:
    """Parse the result of ``pg_current_xact_id()``; raise `ConfigurationError` if it is invalid."""
    if not (text.isascii() and text.isdigit()):
        raise ConfigurationError(
            f"XID {text!r} is not a transaction ID: give the number that pg_current_xact_id() printed"
        )
    if len(text) > 20 or int(text) > _MAX_XID:
        raise ConfigurationError(f"XID {text} has more than 64 bits: give the number that pg_current_xact_id() printed")
    xid = int(text)
    if xid % (1 << XID_BITS) < FIRST_NORMAL_XID:
        raise ConfigurationError(
            f"XID {text} is reserved by PostgreSQL: give the number that pg_current_xact_id() printed"
        )
    return xid


def parse_epoch(text: str) -> int:
    """Parse an epoch, which equals its primary's timeline; raise `ConfigurationError` if it is invalid."""
    if not (text.isascii() and text.isdigit()) or len(text) > 10 or not 1 <= int(text) <= _MAX_EPOCH:
        raise ConfigurationError(
            f"epoch {text!r} is invalid: give the number of an epoch from `holdfast incident list`, 1 or more"
        )
    return int(text)


def parse_lsn(text: str | None) -> Lsn | None:
    """Parse an optional LSN; raise `ConfigurationError` if it is invalid."""
    try:
        return None if text is None else Lsn.parse(text)
    except ValueError:
        raise ConfigurationError(
            f"LSN {text!r} is invalid: give the value that pg_logical_emit_message returned, such as 0/5FFC8A0"
        ) from None


def widen_xid(xid: int, near: int) -> int:
    """Extend a 32-bit xid to 64 bits, given a 64-bit xid within 2^31 transactions of it."""
    size = 1 << XID_BITS
    full_xid = near - near % size + xid
    return min((c for c in (full_xid - size, full_xid, full_xid + size) if c >= 0), key=lambda c: abs(c - near))
