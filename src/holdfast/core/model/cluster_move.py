"""The DCS records with which proxies move their clients to another cluster and back, in a major upgrade."""

from dataclasses import dataclass

from holdfast.core.model.json_record import JsonRecord


@dataclass(frozen=True, slots=True)
class ClusterMove(JsonRecord):
    """The choice between two clusters. The record in the DCS of ``source`` decides; ``target`` has a copy."""

    source: str
    target: str
    active: str
    """The cluster that serves clients: ``source`` or ``target``."""
    is_final: bool = False
    """True once ``active`` can no longer change."""
    generation: int = 0
    """Raised when a switch begins and again when it is decided, so it is odd while neither cluster may be written."""
    switch_timeout_ms: int = 0
    """Time after which an agent may end the switch that is in progress, or 0 if there is none."""

    @property
    def is_switching(self) -> bool:
        """True while ``active`` may be fenced, so that new transactions must wait."""
        return self.switch_timeout_ms > 0


@dataclass(frozen=True, slots=True)
class MoveReport(JsonRecord):
    """A proxy's progress, which it publishes under a lease in the DCS of the source cluster."""

    proxy: str
    active: str
    """The cluster to which the proxy sends its clients."""
    problem: str = ""
    """The reason why the proxy cannot serve the target cluster, or empty."""
    has_target_primary: bool = False
    pinned_sessions: tuple[str, ...] = ()
    """Descriptions of some sessions whose state cannot be restored in another cluster."""
