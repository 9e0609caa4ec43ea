"""The agent's part of game days.

The primary's agent records a game day in the DCS and then injects the fault. The agent of whichever node is the primary
afterwards finds that record and completes it, so the result does not depend on any one process.
"""

import asyncio
from collections.abc import Awaitable, Callable
from dataclasses import replace
from textwrap import shorten
from typing import Any

import structlog
from aiohttp import web

from holdfast.api.client import ClusterClient
from holdfast.api.service import AgentContext, ServiceRoute, build_error_response, identify_requester
from holdfast.core.config.settings import build_client_settings
from holdfast.core.config.timeouts import Timeouts
from holdfast.core.model.cluster_state import ClusterState
from holdfast.core.model.dcs_keys import DcsKeys
from holdfast.core.model.errors import ConfigurationError, DcsUnavailableError, HoldfastError
from holdfast.core.model.inventory import format_names
from holdfast.core.model.requester import Requester
from holdfast.dcs.interface import ABSENT_REVISION
from holdfast.features.slo import inspection, routes, rules
from holdfast.features.slo.agent import InjectFault
from holdfast.features.slo.settings import GameDayFault, GameDayPolicy
from holdfast.features.slo.types import (
    GAME_DAYS_DCS_KEY,
    MAX_REASON_LENGTH,
    SUSPENSION_REASON,
    GameDay,
    GameDayHistory,
    GameDayResult,
    GameDayTrigger,
)
from holdfast.system import schedule
from holdfast.system.clock import monotonic_ms

log = structlog.get_logger(__name__)

GAME_DAY_POLL_INTERVAL_S = 2.0


class GameDayService:
    """The scheduler, and the handler of ``holdfast cluster game-day run``. It reads the DCS only if it has work."""

    def __init__(
        self,
        agent: AgentContext,
        inject: Callable[[InjectFault], Awaitable[object]],
        list_unlogged_tables: Callable[[], Awaitable[list[str]]],
        get_cluster_state: Callable[[], ClusterState | None],
    ) -> None:
        """``inject`` raises `HoldfastError` if it has injected no fault."""
        self._agent = agent
        self._inject = inject
        self._list_unlogged_tables = list_unlogged_tables
        self._get_cluster_state = get_cluster_state
        self._key = DcsKeys(agent.settings.cluster.name).build(GAME_DAYS_DCS_KEY)
        self._lock = asyncio.Lock()
        self._history = GameDayHistory()
        self._revision = ABSENT_REVISION
        self._read_in_epoch: int | None = None
        """The epoch in which ``_history`` was read, if it is known to be current. Only the primary changes it."""

    @property
    def _now_ms(self) -> int:
        return round(self._agent.dcs.clock.wall_ms)

    async def run(self) -> None:
        async for _ in schedule.every(GAME_DAY_POLL_INTERVAL_S):
            if self._agent.serves_writes():
                try:
                    async with self._lock:
                        await self.advance()
                except DcsUnavailableError as error:
                    log.debug("game_day.delayed", error=str(error))

    async def advance(self) -> None:
        """Complete the running game day if it has a result, and start a scheduled one if it is due."""
        if self._read_in_epoch != self._agent.epoch:
            await self._read()
        if (running := self._history.running) is not None:
            result = await self._inspect(lambda cluster: inspection.find_result(cluster, running, self._now_ms))
            if result is not None:
                await self._record(self._history, result)
        policy = self._agent.policy.get(GameDayPolicy)
        history, due_ms = rules.advance_schedule(self._history, policy.active_game_day_schedule, self._now_ms)
        if due_ms is None:
            await self._write(history)
            return
        day = self._create_day(rules.select_scheduled_fault(history, policy), GameDayTrigger.SCHEDULE)
        if day.started_at_ms - due_ms > Timeouts.max_switchover_delay_ms:
            reason = "no primary's agent could reach the DCS at the scheduled time"
            await self._record(history, replace(day, started_at_ms=due_ms, result=GameDayResult.MISSED, reason=reason))
        elif history.is_suspended:
            await self._record(history, _refuse(day, SUSPENSION_REASON))
        else:
            await self._start(history, day)

    async def handle_request(self, body: dict[str, Any], requester: Requester | None) -> tuple[bool, str]:
        """Start a game day, or check it with ``dry_run``. Raises `ConfigurationError` for a malformed request."""
        if body.get("fault") not in list(GameDayFault) or body.keys() - {"fault", "dry_run"}:
            raise ConfigurationError('the body must be JSON such as {"fault": "switchover", "dry_run": true}')
        if not self._agent.serves_writes():
            return False, "this node is not the primary: send the request to the primary's agent"
        try:
            async with self._lock:
                await self._read()
                day = self._create_day(GameDayFault(body["fault"]), GameDayTrigger.OPERATOR)
                if body.get("dry_run"):
                    day = await self._check(day)
                else:
                    day = await self._start(self._history, day, requester)
        except HoldfastError as error:
            return False, str(error)
        if day.result is not GameDayResult.RUNNING:
            return False, f"game day refused: {day.reason}"
        action = "kill PostgreSQL on" if day.fault is GameDayFault.CRASH else "switch over from"
        return True, f"a game day {'would' if body.get('dry_run') else 'has started to'} {action} {day.old_primary}"

    def _create_day(self, fault: GameDayFault, trigger: GameDayTrigger) -> GameDay:
        return GameDay(self._now_ms, fault, trigger, self._agent.epoch, self._agent.settings.node.name)

    async def _check(self, day: GameDay) -> GameDay:
        """Return ``day`` unchanged, or refused."""
        if day.fault not in (faults := self._agent.policy.get(GameDayPolicy).game_day_faults):
            command = f"holdfast config policy set game_day_faults={','.join((*faults, day.fault))}"
            reasons = [f"the policy does not permit a {day.fault}: permit it with `{command}`"]
        elif self._history.running is not None:
            reasons = ["another game day is running"]
        else:
            try:
                tables = format_names(await self._list_unlogged_tables())
                reasons = [f"a {day.fault} would empty unlogged tables: {tables}"] if tables else []
                reasons += await self._inspect(lambda cluster: inspection.list_refusals(cluster, day.fault))
            except HoldfastError as error:
                reasons = [f"the cluster could not be checked: {error}"]
        return _refuse(day, "; ".join(reasons)) if reasons else day

    async def _start(self, history: GameDayHistory, day: GameDay, requester: Requester | None = None) -> GameDay:
        """Inject the fault unless it is refused. The record is written first, so that this happens at most once."""
        request = InjectFault(day.fault, day.epoch, self._agent.policy, self._get_cluster_state(), monotonic_ms())
        day = await self._record(history, await self._check(day), requester)
        if day.result is not GameDayResult.RUNNING:
            return day
        try:
            await self._inject(request)
        except HoldfastError as error:
            return await self._record(self._history, _refuse(day, str(error)), requester)
        return day

    async def _record(self, history: GameDayHistory, day: GameDay, requester: Requester | None = None) -> GameDay:
        kinds = {GameDayResult.RUNNING: "started"}
        if (running := history.running) is not None and running.started_at_ms == day.started_at_ms:
            kinds[GameDayResult.REFUSED] = "cancelled"
        await self._write(history.with_day(day))
        detail: dict[str, Any] = {"fault": day.fault.value, "trigger": day.trigger.value}
        if day.result in (GameDayResult.PASSED, GameDayResult.FAILED):
            detail |= {"incident": day.incident, "rto_ms": day.rto_ms, "rpo_ms": day.rpo_ms}
        detail |= ({"reason": day.reason} if day.reason else {}) | (requester.detail if requester else {})
        self._agent.event_log.record(f"game_day.{kinds.get(day.result, day.result)}", self._agent.epoch, None, **detail)
        return day

    async def _read(self) -> None:
        epoch = self._agent.epoch
        entry = await self._agent.dcs.get(self._key)
        self._history = GameDayHistory() if entry is None else GameDayHistory.from_json(entry.value)
        self._revision = ABSENT_REVISION if entry is None else entry.revision
        self._read_in_epoch = epoch

    async def _write(self, history: GameDayHistory) -> None:
        """Replace the history that was read. Raises `DcsUnavailableError`, also after a concurrent change."""
        if history == self._history:
            return
        epoch = self._read_in_epoch
        self._read_in_epoch = None
        revision = await self._agent.dcs.compare_and_swap(self._key, history.to_json(), self._revision)
        if revision is None:
            raise DcsUnavailableError("another agent changed the history of game days: try again")
        self._history = history
        self._revision = revision
        self._read_in_epoch = epoch

    async def _inspect[T](self, operation: Callable[[ClusterClient], Awaitable[T]]) -> T:
        """Run ``operation`` like a command."""
        cluster = ClusterClient(build_client_settings(self._agent.settings))
        try:
            await cluster.discover()
            return await operation(cluster)
        finally:
            await cluster.close()


def _refuse(day: GameDay, reason: str) -> GameDay:
    return replace(day, result=GameDayResult.REFUSED, reason=shorten(reason, MAX_REASON_LENGTH))


def build_route(service: GameDayService) -> ServiceRoute:
    """Return the route, which answers 409 to a refused request and 400 to a malformed one."""

    async def handle(request: web.Request) -> web.Response:
        try:
            body = await request.json()
        except ValueError:
            body = None
        try:
            ok, message = await service.handle_request(
                body if isinstance(body, dict) else {}, identify_requester(request)
            )
        except ConfigurationError as error:
            return build_error_response(error)
        return web.json_response({"ok": ok, "message": message}, status=200 if ok else 409)

    return routes.START_GAME_DAY.bind(handle)
