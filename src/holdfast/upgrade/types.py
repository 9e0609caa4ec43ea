"""Data types of a major upgrade (pure)."""

from __future__ import annotations

from dataclasses import dataclass

from holdfast.model.json_record import JsonRecord


@dataclass(frozen=True, slots=True)
class UpgradePlan(JsonRecord):
    """The facts of an upgrade that never change. They are stored with the procedure, in the source's DCS."""

    upgrade_id: str
    """Eight random hexadecimal digits."""
    source_major: int
    target_major: int
    databases: tuple[str, ...]
    """The databases that are replicated: all that accept connections."""
    target_config: str
    """The file or the local cluster's directory with which `start` reached the target."""


@dataclass(frozen=True, slots=True)
class Refusal:
    """A reason for which the preflight refuses an upgrade. ``problem`` names the object."""

    problem: str
    fix: str

    def __str__(self) -> str:
        return f"{self.problem}: {self.fix}"
