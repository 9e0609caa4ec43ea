"""The external command with which the leader isolates a deposed primary and later readmits it."""

from __future__ import annotations

import asyncio

import structlog

from holdfast.config.settings import NodeSettings
from holdfast.dcs.event_log import EventLog
from holdfast.dcs.interface import Dcs
from holdfast.ha.isolation import NetworkFenceRequest, find_deposed_leader, next_fence_request
from holdfast.ha.observation import Observation
from holdfast.model.cluster_state import ClusterState
from holdfast.model.dcs_keys import DcsKeys
from holdfast.model.errors import DcsUnavailableError, StoredStateError
from holdfast.model.isolation import NetworkFenceRecord
from holdfast.system.clock import monotonic_ms
from holdfast.system.commands import run_command
from holdfast.system.tasks import cancel_and_wait

log = structlog.get_logger(__name__)


class NetworkFencing:
    """Runner of ``isolation.command``. Fenced nodes are recorded in the DCS, so that any later leader can unfence."""

    def __init__(self, settings: NodeSettings, dcs: Dcs, event_log: EventLog) -> None:
        self._settings = settings.isolation
        self._cluster = settings.cluster.name
        self._node = settings.node.name
        self._timeouts = settings.timeouts
        self._dcs = dcs
        self._keys = DcsKeys(settings.cluster.name)
        self._event_log = event_log
        self._previous_state: ClusterState | None = None
        self._fenced_nodes: dict[str, NetworkFenceRecord] = {}
        self._unpublished: set[str] = set()
        """Nodes for which the command has not run and the DCS has no record yet."""
        self._loaded_epoch: int | None = None
        """The epoch in which this node, as leader, read the fenced nodes from the DCS."""
        self._task: asyncio.Task[None] | None = None
        self._retry_delay_ms = self._retry_at_ms = 0
        self._last_message: str | None = None

    def observe(self, o: Observation) -> None:
        """Start any fencing or unfencing that ``o`` requires, without waiting."""
        cluster_state = o.cluster_state
        if not self._settings.command or cluster_state is None or o.state_problem is not None:
            return
        previous, self._previous_state = self._previous_state, cluster_state
        if cluster_state.leader is None or cluster_state.leader != o.member:
            self._fenced_nodes.clear()
            self._unpublished.clear()
            self._loaded_epoch = None
            return
        lost_node = find_deposed_leader(previous, cluster_state) if previous is not None else None
        if lost_node is not None:
            self._fenced_nodes[lost_node] = NetworkFenceRecord(lost_node, cluster_state.epoch)
            self._unpublished.add(lost_node)
        if o.policy.paused or (self._task is not None and not self._task.done()) or o.now_ms < self._retry_at_ms:
            return
        request = next_fence_request(self._fenced_nodes, o)
        if request is not None or self._loaded_epoch != cluster_state.epoch:
            self._task = asyncio.create_task(self._reconcile(request, cluster_state.epoch))

    async def close(self) -> None:
        """Cancel the running command. The next leader, or this agent after a restart, resumes from the DCS records."""
        await cancel_and_wait(self._task)

    async def _reconcile(self, request: NetworkFenceRequest | None, epoch: int) -> None:
        try:
            if self._loaded_epoch != epoch:
                await self._load_fenced_nodes()
                self._loaded_epoch = epoch
            done = request is None or await self._execute(request, epoch)
        except DcsUnavailableError as error:
            log.warning("network_fencing.deferred", error=str(error))
            done = False
        if done:
            self._retry_delay_ms = self._retry_at_ms = 0
            return
        self._retry_delay_ms = min(
            max(2 * self._retry_delay_ms, self._timeouts.min_retry_delay_ms), self._timeouts.max_retry_delay_ms
        )
        self._retry_at_ms = monotonic_ms() + self._retry_delay_ms

    async def _load_fenced_nodes(self) -> None:
        for entry in (await self._dcs.list(self._keys.network_fences)).entries:
            try:
                record = NetworkFenceRecord.from_json(entry.value)
            except StoredStateError as error:
                log.error("dcs.unreadable", key=entry.key, error=str(error))
                continue
            self._fenced_nodes.setdefault(record.node, record)

    async def _execute(self, request: NetworkFenceRequest, epoch: int) -> bool:
        """Return whether the request is finished. Fencing is tried once, unfencing until it succeeds."""
        node, key = request.node, self._keys.network_fence(request.node)
        if request.lift:
            if node not in self._unpublished:
                if not await self._run_command(request, epoch):
                    return False
                await self._dcs.delete(key)
            self._unpublished.discard(node)
            self._fenced_nodes.pop(node, None)
            return True
        record = self._fenced_nodes[node]
        self._unpublished.discard(node)  # the write may succeed even if its response is lost
        await self._dcs.put(key, record.to_json())
        await self._run_command(request, epoch)
        record = NetworkFenceRecord(node, record.epoch, command_ran=True)
        self._fenced_nodes[node] = record
        await self._dcs.put(key, record.to_json())
        return True

    async def _run_command(self, request: NetworkFenceRequest, epoch: int) -> bool:
        started_ms, operation = monotonic_ms(), "lift" if request.lift else "begin"
        env = {
            "HOLDFAST_CLUSTER": self._cluster,
            "HOLDFAST_NODE": self._node,
            "HOLDFAST_LOST_NODE": request.node,
            "HOLDFAST_EPOCH": str(epoch),
            "HOLDFAST_ISOLATION": operation,
        }
        settings = self._settings
        outcome = await run_command(settings.command, env, settings.command_timeout_s, self._timeouts.kill_timeout_ms)
        message = f"{request}: {outcome.message}"
        if message != self._last_message or outcome.ok:
            self._last_message = message
            duration_ms = monotonic_ms() - started_ms
            self._event_log.record(
                "isolation.command", epoch, None, node=request.node, operation=operation, ok=outcome.ok,
                outcome=outcome.message, duration_ms=duration_ms,
            )  # fmt: skip
        return outcome.ok
