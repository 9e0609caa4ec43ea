"""A statement that may have killed a primary: kept in the store, where every proxy hears of it."""

from __future__ import annotations

from dataclasses import dataclass
from enum import StrEnum
from typing import Final

from pydantic import TypeAdapter, ValidationError

from holdfast.model.errors import RegisterError

FINGERPRINT_DIGITS: Final = 12
"""Hexadecimal ones, of a statement's id."""


class Standing(StrEnum):
    """What becomes of a suspect."""

    ALONE = "alone"
    """Each proxy lets one in at a time, and more step by step as they do no harm."""
    REFUSED = "refused"
    """Rejected until the record expires or the operator releases the statement."""
    RELEASED = "released"


class Verdict(StrEnum):
    """What a person says of a suspect."""

    RELEASE = "release"
    KEEP = "keep"
    """Refuse it until it is released."""


@dataclass(frozen=True, slots=True)
class Suspect:
    """A fingerprint, and what speaks against it."""

    id: str
    text: str
    """The statement without its literals."""
    epochs: tuple[int, ...]
    """The epochs of the crashes attributed to it, oldest first."""
    standing: Standing
    rule: str
    """By which it has this standing: one of `suspicion.RULES`."""
    sessions: int
    """Sessions of the reporting proxy that were executing it during the last crash."""
    ran_ms: int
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
        return self.standing is Standing.REFUSED and self.rule == "suspect.person"

    @property
    def is_held(self) -> bool:
        """Whether it may not simply run."""
        return self.standing is not Standing.RELEASED

    def to_json(self) -> bytes:
        """The stored form."""
        return _ADAPTER.dump_json(self)

    @classmethod
    def from_json(cls, raw: bytes) -> Suspect:
        """Read the stored form; raises RegisterError."""
        try:
            return _ADAPTER.validate_json(raw)
        except ValidationError as error:
            raise RegisterError(f"the record of a suspect cannot be read: {error.errors()[0]['msg']}") from error


_ADAPTER = TypeAdapter(Suspect)
