"""The calls from the HA loop and the core's request handlers to the services of a node."""

from collections.abc import Awaitable, Callable
from dataclasses import dataclass, field
from pathlib import Path

from holdfast.core.model.capture import CaptureTrigger
from holdfast.core.model.drain import ClientBackend
from holdfast.core.model.first_response import WriteRestriction
from holdfast.core.model.inventory import UnloggedCheck
from holdfast.core.model.lost_transactions import LostTransactionReport
from holdfast.core.model.node_report import NodeReport
from holdfast.ha.observation import Observation
from holdfast.postgres.rejoin import ProgressCallback


class CaptureHooks:
    """The calls by which the HA loop has a failed node's data directory captured before it modifies that.

    This base class takes no capture. A feature assigns its own implementation to `FeatureHooks.capture`.
    """

    in_progress = False
    """True while `capture` runs."""
    directory = Path("/nonexistent")
    """The absolute path of the captures, which workers may read. The default is the conventional missing one."""

    def observe(self, o: Observation) -> None:
        """Receive the input of each decision, without blocking."""

    def is_due(self, trigger: CaptureTrigger, o: Observation) -> bool:
        """Return whether a capture must precede the operation that ``trigger`` names."""
        return False

    def is_snapshot_due(self, o: Observation) -> bool:
        """Return whether a volume snapshot of the data directory has yet to be started."""
        return False

    def start_snapshot(self, o: Observation, rule: str) -> None:
        """Start the volume snapshot that is due."""

    def waits_for_snapshot(self, o: Observation, rule: str) -> bool:
        """Return True while the data directory must not change, because its volume snapshot is being taken."""
        return False

    def delays_clients(self, o: Observation) -> bool:
        """Return whether the running capture must be cancelled, because the cluster needs this node."""
        return False

    async def capture(
        self, trigger: CaptureTrigger, o: Observation, rule: str, report_progress: ProgressCallback
    ) -> None:
        """Take the capture that is due. This raises nothing."""

    def reset(self) -> None:
        """Allow a new capture, because the data directory was started or replaced."""

    async def close(self) -> None:
        """End all work, because the agent stops."""


async def _list_nothing(*arguments: object) -> list[str]:
    return []


async def _find_no_unlogged() -> UnloggedCheck:
    return UnloggedCheck()


async def _count_nothing() -> int:
    return 0


@dataclass(slots=True, kw_only=True)
class FeatureHooks:
    """Functions that are assigned after `Agent.prepare`, and before the HA loop starts.

    The defaults suit a voter without a real server: a witness or a simulated node. On a node, the core assigns those
    that protect data (`holdfast.agent.node_services`), so that no check depends on a feature.
    """

    capture: CaptureHooks = field(default_factory=CaptureHooks)
    list_slots_not_ready: Callable[[str], Awaitable[list[str]]] = _list_nothing
    """Describes the logical slots that a switchover to the given node would lose."""
    list_logical_slots: Callable[[], Awaitable[list[str]]] = _list_nothing
    """Names the logical slots, even of a stopped server. Raises `HoldfastError` and `OSError`."""
    count_ready_slots: Callable[[], Awaitable[int]] = _count_nothing
    """The source of `ElectionParticipant.ready_slots`, which must be quick and raise nothing."""
    record_slot: Callable[[str], Awaitable[object]] = _list_nothing
    """Called before a consumer receives anything from the given logical slot. Raises `HoldfastError`."""
    check_unlogged: Callable[[], Awaitable[UnloggedCheck]] = _find_no_unlogged
    """Examines the relations that a promotion would empty. Raises `PostgresError`."""
    list_unlogged_files: Callable[[UnloggedCheck], Awaitable[list[str]]] = _list_nothing
    """Names the files of the stopped server that a promotion would empty. Raises `HoldfastError` and `OSError`."""
    list_backends: Callable[[], Awaitable[list[ClientBackend]]] | None = None
    """Lists the applications' sessions, and raises `PostgresError`. None if there is no real server to drain."""
    read_lost_reports: Callable[[], list[LostTransactionReport]] = list
    """Reads this node's reports of lost transactions. It blocks, and raises `StoredStateError`."""
    list_pending_restart: Callable[[], tuple[str, ...]] = tuple
    """Names the changed parameters that need a restart of the server."""
    is_draining: Callable[[], bool] = lambda: False
    """Tells whether the server is about to be restarted, and must get no new reads."""
    lacks_libraries: Callable[[], bool] = lambda: False
    """The source of `RepairEvidence.lacks_libraries`."""
    is_upgrading: Callable[[], bool] = lambda: False
    """The source of `Observation.is_upgrading`."""
    describe_upgrade: Callable[[], str | None] = lambda: None
    """Gives the progress of that upgrade, or None if it makes none."""
    get_write_restriction: Callable[[], WriteRestriction | None] = lambda: None
    """Gives the restriction that the proxies are asked to apply."""
    is_short_of_resources: Callable[[], bool] = lambda: False
    """Tells whether optional work in the background process must pause."""
    report_extenders: list[Callable[[NodeReport], NodeReport]] = field(default_factory=list)
    state_listeners: list[Callable[[], None]] = field(default_factory=list)
    """Called after each decision and each change in the DCS. They must only schedule work."""

    def extend_report(self, report: NodeReport) -> NodeReport:
        for extend in self.report_extenders:
            report = extend(report)
        return report

    def on_state_changed(self) -> None:
        for listener in self.state_listeners:
            listener()
