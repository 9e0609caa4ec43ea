"""The retry loop, which applies `rules` to attempts, and the enforcement of deadlines."""

import asyncio
import logging
import math
import random
import threading
import time
from collections.abc import AsyncIterator, Awaitable, Callable, Coroutine, Mapping
from contextlib import AbstractAsyncContextManager, asynccontextmanager, suppress
from dataclasses import dataclass
from typing import Any, Final

import psycopg

from holdfast_client import rules
from holdfast_client.connections import Connection
from holdfast_client.errors import DeadlineExceeded, OutcomeUnknown, Overloaded, UsageError
from holdfast_client.rules import Action, Cause, Phase

DEFAULT_DEADLINE_S: Final = 10.0
CLEANUP_TIMEOUT_S: Final = 1.0
WATCHDOG_INTERVAL_S: Final = 0.05
_NO_CONNECTION: Final = (
    "Try again later. If this persists, check the address, the password and the pool's size. "
    "A psycopg pool reports failed logins only to the logger psycopg.pool."
)
_UNSET: Final = object()
log = logging.getLogger("holdfast_client")


@dataclass
class Stats:
    """Counters of one `Database`. They cover transactions, queries and reads, but not the library's own calls."""

    calls: int = 0
    attempts: int = 0
    repeated: int = 0
    """Calls that returned a stored result."""
    commits_in_doubt: int = 0
    """Attempts that lost the response to COMMIT."""
    budget_denials: int = 0
    """Calls that ended with `Overloaded` while the retry budget was exhausted."""


class Call:
    """The state of one call across its attempts."""

    def __init__(self, deadline_s: float, key: str | None = None, *, is_internal: bool = False) -> None:
        self.deadline_s = deadline_s
        self.key = key
        self.is_internal = is_internal
        self.end_s = time.monotonic() + deadline_s
        self.attempts = 0
        self.phase = Phase.CONNECT
        self.is_in_doubt = self.was_session_stale = False
        self.result: Any = _UNSET
        """Set as soon as the work is done, so that a failure during clean-up cannot hide a commit."""
        self.failure: tuple[Cause, float | None] = (Cause.OTHER, None)
        self.origin: tuple[Any, str | None] | None = None
        """The `Connection.origin` of the first attempt."""

    @property
    def remaining_s(self) -> float:
        return self.end_s - time.monotonic()


def validate_duration(name: str, seconds: float) -> float:
    if not 0 < seconds < math.inf:
        raise ValueError(f"{name} must be a positive number of seconds, not {seconds!r}.")
    return float(seconds)


def complete[T](coroutine: Coroutine[Any, Any, T]) -> T:
    """Run a coroutine that never suspends, without an event loop."""
    try:
        coroutine.send(None)
    except StopIteration as stop:
        result: T = stop.value
        return result
    coroutine.close()
    raise UsageError("a function of a synchronous Database tried to wait asynchronously. Use AsyncDatabase.")


def describe(connection: Connection, error: psycopg.Error, phase: Phase) -> rules.Failure:
    """Return the facts about a driver error that `rules.classify` needs."""
    if connection.raw is None:
        is_lost = isinstance(error, psycopg.OperationalError)
    else:
        is_lost = connection.raw.closed or error.diag.severity_nonlocalized in ("FATAL", "PANIC")
    text = (error.diag.message_detail or "") if error.sqlstate else str(error)
    return rules.Failure(phase, error.sqlstate, text, is_lost)


class Runner:
    """The executor of attempts. Subclasses supply sleeping and timeouts."""

    def __init__(self, connect: Callable[[], Connection], policy: rules.RetryPolicy) -> None:
        self.connect = connect
        self.policy = policy
        self.stats = Stats()
        self.lock = threading.Lock()
        self._budget = rules.RetryBudget(policy.budget_ratio)

    async def sleep(self, seconds: float) -> None:
        raise NotImplementedError

    def limit(self, connection: Connection, seconds: float) -> AbstractAsyncContextManager[None]:
        """Return a block after whose time limit `connection` is interrupted."""
        raise NotImplementedError

    async def release(self, connection: Connection) -> None:
        await connection.release()

    async def run[T](self, call: Call, work: Callable[[Connection], Awaitable[T]], *, keep: bool = False) -> T:
        """Repeat `work` until it succeeds or the rules end the call. With `keep`, the caller must call `close`."""
        while True:
            call.attempts += 1
            with self.lock:
                self._budget.calls += call.attempts == 1 and not call.is_internal
                self.stats.calls += call.attempts == 1 and not call.is_internal
                self.stats.attempts += not call.is_internal
            try:
                await self._attempt(call, work, keep)
            except Exception as error:
                if call.result is _UNSET:
                    delay_s = self._decide(call, error)
                    if delay_s is None:
                        raise
            if call.result is not _UNSET:
                result: T = call.result
                return result
            await self.sleep(delay_s or 0)

    async def run_statement(self, sql: str, parameters: Mapping[str, Any] | None, deadline_s: float) -> Any:
        """Run a statement that is harmless to repeat, in its own transaction, and return its first row."""

        async def work(connection: Connection) -> Any:
            await connection.set_attribute("autocommit", True)
            await connection.request_survivable_errors()
            return await connection.execute(sql, parameters)

        return await self.run(Call(deadline_s, is_internal=True), work)

    async def close(self, connection: Connection, timeout_s: float) -> None:
        """Reset and release a connection that `run` kept."""
        try:
            with suppress(TimeoutError):
                async with self.limit(connection, timeout_s):
                    await connection.reset()
        finally:
            await self.release(connection)

    async def _attempt(self, call: Call, work: Callable[[Connection], Awaitable[Any]], keep: bool) -> None:
        connection = self.connect()
        call.phase = Phase.CONNECT
        call.failure = (Cause.DEADLINE, None)
        call.origin = call.origin or connection.origin
        connection.origin = call.origin
        is_kept = False
        first_error = None
        try:
            async with self.limit(connection, call.remaining_s):
                try:
                    await connection.open(max(call.remaining_s, 0.001))
                    call.phase = Phase.WORK
                    call.result = await work(connection)
                except Exception as error:
                    call.failure = self._explain(call, connection, error)
                    first_error = error
                    await connection.reset()
                    connection.is_reusable &= call.failure[0] is not Cause.STALE_SESSION
                    raise
                if not keep:
                    await connection.reset()
            is_kept = keep
        except TimeoutError as error:
            if first_error is not None and first_error is not error:  # the deadline passed during the rollback
                raise first_error from first_error.__cause__
            raise
        finally:
            if not is_kept:
                await self.release(connection)

    def _explain(self, call: Call, connection: Connection, error: Exception) -> tuple[Cause, float | None]:
        original = connection.explain(error)
        if connection.is_interrupted and isinstance(error, (TimeoutError, *connection.errors)):
            return Cause.DEADLINE, None
        if connection.is_running_hooks:
            call.is_in_doubt = False
            return Cause.OTHER, None
        if isinstance(original, Cause):
            return original, None
        failure = describe(connection, original, call.phase)
        if call.is_internal and failure.sqlstate == "VC001":
            return Cause.SERVER_LOST, None
        return rules.classify(failure), failure.hint_s

    def _decide(self, call: Call, error: Exception) -> float | None:
        """Return the delay before the next attempt, or None if `error` ends the call, or raise the library's error."""
        cause, hint_s = call.failure
        is_in_doubt = call.phase is Phase.COMMIT and cause in (Cause.COMMIT_IN_DOUBT, Cause.DEADLINE)
        call.is_in_doubt |= is_in_doubt
        with self.lock:
            has_budget = cause is not Cause.OVERLOAD or self._budget.has_allowance(time.monotonic())
            progress = rules.Progress(
                call.attempts, call.remaining_s, call.is_in_doubt, has_budget, call.was_session_stale, random.random()
            )
            action, delay_s = rules.decide(cause, hint_s, progress, self.policy)
            self._budget.retries += action is Action.RETRY_ON_BUDGET
            self.stats.commits_in_doubt += is_in_doubt
            self.stats.budget_denials += action is Action.RAISE_OVERLOADED and not has_budget
        call.was_session_stale |= cause is Cause.STALE_SESSION
        match action:
            case Action.RAISE_ORIGINAL:
                return None
            case Action.RAISE_UNKNOWN:
                raise OutcomeUnknown(call.key) from error
            case Action.RAISE_OVERLOADED if cause is Cause.POOL_EXHAUSTED:
                raise Overloaded(f"the call changed nothing: it got no pooled connection. {_NO_CONNECTION}") from error
            case Action.RAISE_OVERLOADED:
                text = "the call changed nothing: it was rejected. Try again later."
                raise Overloaded(text, hint_s or 1.0) from error
            case Action.RAISE_DEADLINE:
                text = f"the call changed nothing: it did not succeed within {call.deadline_s:g} s."
                if call.phase is Phase.CONNECT:
                    raise DeadlineExceeded(f"{text} Its last attempt got no connection. {_NO_CONNECTION}") from error
                raise DeadlineExceeded(f"{text} Try again later.") from error
        log.info("call.retried", extra={"cause": cause.name.lower(), "attempts": call.attempts, "delay_s": delay_s})
        return delay_s


class SyncRunner(Runner):
    """A runner that blocks. One thread watches the deadlines while attempts are running."""

    def __init__(self, connect: Callable[[], Connection], policy: rules.RetryPolicy) -> None:
        super().__init__(connect, policy)
        self._deadlines: dict[Connection, float] = {}
        self._watchdog: threading.Thread | None = None

    async def sleep(self, seconds: float) -> None:
        time.sleep(seconds)  # noqa: ASYNC251

    @asynccontextmanager
    async def limit(self, connection: Connection, seconds: float) -> AsyncIterator[None]:
        with self.lock:
            self._deadlines[connection] = time.monotonic() + seconds
            if self._watchdog is None or not self._watchdog.is_alive():  # threads do not survive fork()
                self._watchdog = threading.Thread(target=self._watch, name="holdfast-deadlines", daemon=True)
                self._watchdog.start()
        try:
            yield
        finally:
            with self.lock:
                self._deadlines.pop(connection, None)

    def _watch(self) -> None:
        while True:
            time.sleep(WATCHDOG_INTERVAL_S)
            with self.lock:
                if not self._deadlines:
                    self._watchdog = None
                    return
                now_s = time.monotonic()
                for connection in [each for each, end_s in self._deadlines.items() if end_s <= now_s]:
                    del self._deadlines[connection]
                    # A cancel request can block, which must not delay other deadlines.
                    threading.Thread(target=connection.interrupt, daemon=True).start()


class AsyncRunner(Runner):
    """A runner for asyncio."""

    async def sleep(self, seconds: float) -> None:
        await asyncio.sleep(seconds)

    @asynccontextmanager
    async def limit(self, connection: Connection, seconds: float) -> AsyncIterator[None]:
        # After a cancellation, psycopg waits for the server's response, which a server that hangs never sends.
        timer = asyncio.get_running_loop().call_later(seconds + CLEANUP_TIMEOUT_S, connection.interrupt)
        try:
            async with asyncio.timeout(seconds) as timeout:
                try:
                    yield
                finally:
                    connection.is_interrupted |= timeout.expired()
        finally:
            timer.cancel()

    async def release(self, connection: Connection) -> None:
        await asyncio.shield(connection.release())
