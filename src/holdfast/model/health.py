"""Health findings: conditions that an agent reports to the operator for as long as they last."""

from __future__ import annotations

from dataclasses import dataclass
from enum import StrEnum


class Severity(StrEnum):
    """Effect of a finding on the health of the cluster."""

    WARNING = "warning"
    """Shown by ``holdfast status``; the cluster remains healthy."""
    ALARM = "alarm"
    """A guarantee or the next failover is at risk; the cluster is not healthy."""


@dataclass(frozen=True, slots=True)
class HealthFinding:
    """One condition on one node, worded according to PostgreSQL's Error Message Style Guide.

    ``code`` is a stable snake_case identifier, such as ``archiver_failing``. ``message`` says what is wrong and,
    together with ``code``, identifies the finding, so figures that change belong in ``detail``. ``hint`` names the fix.
    """

    code: str
    severity: Severity
    message: str
    detail: str = ""
    hint: str = ""

    def __str__(self) -> str:
        detail = f" DETAIL: {self.detail}" if self.detail else ""
        hint = f" HINT: {self.hint}" if self.hint else ""
        return f"{self.message}.{detail}{hint}"
