"""Buffered writer that appends a process's events to the DCS in order."""

import asyncio
from collections import Counter, deque
from collections.abc import Callable
from dataclasses import dataclass, replace

import structlog
from pydantic import JsonValue

from holdfast.core.config.timeouts import Timeouts
from holdfast.core.model.errors import DcsUnavailableError, HostEnvironmentError
from holdfast.core.model.event import Event, HlcTimestamp, limit_detail
from holdfast.dcs.interface import Dcs
from holdfast.system import schedule

log = structlog.get_logger(__name__)

MAX_PENDING_EVENTS = 10_000
"""Limit while the DCS is unavailable. The oldest events outside the audit trail are dropped."""

RECENT_EVENTS = 500
"""Events kept in memory; enough for several failovers."""

BURST_KIB = 1000
"""Volume of one kind of event that a process may store at once in an epoch. An event counts as at least 1 KiB."""
REFILL_KIB_PER_MINUTE = 1
_SHORTENED_DETAIL_BYTES = 1024


@dataclass(slots=True)
class _Allowance:
    """The volume that one kind of event may still use in one epoch."""

    updated_ms: float
    remaining_kib: float = BURST_KIB
    is_reported: bool = False

    def take(self, event: Event) -> bool:
        refill_kib = max(0, event.at_ms - self.updated_ms) / 60_000 * REFILL_KIB_PER_MINUTE
        self.updated_ms = event.at_ms
        self.remaining_kib = min(BURST_KIB, self.remaining_kib + refill_kib)
        if self.remaining_kib == BURST_KIB:
            self.is_reported = False
        if self.remaining_kib < 1:
            return False
        self.remaining_kib -= max(1, len(event.to_json()) / 1024)
        return True


class EventLog:
    """The writer of one process's events. `record` only queues them, and the task `run` stores them.

    Writing is deferred while events keep arriving or ``is_busy`` returns True, for at most
    ``max_event_flush_delay_ms``, so that it does not compete with a failover for the DCS.
    """

    def __init__(self, dcs: Dcs, source: str, timeouts: Timeouts, is_busy: Callable[[], bool] = bool) -> None:
        self._is_busy = is_busy
        self._dcs = dcs
        self._source = source
        self._timeouts = timeouts
        self._pending: deque[Event] = deque()
        self._allowances: dict[tuple[str, int], _Allowance] = {}
        self.recent: deque[Event] = deque(maxlen=RECENT_EVENTS)
        """Served over HTTP while the DCS is unavailable."""
        self.counts: Counter[str] = Counter()
        self._wakeup = asyncio.Event()

    def take_timestamp(self) -> HlcTimestamp:
        """Return a timestamp for `record`. Take it before other processes can observe the event."""
        return self._dcs.clock.tick()

    def record(
        self,
        kind: str,
        epoch: int,
        rule: str | None = None,
        *,
        timestamp: HlcTimestamp | None = None,
        **detail: JsonValue,
    ) -> None:
        """Queue an event without blocking. The default ``timestamp`` is now.

        The detail is bounded by `limit_detail`. An event that exceeds the allowance of its kind appears only in the
        process's log output and in `counts`. The audit trail has no such limit.
        """
        detail = limit_detail(detail)
        event = Event(
            self._dcs.clock.wall_ms, self._source, kind, epoch, rule, detail, timestamp or self.take_timestamp()
        )
        log.info(kind, epoch=epoch, rule=rule, **detail)
        self.counts[kind] += 1
        allowance = self._allowances.setdefault((kind, epoch), _Allowance(event.at_ms))
        if event.is_audited or allowance.take(event):
            self._enqueue(event)
        elif not allowance.is_reported:
            allowance.is_reported = True
            self.record("events.limited", epoch, limited_kind=kind)

    def _enqueue(self, event: Event) -> None:
        self._pending.append(event)
        if len(self._pending) > MAX_PENDING_EVENTS:
            del self._pending[next((i for i, queued in enumerate(self._pending) if not queued.is_audited), 0)]
        self.recent.append(event)
        self._wakeup.set()

    async def run(self) -> None:
        """Write queued events forever, retrying while the DCS is unavailable."""
        while True:
            await self._wakeup.wait()
            await self._wait_until_quiet()
            while not await self.flush():
                await schedule.back_off(self._timeouts.min_retry_delay_ms / 1000)
            self._wakeup.clear()

    async def _wait_until_quiet(self) -> None:
        """Wait for a burst to end, because bursts occur during failovers. Audit events are written at once."""
        if any(event.is_audited for event in self._pending):
            return
        now_s = asyncio.get_running_loop().time
        deadline_s = now_s() + self._timeouts.max_event_flush_delay_ms / 1000
        self._wakeup.clear()
        while now_s() < deadline_s:
            try:
                async with asyncio.timeout(self._timeouts.event_flush_delay_ms / 1000):
                    await self._wakeup.wait()
            except TimeoutError:
                if not self._is_busy():
                    return
            self._wakeup.clear()

    async def flush(self) -> bool:
        """Write the queued events. Return False if some remain, because the DCS is unavailable."""
        while self._pending:
            event = self._pending[0]
            try:
                await self._write(event)
            except DcsUnavailableError:
                return False
            except HostEnvironmentError as error:
                log.error("event_log.event_refused", kind=event.kind, reason=str(error))
            if self._pending and self._pending[0] is event:
                self._pending.popleft()
        return True

    async def _write(self, event: Event) -> None:
        try:
            await self._dcs.append_event(event)
        except HostEnvironmentError:  # etcd has a lower limit than its default
            await self._dcs.append_event(replace(event, detail=limit_detail(event.detail, _SHORTENED_DETAIL_BYTES)))
