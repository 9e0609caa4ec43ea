"""The operator's fencing command, which the voter that opens an epoch starts and the new primary completes."""

import asyncio
from collections.abc import Coroutine
from contextlib import suppress
from dataclasses import dataclass

import structlog

from holdfast.core.config.settings import FencingSettings
from holdfast.core.model.cluster_state import ClusterState, DeposedLeader
from holdfast.core.model.dcs_keys import DcsKeys
from holdfast.core.model.deadline import Backoff
from holdfast.core.model.errors import DcsUnavailableError, StoredStateError
from holdfast.core.model.isolation import FencingRecord
from holdfast.dcs.event_log import EventLog
from holdfast.dcs.interface import ABSENT_REVISION, Dcs
from holdfast.ha.isolation import FencingAction, decide_fencing, has_stepped_down
from holdfast.ha.observation import Observation
from holdfast.system.clock import monotonic_ms
from holdfast.system.commands import CommandResult, run_command

log = structlog.get_logger(__name__)

MAX_FENCING_RETRY_DELAY_MS = 300_000
"""Longest pause between runs of a failing `fencing.command`. It leaves a host time to boot after a reset."""


@dataclass(slots=True)
class _FencingProgress:
    since_ms: int
    timeout: Backoff
    retry_delay_ms: int
    due_ms: int = 0
    is_settled: bool = False


class FencingCommand:
    """Runner of ``fencing.command``. The quorum already fences writes; the command can also stop stale reads."""

    def __init__(
        self, settings: FencingSettings, cluster: str, node: str, dcs: Dcs, event_log: EventLog, kill_ms: int
    ) -> None:
        self.settings = settings
        self._cluster = cluster
        self._node = node
        self._event_log = event_log
        self._kill_ms = kill_ms
        self._dcs = dcs
        self._keys = DcsKeys(cluster)
        self._tasks: dict[asyncio.Task[None], str] = {}
        """The running tasks, each with the node that it fences."""
        self._progress: dict[DeposedLeader, _FencingProgress] = {}
        self._observation: Observation | None = None

    def on_epoch_opened(self, o: Observation) -> None:
        """Start the command after this voter has started an election in the epoch that follows the one in ``o``.

        It is not run for an epoch that replaces an unfinished election or promotion (the old primary was fenced or had
        stopped then), or against this node.
        """
        if o.cluster_state is None or not self.settings.command or o.cluster_state.leader is None:
            return
        lost_node = o.cluster_state.leader.node
        if lost_node == self._node:
            return
        self._start(lost_node, self._run_first(lost_node, o.cluster_state.next_epoch))

    def observe(self, o: Observation) -> None:
        """On the primary, continue any fencing that has not succeeded, without waiting."""
        self._observation = o
        if not self.settings.command:
            return
        deposed_leaders = _list_deposed_leaders(o)
        self._progress = {entry: known for entry, known in self._progress.items() if entry in deposed_leaders}
        for deposed in deposed_leaders:
            if deposed not in self._progress:
                timeout = Backoff(self.settings.command_timeout_s)
                self._progress[deposed] = _FencingProgress(o.now_ms, timeout, o.timeouts.max_retry_delay_ms)
            progress = self._progress[deposed]
            if progress.is_settled or deposed.node in self._tasks.values():
                continue
            if o.now_ms >= progress.due_ms or has_stepped_down(deposed, o):
                self._start(deposed.node, self._continue(deposed, progress))

    async def close(self) -> None:
        for task in list(self._tasks):
            task.cancel()
        await asyncio.gather(*self._tasks, return_exceptions=True)

    def _start(self, node: str, work: Coroutine[None, None, None]) -> None:
        task = asyncio.create_task(work)
        self._tasks[task] = node
        task.add_done_callback(self._tasks.pop)

    async def _run_first(self, node: str, epoch: int) -> None:
        # The command must not wait for the DCS, which may have lost a member together with the primary.
        async with asyncio.TaskGroup() as group:
            group.create_task(self._save(node, FencingRecord(epoch, runner=self._node)))
            outcome = await self._run(node, epoch, self.settings.command_timeout_s)
        await self._save(node, FencingRecord(epoch, is_settled=outcome.ok))

    async def _continue(self, deposed: DeposedLeader, progress: _FencingProgress) -> None:
        try:
            record, _ = await self._load(deposed.node)
            entry = await self._dcs.get(self._keys.cluster_state)
            state = None if entry is None else ClusterState.from_json(entry.value)
        except (DcsUnavailableError, StoredStateError) as error:
            log.debug("fencing.deferred", node=deposed.node, error=str(error))
            return
        o = self._observation
        # With an outdated cluster state, this agent could fence the node that has replaced it in turn.
        if o is None or state != o.cluster_state:
            return
        if deposed not in _list_deposed_leaders(o):
            return
        action = decide_fencing(
            deposed, record, o, o.now_ms - progress.since_ms, self.settings.command_timeout_s * 1000
        )
        if action is FencingAction.WAIT:
            progress.due_ms = o.now_ms + o.timeouts.heartbeat_interval_ms
            return
        if action is FencingAction.RUN:
            started_ms = monotonic_ms()
            outcome = await self._run(deposed.node, deposed.epoch, progress.timeout.current_s)
            progress.due_ms = o.now_ms + (monotonic_ms() - started_ms) + progress.retry_delay_ms
            progress.retry_delay_ms = min(2 * progress.retry_delay_ms, MAX_FENCING_RETRY_DELAY_MS)
            if outcome.timed_out:
                progress.timeout.record_timeout(progress.timeout.current_s)
            if not outcome.ok:
                return
        progress.is_settled = await self._save(deposed.node, FencingRecord(deposed.epoch, is_settled=True))

    async def _load(self, node: str) -> tuple[FencingRecord, int]:
        """Return the node's record and its revision."""
        entry = await self._dcs.get(self._keys.fencing_record(node))
        if entry is None:
            return FencingRecord(0), ABSENT_REVISION
        with suppress(StoredStateError):
            return FencingRecord.from_json(entry.value), entry.revision
        return FencingRecord(0), entry.revision

    async def _save(self, node: str, record: FencingRecord) -> bool:
        """Return whether the record was written. Without it, the command may be run again."""
        key = self._keys.fencing_record(node)
        try:
            while True:
                stored, revision = await self._load(node)
                if stored.is_settled and stored.epoch >= record.epoch:
                    break  # if it were reopened, a node that has rejoined could be fenced during a later reboot
                if await self._dcs.compare_and_swap(key, record.to_json(), revision) is not None:
                    break
        except DcsUnavailableError as error:
            log.warning("fencing.not_recorded", node=node, error=str(error))
            return False
        return True

    async def _run(self, lost_node: str, epoch: int, timeout_s: float) -> CommandResult:
        started_ms = monotonic_ms()
        env = {
            "HOLDFAST_CLUSTER": self._cluster,
            "HOLDFAST_LOST_NODE": lost_node,
            "HOLDFAST_NODE": self._node,
            "HOLDFAST_EPOCH": str(epoch),
        }
        outcome = await run_command(self.settings.command, env, timeout_s, self._kill_ms)
        duration_ms = monotonic_ms() - started_ms
        self._event_log.record(
            "fence.done", epoch, None, node=lost_node, ok=outcome.ok, outcome=outcome.message, duration_ms=duration_ms
        )
        return outcome


def _list_deposed_leaders(o: Observation) -> list[DeposedLeader]:
    """Return the former primaries that are still voters, if this node is the primary."""
    state = o.cluster_state
    if state is None or o.state_problem is not None:
        return []
    if state.leader is None or state.leader != o.member:
        return []
    return [deposed for deposed in state.deposed_leaders if deposed.node in state.voters]
