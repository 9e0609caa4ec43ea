"""Replication slots, which retain WAL for each other node and limit that node to one connection."""

from collections.abc import Callable

import structlog

from holdfast.agent.dependencies import ServerReplication
from holdfast.agent.peers import PeerMonitor
from holdfast.core.config.timeouts import Timeouts
from holdfast.core.model.cluster_state import EpochPhase
from holdfast.core.model.errors import PostgresError
from holdfast.core.model.lsn import Lsn
from holdfast.core.model.node_report import HealthState
from holdfast.core.model.region import REGION_SLOT_NODE
from holdfast.core.model.server_view import ServerStatus, WalSender
from holdfast.dcs.event_log import EventLog
from holdfast.ha.observation import Observation
from holdfast.system import pacing
from holdfast.system.clock import monotonic_ms

log = structlog.get_logger(__name__)
_RUNNING = (ServerStatus.STANDBY, ServerStatus.PRIMARY)


class SlotManager:
    """The task that creates slots, advances them on a standby, and terminates stale WAL senders.

    A node can stream only through its slot. Standbys therefore have slots too, because other nodes follow a standby as
    soon as it becomes the candidate.
    """

    def __init__(
        self,
        server: ServerReplication,
        timeouts: Timeouts,
        peers: PeerMonitor,
        event_log: EventLog,
        last_observation: Callable[[], Observation | None],
    ) -> None:
        self._server = server
        self._timeouts = timeouts
        self._peers = peers
        self._event_log = event_log
        self._last_observation = last_observation
        self._slot_nodes: tuple[str, ...] | None = None
        """The nodes whose slots existed at the last check."""
        self._last_check_ms = 0
        self._walsenders: dict[str, tuple[WalSender, int]] = {}
        """Each node's WAL sender, and the time since which it has received no reply."""
        self._terminated_at_ms: dict[int, int] = {}
        """The monotonic time of the first termination request, by PID."""

    def on_server_started(self) -> None:
        self._slot_nodes = None

    async def ensure(self, o: Observation) -> None:
        """Create and drop slots to match the cluster's nodes. A failure is retried in the next iteration."""
        # A cluster state that was restored from a backup may lack a node that has since been added.
        state = o.cluster_state if o.state_problem is None else None
        if state is None or o.server.status not in _RUNNING:
            return
        region = state.region
        if region is not None and region.is_fenced:
            return  # the server must stop at once, and needs its slots if the region is promoted again
        sends_wal = region is not None and (region.is_primary or region.final_position is not None)
        if (nodes := (*state.data_nodes, REGION_SLOT_NODE) if sends_wal else state.data_nodes) != self._slot_nodes:
            await self._create_slots(nodes)

    async def _create_slots(self, nodes: tuple[str, ...]) -> None:
        try:
            await self._server.ensure_slots(nodes)
            self._slot_nodes = nodes
            self._last_check_ms = monotonic_ms()
        except PostgresError as error:
            log.warning("slots.failed", error=str(error))

    async def run(self) -> None:
        """Until cancelled, end stale WAL senders, restore missing slots, and advance the slots of a standby."""
        while True:
            await pacing.pause(self._timeouts.heartbeat_interval_ms)
            o = self._last_observation()
            if o is None or self._slot_nodes is None or o.server.status not in _RUNNING:
                self._walsenders.clear()
                continue
            try:
                if o.server.replicas or self._walsenders:
                    await self._terminate_stale_walsenders(o)
                # A slot cannot be acquired while it is being advanced, so leave slots alone during a failover.
                state = o.cluster_state
                serving = state is not None and state.phase in (EpochPhase.SERVING, EpochPhase.STANDBY)
                if serving and monotonic_ms() - self._last_check_ms >= self._timeouts.slot_check_interval_ms:
                    await self._create_slots(self._slot_nodes)
                    if o.server.status is ServerStatus.STANDBY:
                        await self._server.advance_slots(self._peer_positions() | _find_region_position(o))
            except PostgresError as error:
                log.warning("slots.stuck", error=str(error))

    async def _terminate_stale_walsenders(self, o: Observation) -> None:
        """Terminate each WAL sender that receives no replies from a standby that reports it is not streaming.

        The WAL sender of a removed node is also terminated, because its slot cannot be dropped while it is active.
        """
        senders = await self._server.list_walsenders()
        now_ms = monotonic_ms()
        previous = self._walsenders
        self._walsenders = {}
        live_pids = {sender.pid for sender in senders.values()}
        self._terminated_at_ms = {pid: at_ms for pid, at_ms in self._terminated_at_ms.items() if pid in live_pids}
        for node, sender in senders.items():
            previous_sender, since_ms = previous.get(node, (sender, now_ms))
            self._walsenders[node] = sender, since_ms if sender == previous_sender else now_ms
        for node, (sender, since_ms) in self._walsenders.items():
            silent_ms = now_ms - since_ms
            if self._slot_nodes is not None and node not in self._slot_nodes:
                await self._server.terminate_walsender(node, sender)
                self._last_check_ms = now_ms - self._timeouts.slot_check_interval_ms
                continue
            if silent_ms < o.timeouts.walsender_idle_timeout_ms or not self._reports_not_streaming(node, since_ms):
                continue
            if self._should_kill_walsender(sender, o, now_ms):
                # Kill every stalled sender: the postmaster does not exit until all its children have.
                await self._server.kill_walsender(sender)
                self._event_log.record("walsender.killed", o.promised_epoch, None, node=node, receive_idle_ms=silent_ms)
            else:
                self._terminated_at_ms.setdefault(sender.pid, now_ms)
                await self._server.terminate_walsender(node, sender)
                self._event_log.record("walsender.ended", o.promised_epoch, None, node=node, receive_idle_ms=silent_ms)

    def _should_kill_walsender(self, sender: WalSender, o: Observation, now_ms: int) -> bool:
        """Return whether a WAL sender ignores termination and blocks all commits.

        Killing it brings the server down, so a stalled sender is left alone while commits still complete.
        """
        terminated_ms = self._terminated_at_ms.get(sender.pid, now_ms)
        is_overdue = now_ms - terminated_ms >= o.timeouts.walsender_kill_timeout_ms
        return is_overdue and o.health_status is not None and o.health_status.state is HealthState.REPLICATION_STALLED

    def _reports_not_streaming(self, node: str, since_ms: int) -> bool:
        """Return whether the node has reported after ``since_ms`` that its standby is not streaming."""
        peer = self._peers.states.get(node)
        if peer is None or peer.report is None or peer.responded_ms is None or peer.responded_ms <= since_ms:
            return False
        return peer.report.status is ServerStatus.STANDBY and not peer.report.streaming

    def _peer_positions(self) -> dict[str, Lsn]:
        return {
            name: peer.report.position.lsn
            for name, peer in self._peers.states.items()
            if peer.report is not None and peer.report.position is not None
        }


def _find_region_position(o: Observation) -> dict[str, Lsn]:
    """Return the position of the standby region's slowest node, which may become its relay, while its relay streams.

    Otherwise the slot stays, and so also keeps the WAL that a promotion of that region would make divergent.
    """
    reports = {} if o.remote is None else o.remote.reports
    relay = None if o.remote is None else reports.get(o.remote.region.state.relay or "")
    positions = [report.position.lsn for report in reports.values() if report.streaming and report.position]
    return {REGION_SLOT_NODE: min(positions)} if positions and relay is not None and relay.streaming else {}
