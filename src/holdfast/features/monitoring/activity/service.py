"""Agent service that records the activity history, and its routes.

Sampling, storing and copying are separate tasks that share only a bounded buffer, so a stalled disk or peer delays
nothing else. Files are accessed on disk threads. The agent sends stored slots as they are; the caller decodes them.
"""

import asyncio
import time
from collections import deque
from collections.abc import Awaitable, Callable, Iterable
from dataclasses import replace
from functools import partial
from typing import Any, Final

import structlog
from aiohttp import ClientTimeout, web

from holdfast.api.agent_client import AgentClient
from holdfast.api.service import AgentContext, ServiceRoute, build_error_response, identify_requester
from holdfast.core.model.errors import ConfigurationError, HoldfastError, PostgresError, StoredStateError
from holdfast.core.model.formatting import fold_statement
from holdfast.core.model.topology import ClusterTopology
from holdfast.features.monitoring import routes
from holdfast.features.monitoring.activity import types
from holdfast.features.monitoring.activity.history import SAMPLE_WEIGHT_MAX_S, sum_intervals, truncate_interval
from holdfast.features.monitoring.activity.proxy_counters import CounterReadings, measure_traffic, read_counters
from holdfast.features.monitoring.activity.sampler import ActivitySampler, SampleCallback, StopRefusedError
from holdfast.features.monitoring.activity.store import ActivityStore
from holdfast.features.monitoring.activity.text import describe_session
from holdfast.features.monitoring.activity.types import FINE_STEP_S, ActivityInterval, IntervalList, StopRequest
from holdfast.features.monitoring.timeouts import ACTIVITY_REQUEST_TIMEOUT_MS, ACTIVITY_SAMPLE_INTERVAL_MS
from holdfast.postgres.instance import Instance
from holdfast.system import pacing, schedule
from holdfast.system.clock import monotonic_ms
from holdfast.system.disk import DiskExecutor, DiskTimeoutError
from holdfast.system.security.http_client import create_session
from holdfast.system.security.tokens import Tokens

log = structlog.get_logger(__name__)

ACTIVITY_SAVE_INTERVAL_MS = 5000
"""Interval at which the activity history is stored, and copied from the primary."""
ACTIVITY_DISK_TIMEOUT_MS = 2000


DIRECTORY: Final = "activity"
UNSAVED_MAX: Final = 60
"""Intervals that are kept in memory while they cannot be stored."""
RECENT_MAX: Final = 6
"""Intervals that a standby can still copy."""
BUSY_SESSIONS: Final = 100
"""Active sessions above which every second sample is skipped, because its cost grows with their number."""
_NO_STORE: Final = {"Cache-Control": "no-store"}


class ActivityRecorder:
    """The history of one node, and its copy of the primary's."""

    def __init__(
        self,
        instance: Instance,
        is_unused: Callable[[], bool] = lambda: False,
        on_sample: SampleCallback = lambda rows: None,
    ) -> None:
        self._is_unused = is_unused
        self.sampler = ActivitySampler(instance, on_sample)
        self.recent: deque[ActivityInterval] = deque(maxlen=RECENT_MAX)
        self.problem = ""
        """The reason why the last attempt to store intervals failed."""
        self._store = ActivityStore(instance.state_dir / DIRECTORY)
        self._disk = DiskExecutor()
        self._read_lock = asyncio.Lock()
        self._unsaved: dict[tuple[str, int], ActivityInterval] = {}
        self._sampled_s = 0
        self._is_busy = False
        self._lag_bytes: dict[str, int] = {}

    def add_lag(self, lag_bytes: dict[str, int]) -> None:
        """Include the present replay lag of each standby in the next sample."""
        self._lag_bytes = lag_bytes

    async def record(self, now_s: int) -> None:
        """Add a sample. If the server does not answer, the history has a gap."""
        elapsed_s = now_s - self._sampled_s
        if elapsed_s == 0 or (elapsed_s == 1 and self._is_busy):
            return
        self._sampled_s = now_s
        lag_bytes = self._lag_bytes if elapsed_s <= SAMPLE_WEIGHT_MAX_S else {}
        self._lag_bytes = {}
        weight_s = elapsed_s if 0 < elapsed_s <= SAMPLE_WEIGHT_MAX_S else 1
        last = self.recent[-1] if self.recent and self.recent[-1].start_s == now_s - now_s % FINE_STEP_S else None
        if last is not None and not last.waits_s and self._is_unused():
            sample = replace(last, observed_s=weight_s)  # the HA loop's polls show that no client has been active
        else:
            try:
                sample = await self.sampler.sample(now_s, weight_s)
            except PostgresError as error:
                log.debug("activity_history.sample_failed", error=str(error))
                return
        sample = replace(sample, lag_bytes=lag_bytes)
        self._is_busy = sum(sample.waits_s.values()) > BUSY_SESSIONS * weight_s
        parts = [sample] if last is None else [self.recent.pop(), sample]
        self.recent.append(truncate_interval(sum_intervals(sample.node, sample.start_s, parts)))
        self.add([self.recent[-1]])

    def add(self, intervals: Iterable[ActivityInterval]) -> None:
        """Queue intervals for `save`, in place of their earlier versions."""
        self._unsaved |= {(interval.node, interval.start_s): interval for interval in intervals}
        while len(self._unsaved) > UNSAVED_MAX:
            del self._unsaved[next(iter(self._unsaved))]

    async def save(self) -> None:
        batch = dict(self._unsaved)
        try:
            await self._disk.call("save", partial(self._store.save, list(batch.values())), ACTIVITY_DISK_TIMEOUT_MS)
        except (OSError, DiskTimeoutError) as error:
            if not self.problem:
                log.warning("activity_history.save_failed", error=str(error))
            self.problem = f"could not store new samples in node.state_dir: {getattr(error, 'strerror', error)}"
        else:
            self.problem = ""
            self._unsaved = {key: value for key, value in self._unsaved.items() if batch.get(key) is not value}

    async def read(self, steps: range) -> bytes:
        """Return the stored slots. Raises `HoldfastError`."""
        try:
            async with self._read_lock:
                return await self._disk.call("read", partial(self._store.read, steps), ACTIVITY_DISK_TIMEOUT_MS)
        except OSError as error:
            raise HoldfastError(f"could not read the activity history: {error.strerror}") from error


class ActivityService:
    """The tasks that drive an `ActivityRecorder`, and the handlers of its routes, which raise `HoldfastError`."""

    def __init__(
        self,
        agent: AgentContext,
        instance: Instance,
        token: Tokens,
        is_unused: Callable[[], bool],
        get_topology: Callable[[], ClusterTopology],
        on_sample: SampleCallback,
    ) -> None:
        self._agent = agent
        self._get_topology = get_topology
        self._instance = instance
        self._token = token
        self._is_unused = is_unused
        self._recorder = ActivityRecorder(instance, is_unused, on_sample)
        self.sampler = self._recorder.sampler
        self.add_lag = self._recorder.add_lag
        self._traffic: ActivityInterval | None = None
        self._copied_traffic: ActivityInterval | None = None
        self._current = b""
        self._current_expires_ms = 0
        self._current_lock = asyncio.Lock()

    async def run(self) -> None:
        async with asyncio.TaskGroup() as group:
            group.create_task(self._sample())
            group.create_task(self._save())
            group.create_task(self._copy_from_primary())

    async def _sample(self) -> None:
        while True:
            await pacing.tick(ACTIVITY_SAMPLE_INTERVAL_MS)
            if self._instance.running:
                await self._recorder.record(int(time.time()))

    async def record_traffic(self) -> None:
        """Read the proxies at the end of each interval. The standbys do so too, so that a failover leaves no gap."""
        before: CounterReadings = {}
        async with create_session(self._agent.settings.tls, ClientTimeout()) as http:
            while True:
                now_s = time.time()
                start_s = int(now_s + 1) // FINE_STEP_S * FINE_STEP_S  # the previous timer may have fired early
                await schedule.delay(start_s + FINE_STEP_S - now_s)
                after = {} if self._is_copy_enough(start_s) else await read_counters(http, self._get_topology())
                self._traffic = measure_traffic(start_s, before, after)
                if self._traffic is not None:
                    self._recorder.add([self._traffic])
                before = after

    def _is_copy_enough(self, start_s: int) -> bool:
        """Return whether the primary saw no traffic in the previous interval. Each reading costs a TLS handshake."""
        copy = self._copied_traffic
        if copy is None or copy.traffic is None:
            return False
        return copy.start_s == start_s - FINE_STEP_S and not any(copy.traffic.buckets)

    async def _save(self) -> None:
        while True:
            await pacing.tick(ACTIVITY_SAVE_INTERVAL_MS)
            await self._recorder.save()

    async def _copy_from_primary(self) -> None:
        """Copy the primary's intervals, which are needed most when its host is lost."""
        since_s: dict[str, int] = {}
        async with create_session(self._agent.settings.tls, ClientTimeout()) as http:
            while True:
                await pacing.tick(FINE_STEP_S * 1000 if self._is_unused() else ACTIVITY_SAVE_INTERVAL_MS)
                leader = self._agent.find_leader_record()
                if leader is None or leader.member.node == self._instance.node:
                    continue
                path = f"{types.RECENT_PATH}?since_s={since_s.get(leader.member.node, 0)}"
                try:
                    client = AgentClient(http, leader.api_url, self._token.headers)
                    recent = await client.get(path, IntervalList.from_json, ACTIVITY_REQUEST_TIMEOUT_MS)
                except HoldfastError as error:
                    log.debug("activity_history.copy_failed", error=str(error))
                    continue
                self._recorder.add(recent.intervals)
                if recent.proxies is not None and recent.proxies != self._copied_traffic:
                    self._copied_traffic = recent.proxies
                    self._recorder.add([recent.proxies])
                since_s = {interval.node: interval.start_s for interval in recent.intervals}

    async def handle_recent(self, request: web.Request) -> web.Response:
        since_s = _parse_seconds(request, "since_s")
        intervals = tuple(interval for interval in self._recorder.recent if interval.start_s >= since_s)
        return web.json_response(body=IntervalList(intervals, self._traffic).to_json(), headers=_NO_STORE)

    async def handle_history(self, request: web.Request) -> web.Response:
        """Send a line with the recorder's problem, if any, and then the slots."""
        since_s, until_s, step_s = (_parse_seconds(request, name) for name in ("since_s", "until_s", "step_s"))
        if step_s not in types.RETENTION_S or until_s - since_s > step_s * types.STEPS_MAX:
            raise ConfigurationError(f"step_s must be in {list(types.RETENTION_S)}, for up to {types.STEPS_MAX} steps")
        slots = await self._recorder.read(range(since_s, until_s, step_s))
        return web.Response(body=self._recorder.problem.encode() + b"\n" + slots, headers=_NO_STORE)

    async def handle_sessions(self, request: web.Request) -> web.Response:
        async with self._current_lock:  # any number of viewers cause one sample per interval
            if monotonic_ms() >= self._current_expires_ms:
                self._current = (await self._recorder.sampler.read_current(int(time.time()))).to_json()
                self._current_expires_ms = monotonic_ms() + ACTIVITY_SAMPLE_INTERVAL_MS
        return web.json_response(body=self._current, headers=_NO_STORE)

    async def handle_stop(self, request: web.Request) -> web.Response:
        try:
            stop = StopRequest.from_json(await request.read())
        except StoredStateError as error:
            raise ConfigurationError(str(error)) from error
        sampler = self._recorder.sampler
        row = await sampler.find_stoppable(stop)
        session = sampler.describe(row)
        if stop.dry_run:
            return web.json_response({"ok": True, "message": f"{describe_session(session)}\n{session.statement}"})
        detail: dict[str, Any] = identify_requester(request).detail | {
            "action": stop.action,
            "session": session.id,
            "user": session.user,
            "database": session.database,
            "application": session.application,
            "statement": fold_statement(session.statement),
        }
        outcome = "unknown"  # the server may send the signal and then fail to answer
        try:
            await sampler.stop(stop, row)
            outcome = "signalled"
        except StopRefusedError:
            outcome = "refused"
            raise
        finally:
            self._agent.event_log.record("session.stop-requested", self._agent.epoch, None, outcome=outcome, **detail)
            self._current_expires_ms = 0
        return web.json_response({"ok": True, "message": f"sent the signal to {stop.action} session {session.id}"})


def _parse_seconds(request: web.Request, name: str) -> int:
    value = request.query.get(name, "")
    if not (value.isascii() and value.isdigit() and len(value) < 12):
        raise ConfigurationError(f"the parameter {name} must be a number of seconds")
    return int(value)


def build_routes(service: ActivityService) -> list[ServiceRoute]:
    """Return the routes of a node."""

    async def handle(
        method: Callable[[ActivityService, web.Request], Awaitable[web.Response]], request: web.Request
    ) -> web.Response:
        try:
            return await method(service, request)
        except StopRefusedError as error:
            return web.json_response({"ok": False, "message": str(error)}, status=409)
        except HoldfastError as error:
            return build_error_response(error)

    return [
        routes.GET_HISTORY.bind(partial(handle, ActivityService.handle_history)),
        routes.GET_RECENT_ACTIVITY.bind(partial(handle, ActivityService.handle_recent)),
        routes.LIST_SESSIONS.bind(partial(handle, ActivityService.handle_sessions)),
        routes.STOP_SESSION.bind(partial(handle, ActivityService.handle_stop)),
    ]
