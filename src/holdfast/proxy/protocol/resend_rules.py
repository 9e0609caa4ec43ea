"""The table that decides whether work that a server has received may be sent again.

Every `Fact` is a positive statement, and a rule can only require facts. Whatever is not known therefore leads to
`Action.REPORT`. Some actions establish further facts, after which the table is consulted again.

`session.work_facts` and `session.interruption` collect the facts. The first matching row of `RULES` applies.
"""

from __future__ import annotations

from enum import Enum, Flag, auto
from typing import Final, NamedTuple


class Cause(Enum):
    """The reason why work cannot continue on its server connection."""

    SERVER_LOST = auto()
    STANDBY_FAILED = auto()
    """A standby has answered a routed read with an error, or the proxy has stopped waiting for it."""
    THROTTLED = auto()
    """The statement is running, but exceeds the limit of its query."""
    MISPLACED = auto()
    """The next statement needs another server, or must wait without a connection."""
    RETRY_PLACED = auto()
    """A read that another rule has allowed to be sent again has a connection to its next server."""


class Fact(Flag):
    """A known property of the work."""

    NONE = 0
    RESTORABLE = auto()
    """All of the session's state can be restored on another connection."""
    BETWEEN_STATEMENTS = auto()
    """No response is pending, and no batch is open."""
    OUTSIDE_BLOCK = auto()
    """The batch is not part of a transaction block."""
    ONLY_BEGUN = auto()
    """Before the current batch, the transaction has run nothing but BEGIN, SET, RESET and SHOW."""
    ENDS_NEXT = auto()
    """The next statement ends the transaction, which has changed no session state."""
    ROUTED = auto()
    """The work runs on a standby for the read-write port, so it has written nothing."""
    UNANSWERED = auto()
    """The batch is recorded, and the client has neither canceled it nor received any of its response."""
    SINGLE_READ = auto()
    """The batch has one statement, whose text only reads. A view may still hide a write."""
    UNSUSPECTED = auto()
    """The running statements are unlikely to have crashed the server.

    They are short, were not lost before and are not quarantined, and no crash is attributed to their backend.
    """
    CANCELED = auto()
    """The server has confirmed that it canceled the statement, and so has rolled it back."""
    ACCIDENTAL = auto()
    """The backend was not ended by pg_terminate_backend(), or the session has chosen to survive that."""
    MAY_PROBE = auto()
    """The server has not yet been asked whether it is still running."""
    MAY_RESOLVE = auto()
    """An in-doubt commit has a token that has not been looked up yet."""
    NOT_COMMITTED = auto()
    """The work has certainly not committed, or has only read."""
    RECORDED = auto()
    """The policy enables replay, and the whole transaction is recorded and eligible (`replay_rules`)."""
    SYNCHRONOUS = auto()
    """No acknowledged commit that the transaction has seen can be missing on the next primary."""
    MAY_AWAIT = auto()
    """The session has not waited for the next primary yet."""
    NEW_PRIMARY = auto()
    """Another epoch has begun, or the proxy has closed an idle transaction, so the first attempt can never commit."""
    CONTAINED = auto()
    """The work has no effect that forbids its repetition, such as one outside the database.

    Either the catalog shows this (`effects`), or the operator has declared it in the policy.
    """
    COMMITS_READS = auto()
    """Only the COMMIT of a block without a sign of a write is pending. The catalog may show that it commits nothing."""


class Action(Enum):
    """The next step for the work."""

    RESEND = auto()
    """Repeat the start of the transaction and the current batch on the next connection."""
    RESEND_READ_ONLY = auto()
    """Do so in a read-only transaction, because the first attempt may have committed."""
    REPLAY = auto()
    """Repeat the whole transaction, and compare its results with those that the client has received."""
    CANCEL = auto()
    """Cancel the running statement. Success establishes `Fact.CANCELED`."""
    PROBE_SERVER = auto()
    """Try a login to the lost server. Failure establishes `Fact.ACCIDENTAL`."""
    RESOLVE_COMMIT = auto()
    """Look the commit token up in the primary's WAL. A rollback establishes `Fact.NOT_COMMITTED`."""
    AWAIT_PRIMARY = auto()
    """Wait for the next primary, which can establish `Fact.NEW_PRIMARY` and the `REPEATABLE` facts."""
    REPORT = auto()
    """Send nothing again. The client receives the server's response, or learns what is known of the outcome."""


class Rule(NamedTuple):
    """One row of the table."""

    cause: Cause
    required: Fact
    action: Action


_READ: Final = Fact.RESTORABLE | Fact.UNANSWERED | Fact.SINGLE_READ
_LOST_READ: Final = _READ | Fact.OUTSIDE_BLOCK | Fact.UNSUSPECTED
_RECORDED: Final = Fact.RESTORABLE | Fact.RECORDED | Fact.SYNCHRONOUS | Fact.UNSUSPECTED
_LOST_TRANSACTION: Final = _RECORDED | Fact.NOT_COMMITTED
_WAITING: Final = Fact.RESTORABLE | Fact.BETWEEN_STATEMENTS
REPEATABLE: Final = Fact.UNSUSPECTED | Fact.CONTAINED
"""The facts that reads and transactions alike need after a failure. They are established at the next server."""

RULES: Final = (
    Rule(Cause.SERVER_LOST, _LOST_READ | Fact.ACCIDENTAL | Fact.ROUTED, Action.RESEND),
    Rule(Cause.SERVER_LOST, _LOST_READ | Fact.ACCIDENTAL, Action.RESEND_READ_ONLY),
    Rule(Cause.SERVER_LOST, _LOST_READ | Fact.MAY_PROBE, Action.PROBE_SERVER),
    Rule(Cause.SERVER_LOST, Fact.RESTORABLE | Fact.MAY_RESOLVE, Action.RESOLVE_COMMIT),
    Rule(Cause.SERVER_LOST, _LOST_TRANSACTION | Fact.NEW_PRIMARY | REPEATABLE, Action.REPLAY),
    Rule(Cause.SERVER_LOST, _LOST_TRANSACTION | Fact.MAY_AWAIT, Action.AWAIT_PRIMARY),
    Rule(Cause.SERVER_LOST, _RECORDED | Fact.COMMITS_READS | Fact.MAY_AWAIT, Action.AWAIT_PRIMARY),
    Rule(Cause.STANDBY_FAILED, _READ | Fact.OUTSIDE_BLOCK | Fact.ROUTED, Action.RESEND),
    Rule(Cause.RETRY_PLACED, REPEATABLE, Action.RESEND),
    Rule(Cause.THROTTLED, _READ | Fact.ONLY_BEGUN | Fact.CANCELED, Action.RESEND),
    Rule(Cause.THROTTLED, _READ | Fact.ONLY_BEGUN, Action.CANCEL),
    Rule(Cause.MISPLACED, _WAITING | Fact.ONLY_BEGUN, Action.RESEND),
    Rule(Cause.MISPLACED, _WAITING | Fact.ROUTED | Fact.ENDS_NEXT, Action.RESEND),
)


def decide(cause: Cause, facts: Fact) -> Action:
    """Return the action of the first rule for ``cause`` whose required facts are all known."""
    for rule in RULES:
        if rule.cause is cause and rule.required in facts:
            return rule.action
    return Action.REPORT
