"""A deterministic model of a server under the real `Throttle`: equal sharing of CPUs, row locks, sleeps and a pool."""

import asyncio
import heapq
import itertools
import random
import selectors
import time
from collections import defaultdict
from collections.abc import Callable, Sequence
from dataclasses import dataclass, field
from types import SimpleNamespace
from typing import Any, NamedTuple, cast
from unittest.mock import patch

from holdfast.core.config.timeouts import ProxyTimeouts
from holdfast.core.model.server_activity import ServerActivity
from holdfast.proxy.admission.admission import Admission
from holdfast.proxy.admission.admission_base import SessionUsage
from holdfast.proxy.admission.limiter import Permit
from holdfast.proxy.admission.throttle import Throttle
from holdfast.proxy.session.throttling import SessionThrottling

STORM_S = 5.0
SETTLED_S = STORM_S + 10
END_S = SETTLED_S + 8
"""The phases of a run, as in the drill ``unannounced-overload``."""
_ROUND_TRIP_S = 0.0003
_BEGIN = b"begin"


class Statement(NamedTuple):
    query: str
    cpu_ms: float
    sleep_ms: float = 0.0
    lock: int | None = None
    is_write: bool = False


@dataclass(frozen=True)
class Clients:
    """Sessions that repeat a transaction. With a rate of 0, they never pause."""

    transaction: Callable[[random.Random], Sequence[Statement]]
    count: int = 80
    rate_per_s: float = 0.0
    start_s: float = STORM_S
    reconnects: bool = False
    traffic_class: str = "normal"
    is_direct: bool = False


@dataclass
class Results:
    """The end and the latency of each transaction of some clients, in seconds."""

    completed: list[tuple[float, float]] = field(default_factory=list)

    def measure(self, from_s: float = SETTLED_S, to_s: float = END_S) -> tuple[float, float]:
        """Return the transactions per second and the 99th percentile of their latency."""
        latencies = sorted(latency_s for at_s, latency_s in self.completed if from_s <= at_s < to_s)
        return len(latencies) / (to_s - from_s), latencies[int(0.99 * len(latencies))] if latencies else END_S


class _Clock(selectors.SelectSelector):
    now_s = 0.0

    def select(self, timeout: float | None = None) -> list[Any]:
        assert timeout is not None
        self.now_s += timeout
        return []


class _Cpus:
    """Equally shared CPUs. `_service_ms` is the CPU time of a process that has always been runnable."""

    def __init__(self, count: int) -> None:
        self._count = count
        self._service_ms = 0.0
        self._updated_s = 0.0
        self._jobs: list[tuple[float, int, float, asyncio.Future[bool]]] = []
        self._used_ms: dict[int, float] = defaultdict(float)
        self._timer: asyncio.TimerHandle | None = None

    def run(self, pid: int, cpu_ms: float) -> asyncio.Future[bool]:
        """Start a job, whose result is False if it is canceled."""
        self._advance()
        future = asyncio.get_running_loop().create_future()
        heapq.heappush(self._jobs, (self._service_ms + cpu_ms, pid, self._service_ms, future))
        self._schedule()
        return future

    def end(self, pid: int, is_complete: bool) -> None:
        self._advance()
        for job in [job for job in self._jobs if job[1] == pid]:
            self._jobs.remove(job)
            self._used_ms[pid] += self._service_ms - job[2]
            if not job[3].done():
                job[3].set_result(is_complete)
        heapq.heapify(self._jobs)
        self._schedule()

    def sample(self) -> ServerActivity:
        self._advance()
        cpu_ms = {pid: self._used_ms[pid] + self._service_ms - from_ms for _, pid, from_ms, _ in self._jobs}
        return ServerActivity(self._count, dict.fromkeys(cpu_ms, 1.0), cpu_ms=cpu_ms)

    @property
    def queue_length(self) -> int:
        return max(0, len(self._jobs) - self._count)

    @property
    def _ms_per_s(self) -> float:
        return 1000 * self._count / max(self._count, len(self._jobs))

    def _advance(self) -> None:
        self._service_ms += (time.monotonic() - self._updated_s) * self._ms_per_s
        self._updated_s = time.monotonic()

    def _schedule(self) -> None:
        if self._timer is not None:
            self._timer.cancel()
        if self._jobs:
            delay_s = (self._jobs[0][0] - self._service_ms) / self._ms_per_s
            self._timer = asyncio.get_running_loop().call_later(delay_s, self.end, self._jobs[0][1], True)


class _Throttling(SessionThrottling):
    def _may_block_others(self) -> bool:
        return cast(_Session, self._session).may_block_others


class _Session:
    """The calls that a session of the proxy makes to the throttle."""

    phase = None
    is_closed = False

    def __init__(self, model: Model, traffic_class: str) -> None:
        self.endpoint = model
        self.usage = SessionUsage()
        self.permit = Permit(traffic_class)
        self.permit.holder = self
        self.server: Any = None
        self.exchange = SimpleNamespace(sent_s=0.0)
        self.may_block_others = False
        self.is_interruptible = False
        self._sql = b""
        self._pid = next(model.pids)
        permits = SimpleNamespace(admission=self.permit, usage=self.usage, set_throttled=self.set_throttled)
        owners: tuple[Any, ...] = self, self.exchange, self, permits
        self._throttling = _Throttling(*owners)

    def get_throttling(self) -> SessionThrottling:
        return self._throttling

    def get_running_statement(self) -> tuple[bytes, float] | None:
        return (self._sql, self.exchange.sent_s) if self.usage.running_hash >= 0 else None

    def set_throttled(self, is_throttled: bool) -> None:
        self.permit.is_throttled = is_throttled

    def track_messages(self) -> None:
        """Do nothing, because the model has no fast path."""

    async def run(self, statements: Sequence[Statement]) -> None:
        model = self.endpoint
        counter = model.throttle.counter
        is_block = len(statements) > 1
        self.may_block_others = False
        if is_block:
            counter.begin(self.usage, counter.hash_statement(_BEGIN, 0, self.usage), True, 1000 * time.monotonic())
            counter.end(self.usage, 1000 * time.monotonic())
        for number, statement in enumerate(statements, 1):
            self.is_interruptible = number == 1 and not statement.is_write and statement.lock is None
            while not await self._execute(statement, is_block=is_block):
                counter.end(self.usage, 1000 * time.monotonic())
                self._throttling.release()
                model.admission.release_unused(self.permit)
                self._release_server()
            self._throttling.on_batch_end(is_idle=number == len(statements), is_last=True)
            counter.end(self.usage, 1000 * time.monotonic())
            self.may_block_others |= statement.is_write or statement.lock is not None or model.pool is not None
        for statement in statements:
            if statement.lock is not None:
                model.locks[statement.lock].release()
        model.admission.limiter.complete(self.permit, 1000 * time.monotonic())
        self._release_server()

    async def run_directly(self, statements: Sequence[Statement]) -> None:
        for statement in statements:
            await self.endpoint.cpus.run(self._pid, statement.cpu_ms)

    async def _execute(self, statement: Statement, *, is_block: bool) -> bool:
        model = self.endpoint
        counter = model.throttle.counter
        self._sql = f"select from {statement.query}".encode()
        statement_hash = counter.hash_statement(self._sql, 0, self.usage)
        may_wait = self.permit.is_throttled or counter.may_delay(self.usage, statement_hash)
        if may_wait and self._throttling.must_wait_to_route(self._sql):
            assert await self._throttling.wait_to_route(self._sql) is None
        if self.server is None:
            if model.pool is not None:
                await model.pool.acquire()
                self._pid = model.idle_pids.pop()
            self.server = SimpleNamespace(process_id=self._pid, target=SimpleNamespace(is_primary=True))
            assert model.admission.try_admit(self.permit)
        self.exchange.sent_s = time.monotonic()
        counter.begin(self.usage, statement_hash, not is_block, 1000 * self.exchange.sent_s)
        if statement.lock is not None:
            await model.locks[statement.lock].acquire()
        is_complete = await model.cpus.run(self._pid, statement.cpu_ms * model.random.uniform(0.8, 1.2))
        await asyncio.sleep(statement.sleep_ms / 1000 + model.lag_s + model.random.expovariate(1 / _ROUND_TRIP_S))
        return is_complete

    def _release_server(self) -> None:
        self.server = None
        if self.endpoint.pool is not None:
            self.endpoint.idle_pids.append(self._pid)
            self.endpoint.pool.release()


class Model:
    """One run. A ``pool_size`` of 0 means session pooling.

    ``lag_ms`` delays each response for each process that waits for a CPU, as if the proxy had to compete with them.
    """

    admission: Admission
    throttle: Throttle

    def __init__(
        self,
        *,
        cpus: int = 2,
        pool_size: int = 0,
        seed: int = 1,
        is_protected: bool = True,
        requeues: bool = True,
        lag_ms: float = 0.0,
    ) -> None:
        self.cpus = _Cpus(cpus)
        self.random = random.Random(seed)
        self.pool = asyncio.Semaphore(pool_size) if pool_size else None
        self.idle_pids = list(range(pool_size))
        self.pids = itertools.count(pool_size)
        self.locks: dict[int, asyncio.Lock] = defaultdict(asyncio.Lock)
        self.events: list[str] = []
        self._is_protected = is_protected
        self._requeues = requeues
        self._lag_ms = lag_ms

    @property
    def lag_s(self) -> float:
        return self._lag_ms * self.cpus.queue_length / 1000

    def run(self, *groups: Clients, end_s: float = END_S) -> list[Results]:
        clock = _Clock()
        with (
            patch("time.monotonic", lambda: clock.now_s),
            asyncio.Runner(debug=False, loop_factory=lambda: asyncio.SelectorEventLoop(clock)) as runner,
        ):
            return runner.run(self._run(groups, end_s))

    async def _run(self, groups: Sequence[Clients], end_s: float) -> list[Results]:
        self.admission = Admission(lambda kind, *_: self.events.append(kind))
        self.throttle = Throttle(self.admission, list, lambda _: bool(self.pool and self.pool.locked()), self._requeue)
        results = [Results() for _ in groups]
        tasks = [asyncio.create_task(self._sample())] if self._is_protected else []
        for group, result in zip(groups, results, strict=True):
            tasks += [asyncio.create_task(self._run_client(group, result)) for _ in range(group.count)]
        done, _ = await asyncio.wait(tasks, timeout=end_s, return_when=asyncio.FIRST_EXCEPTION)
        for task in done:
            task.result()
        return results

    async def _run_client(self, group: Clients, results: Results) -> None:
        session = _Session(self, group.traffic_class)
        await asyncio.sleep(group.start_s + self.random.uniform(0, 0.02))
        for number in itertools.count():
            due_s = time.monotonic()
            if group.rate_per_s:
                due_s = group.start_s + (number + self.random.random()) * group.count / group.rate_per_s
                await asyncio.sleep(due_s - time.monotonic())
            run = session.run_directly if group.is_direct else session.run
            await run(group.transaction(self.random))
            results.completed.append((time.monotonic(), time.monotonic() - due_s))
            if group.reconnects:
                self.throttle.forget_session(cast(Any, session))
                session = _Session(self, group.traffic_class)

    async def _sample(self) -> None:
        throttle = self.throttle
        while True:
            requested_ms = 1000 * time.monotonic()
            await self.cpus.run(-1, 1.0)  # the agent's query competes with the others
            activity = self.cpus.sample()
            await asyncio.sleep(0.002 + 3 * self.lag_s)
            throttle.update(activity, requested_ms=requested_ms)
            throttle.bursts.wake_stalled()
            pause_ms = ProxyTimeouts.activity_interval_ms
            if throttle.needs_frequent_samples:
                pause_ms = ProxyTimeouts.saturated_activity_interval_ms
            for _ in range(pause_ms // ProxyTimeouts.burst_activity_interval_ms):
                await asyncio.sleep(ProxyTimeouts.burst_activity_interval_ms / 1000)
                if throttle.bursts.needs_sample:
                    break

    async def _requeue(self, executions: list[Any]) -> int:
        await self.cpus.run(-2, 10.0)  # the login
        sessions = [execution._session for execution in executions if execution.throttle_permit.limit is not None]
        sessions = [session for session in sessions if self._requeues and session.is_interruptible and session.server]
        for session in sessions:
            self.cpus.end(session.server.process_id, False)
        return len(sessions)
