"""The state of a region as a command sees it, and the results of the commands."""

from collections.abc import Mapping
from dataclasses import dataclass, field
from typing import Any, Final

from holdfast.core.model.cluster_state import ClusterState
from holdfast.core.model.json_record import JsonRecord
from holdfast.core.model.node_report import NodeReport
from holdfast.core.model.region_health import RegionHealth, RegionRole, select_region_health
from holdfast.core.model.server_view import ServerStatus

CHECK_PATH: Final = "/region/check"


@dataclass(frozen=True, slots=True)
class NodeCheck(JsonRecord):
    """The response to ``POST /region/check``."""

    digests: dict[str, str]
    """Salted digests of the secrets that both regions must share, by setting."""
    problems: tuple[str, ...]
    """The proxies of the other region through which this node could not stream, each with the reason."""


@dataclass(frozen=True, slots=True)
class RegionView:
    """The newest cluster state that a region's agents report, and their reports and URLs by node."""

    state: ClusterState
    reports: Mapping[str, NodeReport]
    urls: Mapping[str, str]

    @property
    def name(self) -> str:
        return self.state.cluster

    @property
    def term(self) -> int:
        return 0 if self.state.region is None else self.state.region.term

    @property
    def role(self) -> RegionRole:
        if (region := self.state.region) is None or region.is_primary:
            return RegionRole.PRIMARY
        return RegionRole.FENCED if region.is_fenced else RegionRole.STANDBY

    @property
    def health(self) -> RegionHealth | None:
        return select_region_health(report.region for report in self.reports.values())

    @property
    def primary(self) -> str | None:
        """The leader, if its agent confirms that it runs as the primary."""
        report = None if self.state.leader is None else self.reports.get(self.state.leader.node)
        return report.node if report is not None and report.status is ServerStatus.PRIMARY else None

    @property
    def is_writable(self) -> bool:
        """True once the primary has lifted its barrier."""
        return self.primary is not None and self.reports[self.primary].observed_state == "writable"

    @property
    def is_streaming(self) -> bool:
        return (relay := self.reports.get(self.state.relay or "")) is not None and relay.streaming

    def describe_node(self, name: str) -> str:
        if (report := self.reports.get(name)) is None:
            return "the agent does not respond"
        role = "no data" if report.status is ServerStatus.ABSENT else report.status.value
        role = "relay" if name == self.state.relay and report.streaming else role
        fallback = None if report.streaming else report.archive_fallback
        source = f"archive: {fallback.error or fallback.state}" if fallback else "streaming" * report.streaming
        return ", ".join(filter(None, (report.progress or role, source, report.alarm)))


@dataclass(frozen=True, slots=True)
class RegionResult:
    """The result of a command that changes a region. A dry run has ``steps``; ``fields`` go to ``--json``."""

    message: str
    warnings: tuple[str, ...] = ()
    steps: tuple[str, ...] = ()
    fields: Mapping[str, Any] = field(default_factory=dict)
