"""The operator's fencing command, which the voter that opened an epoch runs once in the background."""

from __future__ import annotations

import asyncio

from holdfast.config.settings import FencingSettings
from holdfast.dcs.event_log import EventLog
from holdfast.ha.observation import Observation
from holdfast.system.clock import monotonic_ms
from holdfast.system.commands import run_command


class FencingCommand:
    """Runner of ``fencing.command``. The quorum already fences writes; the command can also stop stale reads."""

    def __init__(self, settings: FencingSettings, cluster: str, node: str, event_log: EventLog, kill_ms: int) -> None:
        self.settings = settings
        self._cluster = cluster
        self._node = node
        self._event_log = event_log
        self._kill_ms = kill_ms
        self._tasks: set[asyncio.Task[None]] = set()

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
        task = asyncio.create_task(self._run(lost_node, o.cluster_state.next_epoch))
        self._tasks.add(task)
        task.add_done_callback(self._tasks.discard)

    async def close(self) -> None:
        for task in list(self._tasks):
            task.cancel()
        await asyncio.gather(*self._tasks, return_exceptions=True)

    async def _run(self, lost_node: str, epoch: int) -> None:
        started_ms = monotonic_ms()
        env = {
            "HOLDFAST_CLUSTER": self._cluster,
            "HOLDFAST_LOST_NODE": lost_node,
            "HOLDFAST_NODE": self._node,
            "HOLDFAST_EPOCH": str(epoch),
        }
        settings = self.settings
        outcome = await run_command(settings.command, env, settings.command_timeout_s, self._kill_ms)
        duration_ms = monotonic_ms() - started_ms
        self._event_log.record(
            "fence.done", epoch, None, node=lost_node, ok=outcome.ok, outcome=outcome.message, duration_ms=duration_ms
        )
