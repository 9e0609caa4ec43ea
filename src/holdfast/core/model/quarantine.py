"""DCS records of queries that may have crashed a primary."""

from dataclasses import dataclass
from enum import StrEnum
from typing import Final

from holdfast.core.model.json_record import JsonRecord
from holdfast.core.model.role_lookup import truncate_name

FINGERPRINT_DIGITS: Final = 12
"""Length of a query fingerprint in hexadecimal digits."""


class QuarantineState(StrEnum):
    """Restriction on a quarantined query."""

    PROBATION = "probation"
    """Each proxy admits one at a time, and gradually more while they succeed."""
    REFUSED = "refused"
    """Rejected until the record expires or the operator releases the statement."""
    RELEASED = "released"


class QuarantineDecision(StrEnum):
    """The operator's decision about a quarantined query."""

    RELEASE = "release"
    KEEP = "keep"
    """Reject the query until it is released."""


@dataclass(frozen=True, slots=True)
class QuarantinedQuery(JsonRecord):
    """A query fingerprint and the crashes attributed to it."""

    id: str
    text: str
    """The statement without its literals."""
    epochs: tuple[int, ...]
    """The epochs of the crashes attributed to it, oldest first."""
    state: QuarantineState
    rule: str
    """The rule that set ``state``; a key of `holdfast.core.quarantine_rules.RULES`."""
    sessions: int
    """Sessions of the reporting proxy that were executing it during the last crash."""
    runtime_ms: int
    """Time for which the responsible backend had been executing it."""
    at_ms: float
    """Time of the last state change, in Unix milliseconds."""
    crashes: tuple[str, ...] = ()
    """The ids of the crash reports."""
    evidence: str = ""
    """The agent's observation of the last crash."""
    memory_bytes: int | None = None
    """The memory use that caused the last crash; None if the cause was another."""
    logins: tuple[tuple[str, str], ...] = ()
    """The user and database of each crashed backend. Only they are restricted; all are if this is empty."""

    def applies_to(self, user: str, database: str) -> bool:
        """Return whether a login is restricted. Any role can crash a backend with a text like that of another."""
        return not self.logins or (truncate_name(user), truncate_name(database)) in self.logins

    @property
    def is_permanent(self) -> bool:
        """True if the operator has banned the statement with ``holdfast traffic quarantine keep``."""
        return self.state is QuarantineState.REFUSED and self.rule == "quarantine.operator"

    @property
    def is_restricted(self) -> bool:
        return self.state is not QuarantineState.RELEASED
