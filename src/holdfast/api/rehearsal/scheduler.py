"""The scheduler that repeats a process's rehearsals and decides which failures are reported."""

import asyncio
import math
import re
import traceback
from collections.abc import Awaitable, Callable, Iterable
from dataclasses import dataclass
from pathlib import Path
from typing import Final

import aiohttp
import structlog

from holdfast.core.config.timeouts import RehearsalTimeouts
from holdfast.core.model.errors import BusyError, ConfigurationError, HoldfastError
from holdfast.core.model.rehearsal import RehearsalFailure, RehearsalKind
from holdfast.system import pacing, schedule
from holdfast.system.security.file_cache import read_version
from holdfast.system.tasks import cancel_and_wait
from holdfast.system.waiting import Wait

log = structlog.get_logger(__name__)

_MAX_ERROR_LENGTH: Final = 600
_BUSY: Final = re.compile(
    r"too many (clients|connections|requests)|connection slots are reserved|exceeds \"?max_wal_senders"
    r"|the database system is"
)
"""Errors of a PostgreSQL or etcd that is full, starting or stopping. libpq gives no SQLSTATE for a failed login."""


@dataclass(frozen=True, slots=True)
class Rehearsal:
    """Something to try repeatedly. ``message`` identifies it; see `RehearsalFailure` for the first four fields."""

    kind: RehearsalKind
    target: str
    message: str
    hint: str
    attempt: Callable[[bool], Awaitable[object]]
    """Raises `HoldfastError`, `OSError` or `aiohttp.ClientError`. The argument asks for the expensive steps too."""
    address: tuple[str, int] | None = None
    """The host and port to which it connects. Without them, a timeout is no failure."""
    target_state: object = None
    """A value whose change makes earlier results obsolete."""
    is_port_enough: bool = False
    """True if a TCP connection replaces the attempts that are not thorough. A login costs about ten times as much."""
    is_optional: bool = False
    """True if the path need not exist, so that failures count only after a success."""


@dataclass(slots=True)
class _Progress:
    """The state of one rehearsal. Times are those of the event loop."""

    rehearsal: Rehearsal
    due_s: float
    thorough_due_s: float = -math.inf
    failing_since_s: float = math.inf
    has_succeeded: bool = False
    failure: RehearsalFailure | None = None
    task: asyncio.Task[None] | None = None

    def repeat(self) -> None:
        self.due_s = -math.inf
        self.thorough_due_s = -math.inf


class RehearsalScheduler:
    """Runner of the rehearsals that ``plan`` lists.

    A change of one of ``files`` makes all rehearsals due, with their expensive steps.
    ``publish`` receives the current failures. Both functions are called often, and must not perform I/O.
    With ``is_sparse``, a rehearsal that succeeds is repeated only with its expensive steps.
    """

    def __init__(
        self,
        plan: Callable[[], Iterable[Rehearsal]],
        files: Iterable[Path] = (),
        publish: Callable[[tuple[RehearsalFailure, ...]], None] = lambda failures: None,
        *,
        is_sparse: bool = False,
    ) -> None:
        self._is_sparse = is_sparse
        self._publish = publish
        self._plan = plan
        self._versions = {path: read_version(path) for path in files}
        self._progress: dict[str, _Progress] = {}

    def list_failures(self) -> tuple[RehearsalFailure, ...]:
        if any(progress.failure for progress in self._progress.values()):
            self._follow_plan()  # the target may just have returned
        return tuple(progress.failure for progress in self._progress.values() if progress.failure is not None)

    async def run(self) -> None:
        """Rehearse until cancelled."""
        async with asyncio.TaskGroup() as group:
            while True:
                self._follow_plan()
                self._follow_files()
                self._publish(self.list_failures())
                for progress in self._progress.values():
                    if progress.due_s <= _now_s() and (progress.task is None or progress.task.done()):
                        progress.task = group.create_task(_rehearse(progress, self._is_sparse))
                if any(progress.failing_since_s < math.inf for progress in self._progress.values()):
                    await schedule.delay(RehearsalTimeouts.retry_interval_ms / 1000)
                else:
                    await pacing.tick(RehearsalTimeouts.plan_interval_ms)

    def _follow_files(self) -> None:
        versions = {path: read_version(path) for path in self._versions}
        if versions != self._versions:
            self._versions = versions
            for progress in self._progress.values():
                progress.repeat()

    def _follow_plan(self) -> None:
        previous = self._progress
        self._progress = {}
        for rehearsal in self._plan():
            progress = previous.get(rehearsal.message)
            if progress is not None and progress.rehearsal.target_state == rehearsal.target_state:
                del previous[rehearsal.message]
                progress.rehearsal = rehearsal
            else:
                progress = _Progress(rehearsal, _now_s() + RehearsalTimeouts.first_delay_ms / 1000)
            self._progress[rehearsal.message] = progress
        for obsolete in previous.values():
            if obsolete.task is not None:
                obsolete.task.cancel()


def _now_s() -> float:
    return asyncio.get_running_loop().time()


async def _rehearse(progress: _Progress, is_sparse: bool) -> None:
    rehearsal = progress.rehearsal
    started_s = _now_s()
    is_thorough = started_s >= progress.thorough_due_s
    if is_thorough:
        progress.thorough_due_s = started_s + RehearsalTimeouts.thorough_interval_ms / 1000
    progress.due_s = progress.thorough_due_s if is_sparse else started_s + RehearsalTimeouts.interval_ms / 1000
    try:
        async with Wait(RehearsalTimeouts.response_timeout_ms / 1000):
            error = await _find_error(rehearsal, is_thorough)
    except TimeoutError:
        if rehearsal.address is not None:
            error = TimeoutError(f"no response within {RehearsalTimeouts.response_timeout_ms} ms")
            _record_error(progress, error, started_s)
        return
    if error is not None and not isinstance(error, BusyError) and not _BUSY.search(_describe_error(error)):
        _record_error(progress, error, _now_s())
        return
    if progress.failure is not None:
        log.info("rehearsal.recovered", kind=rehearsal.kind.value, target=rehearsal.target)
    progress.failure = None
    progress.failing_since_s = math.inf
    progress.has_succeeded = True
    if error is not None:  # a busy server has not checked the credentials
        progress.thorough_due_s = -math.inf


def _record_error(progress: _Progress, error: BaseException, since_s: float) -> None:
    rehearsal = progress.rehearsal
    if rehearsal.is_optional and not progress.has_succeeded:
        return
    progress.repeat()
    progress.failing_since_s = min(progress.failing_since_s, since_s)
    if _now_s() - progress.failing_since_s < RehearsalTimeouts.report_delay_ms / 1000:
        return
    if progress.failure is None:
        log.warning("rehearsal.failed", what=rehearsal.message, error=_describe_error(error))
    progress.failure = RehearsalFailure(
        rehearsal.kind.value,
        rehearsal.target,
        rehearsal.message,
        _describe_error(error),
        rehearsal.hint,
        setting=error.setting if isinstance(error, ConfigurationError) else "",
        is_timeout=isinstance(error, TimeoutError),
    )


async def _find_error(rehearsal: Rehearsal, is_thorough: bool) -> BaseException | None:
    if rehearsal.is_port_enough and rehearsal.address is not None and not is_thorough:
        return await _find_port_error(*rehearsal.address)
    attempt = asyncio.ensure_future(rehearsal.attempt(is_thorough))
    try:
        await asyncio.wait([attempt], timeout=RehearsalTimeouts.slow_attempt_ms / 1000)
        if not attempt.done() and rehearsal.address is not None:
            port_error = await _find_port_error(*rehearsal.address)
            if port_error is not None and not attempt.done():
                return port_error
        await asyncio.wait([attempt])
        return attempt.exception()
    finally:
        await cancel_and_wait(attempt)


def _describe_error(error: BaseException) -> str:
    if isinstance(error, HoldfastError | OSError | aiohttp.ClientError):
        return " ".join(str(error).split())[:_MAX_ERROR_LENGTH] or type(error).__name__
    # The real operation would fail in the same way. An unknown message may quote a secret.
    place = traceback.extract_tb(error.__traceback__)[-1]
    return f"unexpected {type(error).__name__} in {Path(place.filename).name}, line {place.lineno}"


async def _find_port_error(host: str, port: int) -> OSError | None:
    """Tell a blocked port from a slow process, for which the kernel still accepts connections."""
    try:
        async with Wait(RehearsalTimeouts.connect_timeout_ms / 1000):
            _, writer = await asyncio.open_connection(host, port)
    except OSError as error:
        return error if str(error) else TimeoutError("Connection timed out")
    writer.close()
    return None
