"""Agent service that makes the primary's fence follow the DCS record, also after a command was killed."""

from typing import Final

import structlog

from holdfast.api.service import AgentContext
from holdfast.core.model.cluster_move import ClusterMove
from holdfast.core.model.dcs_keys import DcsKeys
from holdfast.core.model.deadline import Backoff
from holdfast.core.model.errors import HoldfastError
from holdfast.features.upgrade import fence
from holdfast.features.upgrade.objects import NAME
from holdfast.features.upgrade.queries import ReplicatedDatabases
from holdfast.features.upgrade.timeouts import CutoverTimeouts
from holdfast.postgres.instance import Instance
from holdfast.postgres.logical_slots import is_logical
from holdfast.system import schedule
from holdfast.system.clock import monotonic_ms
from holdfast.system.waiting import Wait

log = structlog.get_logger(__name__)

_TIMEOUTS: Final = CutoverTimeouts()
_DATABASES: Final = (
    f"SELECT datname FROM pg_subscription JOIN pg_database d ON d.oid = subdbid WHERE subname = '{NAME}'"
)


class FenceService:
    """The loop of a primary with ``wal_level = logical``. Without an upgrade, it only reads one DCS key."""

    def __init__(self, agent: AgentContext, instance: Instance) -> None:
        self._agent = agent
        self._instance = instance
        self._name = agent.settings.cluster.name
        self._move: ClusterMove | None = None
        self._due_ms = 0
        self._timeout = Backoff(_TIMEOUTS.settle_timeout_ms / 1000)
        self._settled: ClusterMove | None = None
        """The record that this agent has applied to both clusters."""

    async def run(self) -> None:
        last_error = ""
        async for _ in schedule.every(
            lambda: (_TIMEOUTS.poll_interval_ms if self._move else _TIMEOUTS.settle_interval_ms) / 1000
        ):
            try:
                if self._agent.serves_writes() and is_logical(self._instance):
                    await self._poll()
            except (HoldfastError, TimeoutError) as error:
                if self._move is not None and repr(error) != last_error:
                    log.warning("upgrade.fence_not_updated", error=str(error) or "timed out")
                    last_error = repr(error)

    async def _poll(self) -> None:
        entry = await self._agent.dcs.get(DcsKeys(self._name).cluster_move)
        move = None if entry is None else ClusterMove.from_json(entry.value)
        if move is None or move.is_final or (move.is_switching and move.source != self._name):
            self._move = None
            return
        if move != self._move:
            self._move = move
            self._due_ms = monotonic_ms() + move.switch_timeout_ms
        if monotonic_ms() >= self._due_ms:
            self._due_ms = monotonic_ms() + (0 if move.is_switching else _TIMEOUTS.settle_interval_ms)
            async with Wait(self._timeout):
                await self._apply(move)

    async def _apply(self, move: ClusterMove) -> None:
        names = [name for (name,) in await self._instance.get_session("upgrade").fetch(_DATABASES)]
        if not names:
            return
        async with ReplicatedDatabases.open(self._instance.build_superuser_conninfo(), *names) as databases:
            if move.source != self._name:  # the command may have ended before it could update this copy
                move = await fence.update_copy(self._agent.dcs, move, *await databases.read_settlement())
            if move.source != self._name or (move == self._settled and not move.is_switching):
                await databases.settle(move.generation, move.active == self._name)
            else:
                self._settled = await fence.settle(self._agent.dcs, move, databases.settle, databases.settle_publishers)
                if move.is_switching:
                    self._agent.event_log.record("upgrade.switch_ended", self._agent.epoch, active=self._settled.active)
            await databases.advance_idle_slots()
