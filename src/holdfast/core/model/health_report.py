"""The health of a cluster as operators see it."""

from collections.abc import Mapping
from dataclasses import asdict, dataclass, field
from typing import Any, Final

from holdfast.core.model.components import LossForecast
from holdfast.core.model.findings import Finding, Severity
from holdfast.core.model.json_record import JsonRecord

CLUSTER_CREATING: Final = "cluster_creating"


@dataclass(frozen=True, slots=True)
class Story:
    """A summary of an incident in ``epoch``: its cause, the response, the data lost, and what to do next.

    A text is empty if nothing has been observed.
    """

    epoch: int | None
    title: str
    """The present cause; empty if there is none any more."""
    failure: str
    response: str
    data_loss: str
    tolerance: str
    next_step: str


@dataclass(frozen=True, slots=True)
class HealthReport(JsonRecord):
    """All findings, the most probable cause first. ``ready`` is the health that operations require."""

    ready: bool
    findings: tuple[Finding, ...] = ()
    omitted: Mapping[str, int] = field(default_factory=dict)
    scheduled_age_s: float | None = None
    losses: tuple[LossForecast, ...] = ()
    """The effect of losing each host and each zone."""
    story: Story | None = None

    @property
    def healthy(self) -> bool:
        """False also if a source was not examined, because its data could have shown an error."""
        return self.ready and not any(finding.is_serious or self._lacks_data(finding) for finding in self.findings)

    def _lacks_data(self, finding: Finding) -> bool:
        if finding.code == "scheduled_checks":
            return self.scheduled_age_s is None  # otherwise, the earlier results are shown with their age
        if finding.code == "proxy_not_checked":
            return finding.severity is Severity.UNKNOWN
        return finding.code in ("component_slow", "not_examined")

    @property
    def is_creating(self) -> bool:
        return any(finding.code == CLUSTER_CREATING for finding in self.findings)

    def to_dict(self) -> dict[str, Any]:
        return {
            "healthy": self.healthy,
            "ready": self.ready,
            "findings": [finding.to_dict() for finding in self.findings],
            "omitted": dict(self.omitted),
            "scheduled_age_s": self.scheduled_age_s,
            "losses": [asdict(loss) for loss in self.losses],
            "story": self.story and asdict(self.story),
        }
