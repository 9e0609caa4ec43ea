"""The external command with which the leader isolates a deposed primary and later readmits it."""

import asyncio

import structlog

from holdfast.core.config.settings import NodeSettings
from holdfast.core.model.dcs_keys import DcsKeys
from holdfast.core.model.deadline import Backoff
from holdfast.core.model.errors import DcsUnavailableError, StoredStateError
from holdfast.core.model.isolation import NetworkFenceRecord
from holdfast.dcs.event_log import EventLog
from holdfast.dcs.interface import Dcs
from holdfast.ha.isolation import NetworkFenceRequest, next_fence_request
from holdfast.ha.observation import Observation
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
        self._timeout = Backoff(settings.isolation.command_timeout_s)
        self._dcs = dcs
        self._keys = DcsKeys(settings.cluster.name)
        self._event_log = event_log
        self._records: dict[str, NetworkFenceRecord] = {}
        self._loaded_epoch: int | None = None
        """The epoch in which this node, as leader, read the records from the DCS."""
        self._task: asyncio.Task[None] | None = None
        self._retry_delay_ms = self._retry_at_ms = 0
        self._last_message: str | None = None

    def observe(self, o: Observation) -> None:
        """Start any fencing or unfencing that ``o`` requires, without waiting."""
        cluster_state = o.cluster_state
        if not self._settings.command or cluster_state is None or o.state_problem is not None:
            return
        if cluster_state.upstream_node != o.node:
            return
        if o.policy.paused or (self._task is not None and not self._task.done()) or o.now_ms < self._retry_at_ms:
            return
        is_loaded = self._loaded_epoch == cluster_state.epoch
        request = next_fence_request(self._records, o) if is_loaded else None
        if request is not None or not is_loaded:
            self._task = asyncio.create_task(self._reconcile(request, cluster_state.epoch))

    async def close(self) -> None:
        """Cancel the running command. The next leader, or this agent after a restart, resumes from the DCS records."""
        await cancel_and_wait(self._task)

    async def _reconcile(self, request: NetworkFenceRequest | None, epoch: int) -> None:
        try:
            if self._loaded_epoch != epoch:
                await self._load_records()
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

    async def _load_records(self) -> None:
        self._records.clear()
        for entry in (await self._dcs.list(self._keys.network_fences)).entries:
            try:
                record = NetworkFenceRecord.from_json(entry.value)
            except StoredStateError as error:
                log.error("dcs.unreadable", key=entry.key, error=str(error))
                continue
            self._records[record.node] = record

    async def _execute(self, request: NetworkFenceRequest, epoch: int) -> bool:
        """Return whether the request is finished. Otherwise it is repeated."""
        node = request.node
        record = self._records.get(request.node)
        if request.lift:
            if record is not None and not record.lifted and not await self._run_command(request, epoch):
                return False
            await self._save(NetworkFenceRecord(node, epoch, lifted=True))
            return True
        await self._save(NetworkFenceRecord(node, epoch))
        if not await self._run_command(request, epoch):
            return False
        await self._save(NetworkFenceRecord(node, epoch, command_ran=True))
        return True

    async def _save(self, record: NetworkFenceRecord) -> None:
        """Write a record. If that fails, the request is repeated, which an idempotent command allows."""
        await self._dcs.put(self._keys.network_fence(record.node), record.to_json())
        self._records[record.node] = record

    async def _run_command(self, request: NetworkFenceRequest, epoch: int) -> bool:
        started_ms = monotonic_ms()
        operation = "lift" if request.lift else "begin"
        env = {
            "HOLDFAST_CLUSTER": self._cluster,
            "HOLDFAST_NODE": self._node,
            "HOLDFAST_LOST_NODE": request.node,
            "HOLDFAST_EPOCH": str(epoch),
            "HOLDFAST_ISOLATION": operation,
        }
        allowed_s = self._timeout.current_s
        outcome = await run_command(self._settings.command, env, allowed_s, self._timeouts.kill_timeout_ms)
        if outcome.timed_out:
            self._timeout.record_timeout(allowed_s)
        else:
            self._timeout.record_response((monotonic_ms() - started_ms) / 1000)
        message = f"{request}: {outcome.message}"
        if message != self._last_message or outcome.ok:
            self._last_message = message
            duration_ms = monotonic_ms() - started_ms
            self._event_log.record(
                "isolation.command",
                epoch,
                None,
                node=request.node,
                operation=operation,
                ok=outcome.ok,
                outcome=outcome.message,
                duration_ms=duration_ms,
            )
        return outcome.ok
