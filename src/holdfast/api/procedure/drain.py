"""The drain that precedes a switchover, a restart and an upgrade's cutover (docs/internals/procedures.md)."""

import asyncio
import contextlib
import math
from collections.abc import AsyncIterator, Awaitable, Callable, Sequence
from dataclasses import dataclass, replace
from typing import Final

import structlog

from holdfast.api.procedure.hold import HoldError, PublishedHold, publish_hold
from holdfast.core.config.timeouts import DrainTimeouts
from holdfast.core.model.dcs_keys import DcsKeys
from holdfast.core.model.drain import (
    AWAITED_PREFIX,
    ClientBackend,
    DrainOptions,
    WorkTracker,
    collect_replayable,
    describe_affected,
    describe_conflict,
)
from holdfast.core.model.errors import DcsUnavailableError, HoldfastError, PostgresError
from holdfast.core.model.hold import HoldAcknowledgement, HoldRequest
from holdfast.dcs.interface import Dcs
from holdfast.system.waiting import Wait

log = structlog.get_logger(__name__)

_TIMEOUTS: Final = DrainTimeouts()
_HINT: Final = (
    "Try again later. The switchover, restart and cutover commands can also wait longer (--wait-timeout, "
    "--drain-timeout), or end the work (--terminate-sessions)"
)
_REQUESTS_PER_RENEWAL: Final = 10
"""Twice the number of requests before the first renewal, because their duration varies."""


class DrainError(HoldfastError):
    """Work that did not finish in time. No session was ended, and the clients are not held."""


@dataclass(frozen=True, slots=True)
class DrainedServer:
    """A server that is about to lose its clients, and the DCS of its proxies."""

    node: str
    dcs: Dcs
    keys: DcsKeys
    list_backends: Callable[[], Awaitable[list[ClientBackend]]]
    """Raises `PostgresError`."""
    list_blocked_standbys: Callable[[], Sequence[str]] = tuple
    """Names the standbys in a recovery conflict, whose transactions a change of the primary would cancel."""
    list_replaying_standbys: Callable[[], Sequence[str]] = tuple
    """Names the standbys that have much WAL to replay, for which the clients would wait after such a change."""
    may_replay: bool = False
    """True for a switchover within the region, after which the proxies can replay transactions."""

    async def describe_sessions(self) -> list[str]:
        """Return a line for each session that a stop would end now. Raises `PostgresError`."""
        # A backend that starts or exits during the survey would be taken for a direct connection.
        earlier = {backend.pid: backend for backend in await self.list_backends()}
        idle_pids = [pid for pid, backend in earlier.items() if backend.is_slow and backend.is_idle_in_transaction]
        answers = await self.survey_proxies(idle_pids) if earlier else []
        lines = describe_affected([b for b in await self.list_backends() if b.pid in earlier], answers)
        return [*(AWAITED_PREFIX + describe_conflict(node) for node in self.list_blocked_standbys()), *lines]

    async def survey_proxies(self, replay_pids: Sequence[int] = ()) -> list[HoldAcknowledgement | None]:
        """Ask each proxy for its backends; None stands for a missing answer. No database matches, so none is held."""
        request = HoldRequest(0, "a survey of sessions", "", None, 0, _TIMEOUTS.survey_ms, surveyed_node=self.node)
        if self.may_replay:
            request = replace(request, replay_pids=tuple(replay_pids))
        try:
            async with publish_hold(self.dcs, self.keys, request, 2 * _TIMEOUTS.survey_ms) as survey:
                wait = Wait.fixed(_TIMEOUTS.survey_ms / 1000)
                while True:
                    answers = await survey.read_answers()
                    if None not in answers or not await wait.pause():
                        return answers
                    await survey.renew(_TIMEOUTS.renewal_interval_ms)
        except DcsUnavailableError:
            return [None]


class Drain:
    """One drain: `wait_for_long_work`, and then `hold` or, on a standby, `wait_until_idle`.

    The methods raise `DrainError`, `HoldError` and `PostgresError`, unless the options accept the loss of work.
    """

    def __init__(
        self,
        server: DrainedServer,
        options: DrainOptions,
        default_timeout_s: float,
        check: Callable[[bool], None] = lambda is_waiting: None,
    ) -> None:
        """Start the time for which `wait_for_long_work` may wait.

        ``default_timeout_s`` limits the hold unless ``options`` do; work that is older than that limit is *long*.
        ``check`` is called at each sample, with True once there has been slow work, and raises to end the drain.
        """
        self._server = server
        self._accepts_loss = options.terminate_sessions
        self._timeout_ms = round(1000 * (options.timeout_s or default_timeout_s))
        self._check = check
        self._has_waited = False
        self._delayed_standbys: set[str] = set()
        self._replayable: set[tuple[int, str | None]] = set()
        """The PIDs and start times of the long transactions that a proxy has found it can replay."""
        self._tracker = WorkTracker(self._timeout_ms)
        self._wait = Wait.fixed(options.wait_timeout_s, poll_s=_TIMEOUTS.wait_poll_s)
        self.lost_work: list[ClientBackend] = []
        """The work that remained at the end, and whose loss the options accept."""
        self.notices: list[str] = []
        """A line for each piece of work that was running at the end. The caller must show them to the operator."""
        self.held_ms = 0

    async def wait_for_long_work(self) -> None:
        """Wait without holding any client. A second call has only the rest of the time."""
        while True:
            work = await self._list_work()
            if any(backend.is_in_batch and backend.is_slow for backend in work):
                await self._server.survey_proxies()  # they end the batches that have only prepared statements
                work = await self._list_work()
            work = await self._omit_replayable(work)
            blocked = self._server.list_blocked_standbys()
            # The WAL that a report has held back is awaited too. Any other backlog may only grow.
            self._delayed_standbys.intersection_update(self._server.list_replaying_standbys())
            self._delayed_standbys.update(blocked)
            must_wait = self._delayed_standbys or any(map(self._tracker.delays_hold, work))
            if not must_wait or not await self._wait.pause():
                break
        remaining = [*map(describe_conflict, blocked), *(b.describe() for b in work if self._tracker.is_long(b))]
        self._require_consent(remaining, f"within {self._wait.timeout_s:g} s")

    async def _omit_replayable(self, work: list[ClientBackend]) -> list[ClientBackend]:
        """Return the work that must be awaited. A replay can fail, so a transaction first has the time to end."""
        awaited = [backend for backend in work if (backend.pid, backend.work_start) not in self._replayable]
        idle_pids = [b.pid for b in awaited if b.is_idle_in_transaction and self._tracker.is_long(b)]
        if not (idle_pids and self._server.may_replay):
            return awaited
        pids = collect_replayable(await self._server.survey_proxies(idle_pids))
        self._replayable.update((backend.pid, backend.work_start) for backend in awaited if backend.pid in pids)
        return [backend for backend in awaited if backend.pid not in pids]

    @contextlib.asynccontextmanager
    async def hold(self, reason: str, block_ms: int, epoch: int | None = None) -> AsyncIterator[None]:
        """Hold new transactions, enter the block once the open ones have ended, and release the clients after it.

        ``block_ms`` is the time that the block needs. `HoldRequest` describes the other arguments. Also raises
        `DcsUnavailableError`.
        """
        lease_ms = block_ms + _TIMEOUTS.renewal_interval_ms + await self._measure_allowance_ms()
        duration_ms = self._timeout_ms + lease_ms
        report_after_ms = self._timeout_ms * 3 // 4
        request = HoldRequest(
            0, reason, None, None, duration_ms, duration_ms, epoch=epoch, report_after_ms=report_after_ms
        )
        if self._server.may_replay:
            request = replace(request, replay_pids=tuple(pid for pid, _ in self._replayable))
        async with publish_hold(self._server.dcs, self._server.keys, request, lease_ms) as hold:
            await self.wait_until_idle(hold)
            if not (hold.is_valid or self._accepts_loss):
                raise HoldError(f"could not hold the clients for {reason}: the hold has expired. Try again")
            yield

    async def _measure_allowance_ms(self) -> int:
        """Return the time for the requests between two renewals, each of which takes seconds on a saturated host."""
        clock = asyncio.get_running_loop().time
        started_s = clock()
        await self._server.dcs.list(self._server.keys.holds)
        return min(round(1000 * (clock() - started_s) * _REQUESTS_PER_RENEWAL), _TIMEOUTS.max_allowance_ms)

    async def wait_until_idle(self, hold: PublishedHold | None = None) -> None:
        """Wait for the open transactions of a server to which the proxies send no new ones."""
        clock = asyncio.get_running_loop().time
        started_s = clock()
        wait = Wait.fixed(self._timeout_ms / 1000, poll_s=_TIMEOUTS.hold_poll_s)
        sample_at_ms = _TIMEOUTS.sample_interval_ms
        while True:
            is_last = wait.has_expired()
            answers = [] if hold is None else await hold.read_answers()
            is_confirmed = all(answer is not None and not answer.blockers for answer in answers)
            self.held_ms = math.floor(1000 * (clock() - started_s))
            if is_confirmed or is_last or self.held_ms >= sample_at_ms:
                sample_at_ms = self.held_ms + _TIMEOUTS.sample_interval_ms
                # A proxy that has not confirmed may have received the request late.
                held_ms = self.held_ms - (0 if is_confirmed else _TIMEOUTS.sample_interval_ms)
                running = await self._list_work()
                replayable_pids = collect_replayable(answers)
                replayed = [b for b in running if b.pid in replayable_pids]
                running = [b for b in running if b.pid not in replayable_pids]
                work = [b for b in running if self._tracker.delays_stop(b, held_ms)]
                is_given_up = self._accepts_loss and all(map(self._tracker.is_long, work))
                if is_last or (is_given_up if work else is_confirmed):
                    break
            if hold is not None:
                await hold.renew(_TIMEOUTS.renewal_interval_ms)
            await wait.pause()
        self.lost_work = work
        lines = [backend.describe() for backend in work]
        self._require_consent(lines, f"within the drain timeout of {wait.timeout_s:g} s")
        blockers = [blocker for answer in answers if answer is not None for blocker in answer.blockers]
        unfinished = [f"{blocker}: a proxy has yet to complete its request" for blocker in blockers]
        self._require_consent(unfinished, f"within the drain timeout of {wait.timeout_s:g} s")
        if not (is_confirmed or self._accepts_loss):
            raise HoldError(
                f"a proxy did not confirm within {wait.timeout_s:g} s that its transactions have ended. "
                "Check the proxies with `holdfast status`, and try again"
            )
        at_risk = [b.describe("it began a transaction that could not be held") for b in running if b not in work]
        at_risk += map(describe_conflict, self._server.list_blocked_standbys())
        self.notices = [*(f"terminating {line}" for line in lines), *(f"may interrupt {line}" for line in at_risk)]
        for notice in self.notices:
            log.warning("drain.work_given_up", session=notice)
        self.notices += map(ClientBackend.describe_replay, replayed)

    async def _list_work(self) -> list[ClientBackend]:
        try:
            work = self._tracker.observe(await self._server.list_backends())
        except PostgresError as error:
            if not self._accepts_loss:
                raise PostgresError(f"could not list the sessions on {self._server.node}: {error}") from error
            log.warning("drain.sessions_unknown", reason=str(error))
            work = []
        self._has_waited |= any(backend.is_slow for backend in work) or bool(self._server.list_blocked_standbys())
        self._check(self._has_waited)
        return work

    def _require_consent(self, remaining: Sequence[str], limit: str) -> None:
        if remaining and not self._accepts_loss:
            lines = "".join(f"- {line}\n" for line in remaining)
            raise DrainError(f"work did not finish {limit}, and was not interrupted:\n{lines}{_HINT}")
