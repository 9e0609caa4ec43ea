"""Event loop with simulated time: when no callback is ready, the clock jumps to the next timer."""

import asyncio
import heapq
from asyncio import events
from collections import deque
from collections.abc import Callable, Coroutine
from contextvars import Context, ContextVar, copy_context
from typing import Any


class SimulatedProcess:
    """Group of tasks that are frozen and killed together, like an operating system process."""

    __slots__ = ("alive", "backlog", "frozen", "name")

    def __init__(self, name: str) -> None:
        self.name = name
        self.alive = True
        self.frozen = False
        self.backlog: list[ScheduledCall] = []


CURRENT_PROCESS: ContextVar[SimulatedProcess | None] = ContextVar("process", default=None)
"""Process of the running code. None for the simulator's own callbacks, which are never frozen."""


class ScheduledCall:
    """Minimal replacement for `asyncio.TimerHandle`."""

    __slots__ = ("_when", "args", "callback", "context", "is_cancelled")

    def __init__(
        self, callback: Callable[..., object], args: tuple[Any, ...], context: Context | None, when: float
    ) -> None:
        self.callback = callback
        self.args = args
        self.context = context
        self.is_cancelled = False
        self._when = when

    def cancel(self) -> None:
        self.is_cancelled = True

    def cancelled(self) -> bool:
        return self.is_cancelled

    def when(self) -> float:
        return self._when


class _NumberedTask[T](asyncio.Task[T]):
    """Task hashed by creation number instead of address, so that sets of tasks iterate deterministically."""

    def __init__(self, number: int, coro: Coroutine[Any, Any, T], **kwargs: Any) -> None:
        self._number = number
        super().__init__(coro, **kwargs)

    def __hash__(self) -> int:
        return self._number


class LivelockError(Exception):
    """Error raised when a run exceeds its step limit."""


async def wait_with_timeout[T](future: asyncio.Future[T], timeout_s: float) -> T:
    """Await a future or raise `TimeoutError`. This is much cheaper than `asyncio.timeout`."""
    timer = future.get_loop().call_later(timeout_s, _expire, future)
    try:
        return await future
    finally:
        timer.cancel()


def _expire(future: asyncio.Future[Any]) -> None:
    if not future.done():
        future.set_exception(TimeoutError())


class SimulatedLoop(asyncio.AbstractEventLoop):
    """Event loop for all simulated processes. It does not depend on real time, memory addresses or set order."""

    is_simulated = True
    """Tells `holdfast.system.waiting.WaitClock` not to consult the kernel."""

    def __init__(self) -> None:
        self._now = 0.0
        self._ready: deque[ScheduledCall] = deque()
        self._timers: list[tuple[float, int, ScheduledCall]] = []
        self._sequence = 0
        self._tasks: list[asyncio.Task[Any]] = []
        self.steps = 0
        self.max_steps = 150_000
        """Step count beyond which a run is considered a livelock."""
        self.stopping = False

    def schedule(self, delay_ms: float, callback: Callable[..., object], *args: object) -> ScheduledCall:
        """Schedule a callback that belongs to no process, so that it cannot be frozen or killed."""
        when = self._now + delay_ms / 1000
        call = ScheduledCall(callback, args, None, when)
        self._sequence += 1
        heapq.heappush(self._timers, (when, self._sequence, call))
        return call

    def spawn[T](self, process: SimulatedProcess, coroutine: Coroutine[Any, Any, T]) -> asyncio.Task[T]:
        """Start a task in a process. Tasks that it creates belong to the same process."""
        context = copy_context()
        context.run(CURRENT_PROCESS.set, process)
        return self.create_task(coroutine, context=context)

    def kill(self, process: SimulatedProcess) -> None:
        """Kill a process without running any cleanup code, like SIGKILL."""
        process.alive = False
        process.backlog.clear()

    def freeze(self, process: SimulatedProcess) -> None:
        process.frozen = True

    def thaw(self, process: SimulatedProcess) -> None:
        if process.frozen:
            process.frozen = False
            self._ready.extend(process.backlog)
            process.backlog = []

    def run_until(self, until_s: float) -> None:
        """Run until `until_s` or until `stopping` is set. Exceptions from callbacks propagate."""
        events._set_running_loop(self)
        ready = self._ready
        timers = self._timers
        process_var = CURRENT_PROCESS
        try:
            while not self.stopping:
                if ready:
                    call = ready.popleft()
                elif timers:
                    when, _, call = timers[0]
                    if when > until_s:
                        break
                    heapq.heappop(timers)
                    if call.is_cancelled:
                        continue
                    self._now = max(self._now, when)
                else:
                    break
                if call.is_cancelled:
                    continue
                self.steps += 1
                if self.steps > self.max_steps:
                    raise LivelockError(f"more than {self.max_steps} steps")
                context = call.context
                if context is None:
                    call.callback(*call.args)
                    continue
                process = context.get(process_var)
                if process is not None and (process.frozen or not process.alive):
                    if process.alive:
                        process.backlog.append(call)
                    continue
                context.run(call.callback, *call.args)
            if not self.stopping:
                self._now = max(self._now, until_s)
        finally:
            events._set_running_loop(None)

    def shut_down(self) -> None:
        """Discard the tasks that remain at the end of a simulation."""
        self.stopping = True
        pending = [task for task in self._tasks if not task.done()]
        self._tasks = []
        for _ in range(3):  # a coroutine that awaits during close() must be closed again
            for task in pending:
                coroutine = task.get_coro()
                assert coroutine is not None  # only a finished eager task has none
                try:
                    coroutine.close()
                except RuntimeError:
                    continue
        self._ready.clear()
        self._timers.clear()

    def time(self) -> float:
        return self._now

    def call_soon(self, callback: Callable[..., object], *args: Any, context: Context | None = None) -> ScheduledCall:  # type: ignore[override]
        call = ScheduledCall(callback, args, copy_context() if context is None else context, self._now)
        self._ready.append(call)
        return call

    def call_at(  # type: ignore[override]
        self, when: float, callback: Callable[..., object], *args: Any, context: Context | None = None
    ) -> ScheduledCall:
        call = ScheduledCall(callback, args, copy_context() if context is None else context, when)
        self._sequence += 1
        heapq.heappush(self._timers, (when, self._sequence, call))
        return call

    def call_later(  # type: ignore[override]
        self, delay: float, callback: Callable[..., object], *args: Any, context: Context | None = None
    ) -> ScheduledCall:
        return self.call_at(self._now + delay, callback, *args, context=context)

    def create_future(self) -> asyncio.Future[Any]:
        return asyncio.Future(loop=self)

    def create_task[T](  # type: ignore[override]
        self, coro: Coroutine[Any, Any, T], *, name: str | None = None, context: Context | None = None
    ) -> asyncio.Task[T]:
        task = _NumberedTask(len(self._tasks), coro, loop=self, name=name, context=context)
        self._tasks.append(task)
        return task

    def get_debug(self) -> bool:
        return False

    def is_running(self) -> bool:
        return True

    def is_closed(self) -> bool:
        return False

    def call_exception_handler(self, context: dict[str, Any]) -> None:
        """Ignore the errors of killed tasks. Other failures are reported by the code that started the task."""


def resolve_future[T](future: asyncio.Future[T], result: T) -> None:
    if not future.done():
        future.set_result(result)


def reject_future(future: asyncio.Future[Any], error: Exception) -> None:
    if not future.done():
        future.set_exception(error)
