"""Buffered writer that appends a process's events to the DCS in order."""

from __future__ import annotations

import asyncio
from collections import Counter, deque

import structlog
from pydantic import JsonValue

from holdfast.core.config.timeouts import Timeouts
from holdfast.core.model.errors import DcsUnavailableError
from holdfast.core.model.event import Event, HlcTimestamp
from holdfast.dcs.interface import Dcs
from holdfast.system import schedule

log = structlog.get_logger(__name__)

MAX_PENDING_EVENTS = 10_000
"""Limit while the DCS is unavailable. The oldest events are dropped, but remain in the process's log output."""

RECENT_EVENTS = 500
"""Events kept in memory; enough for several failovers."""


class EventLog:
    """Event log writer of one process."""

    def __init__(self, dcs: Dcs, source: str, timeouts: Timeouts) -> None:
        self._dcs = dcs
        self._source = source
        self._timeouts = timeouts
        self._pending: deque[Event] = deque(maxlen=MAX_PENDING_EVENTS)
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
        """Queue an event without blocking. The default ``timestamp`` is now."""
        event = Event(
            self._dcs.clock.wall_ms, self._source, kind, epoch, rule, detail, timestamp or self.take_timestamp()
        )
        log.info(kind, epoch=epoch, rule=rule, **detail)
        self._pending.append(event)
        self.recent.append(event)
        self.counts[kind] += 1
        self._wakeup.set()

    async def run(self) -> None:
        """Write queued events forever, retrying while the DCS is unavailable."""
        while True:
            await self._wakeup.wait()
            await self._wait_until_quiet()
            while self._pending:
                event = self._pending[0]
                try:
                    await self._dcs.append_event(event)
                except DcsUnavailableError:
                    await schedule.back_off(self._timeouts.min_retry_delay_ms / 1000)
                    continue
                if self._pending and self._pending[0] is event:
                    self._pending.popleft()
            self._wakeup.clear()

    async def _wait_until_quiet(self) -> None:
        """Wait for a burst to end, because bursts occur during failovers. Audit events are written at once."""
        if any("author" in event.detail for event in self._pending):
            return
        now_s = asyncio.get_running_loop().time
        deadline_s = now_s() + self._timeouts.max_event_flush_delay_ms / 1000
        self._wakeup.clear()
        try:
            while now_s() < deadline_s:
                async with asyncio.timeout(self._timeouts.event_flush_delay_ms / 1000):
                    await self._wakeup.wait()
                self._wakeup.clear()
        except TimeoutError:
            pass

    async def flush(self) -> None:
        """Write the remaining events at shutdown, unless the DCS is unavailable."""
        while self._pending:
            try:
                await self._dcs.append_event(self._pending[0])
            except DcsUnavailableError:
                return
            self._pending.popleft()
