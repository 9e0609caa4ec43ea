"""A statement that may have killed a primary: kept in the store, where every proxy hears of it."""

from __future__ import annotations

from dataclasses import dataclass
from enum import StrEnum
from typing import Final

from holdfast.model.json_record import JsonRecord

FINGERPRINT_DIGITS: Final = 12
"""Hexadecimal ones, of a statement's id."""


class QuarantineState(StrEnum):
    """What becomes of a suspect."""

    PROBATION = "probation"
    """Each proxy lets one in at a time, and more step by step as they do no harm."""
    REFUSED = "refused"
    """Rejected until the record expires or the operator releases the statement."""
    RELEASED = "released"


class QuarantineDecision(StrEnum):
    """What a person says of a suspect."""

    RELEASE = "release"
    KEEP = "keep"
    """Refuse it until it is released."""


@dataclass(frozen=True, slots=True)
class QuarantinedQuery(JsonRecord):
    """A fingerprint, and what speaks against it."""

    id: str
    text: str
    """The statement without its literals."""
    epochs: tuple[int, ...]
    """The epochs of the crashes attributed to it, oldest first."""
    state: QuarantineState
    rule: str
    """By which it has this standing: one of `suspicion.RULES`."""
    sessions: int
    """Sessions of the reporting proxy that were executing it during the last crash."""
    runtime_ms: int
    """Time for which the responsible backend had been executing it."""
    at_ms: float
    """When it got this standing: wall clock, Unix time."""
    crashes: tuple[str, ...] = ()
    """The ids of the crash reports."""
    evidence: str = ""
    """The agent's observation of the last crash."""

    @property
    def is_permanent(self) -> bool:
        """True if the operator has banned the statement with ``holdfast quarantine keep``."""
        return self.state is QuarantineState.REFUSED and self.rule == "quarantine.operator"

    @property
    def is_restricted(self) -> bool:
        """Whether it may not simply run."""
        return self.state is not QuarantineState.RELEASED
