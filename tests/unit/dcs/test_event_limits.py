"""No event, and no number of events, keeps an operator's action out of the audit trail."""

import asyncio
import time

from holdfast.core.config.timeouts import Timeouts
from holdfast.core.model.errors import HostEnvironmentError
from holdfast.core.model.event import MAX_DETAIL_BYTES, MAX_TEXT_BYTES, OMITTED, Event
from holdfast.dcs.event_log import BURST_KIB, MAX_PENDING_EVENTS, EventLog
from holdfast.dcs.interface import ALL_EVENTS
from holdfast.system.tasks import cancel_and_wait
from holdfast.system.waiting import Wait
from holdfast_lab.memory_dcs import MemoryDcs


class RefusingDcs(MemoryDcs):
    async def append_event(self, event: Event) -> None:
        if event.kind == "refused" or len(event.to_json()) > 2048:
            raise HostEnvironmentError("etcd refuses a value of this size")
        await super().append_event(event)


async def test_texts_and_total_size_of_an_event_are_bounded() -> None:
    dcs = MemoryDcs("main")
    events = EventLog(dcs, "n1", Timeouts())
    events.record("alarm", 1, reason="é" * 3_000_000, nested={"a": ["\ud800"]}, names=["x" * 100] * 10_000, code=7)
    assert await events.flush()
    (event,) = await dcs.read_events()
    assert len(str(event.detail["reason"]).encode()) <= MAX_TEXT_BYTES
    assert (event.detail["nested"], event.detail["names"], event.detail["code"]) == ({"a": ["?"]}, OMITTED, 7)
    assert len(event.to_json()) < MAX_DETAIL_BYTES


async def test_refused_event_is_shortened_or_skipped() -> None:
    dcs = RefusingDcs("main")
    events = EventLog(dcs, "n1", Timeouts())
    events.record("refused", 1)
    events.record("policy.changed", 1, author="ann", changes="x" * 3000)
    assert await events.flush()
    assert [event.detail for event in await dcs.read_events()] == [{"author": "ann", "changes": OMITTED}]


async def test_flood_limits_only_its_own_kind_and_epoch() -> None:
    dcs = MemoryDcs("main")
    events = EventLog(dcs, "n1", Timeouts())
    for _ in range(2 * BURST_KIB):
        events.record("session.ended", 1)
    events.record("session.ended", 1, author="ann")
    events.record("session.ended", 2)
    events.record("alarm", 1)
    assert await events.flush()
    stored = await dcs.read_events(ALL_EVENTS)
    assert len(stored) < BURST_KIB + 20
    assert [event.detail for event in stored if event.kind == "events.limited"] == [{"limited_kind": "session.ended"}]
    assert [(event.is_audited, event.epoch) for event in stored[-3:]] == [(True, 1), (False, 2), (False, 1)]
    assert events.counts["session.ended"] == 2 * BURST_KIB + 2


async def test_full_queue_keeps_the_audit_trail() -> None:
    dcs = MemoryDcs("main")
    events = EventLog(dcs, "n1", Timeouts())
    events.record("policy.changed", 1, author="ann")
    for epoch in range(MAX_PENDING_EVENTS + 1):
        events.record("alarm", epoch)
    assert await events.flush()
    stored = await dcs.read_events(ALL_EVENTS)
    assert (len(stored), stored[0].kind) == (MAX_PENDING_EVENTS, "policy.changed")


async def test_busy_process_writes_its_events_at_the_latest_time() -> None:
    dcs = MemoryDcs("main")
    event_log = EventLog(dcs, "proxy p", Timeouts(), is_busy=lambda: True)
    writing = asyncio.create_task(event_log.run())
    recorded_s = time.monotonic()
    event_log.record("ramp.skipped", 1)

    async def is_written() -> bool:
        return bool(await dcs.read_events())

    await Wait(10).until(is_written)
    assert await is_written()
    assert time.monotonic() - recorded_s >= Timeouts.max_event_flush_delay_ms / 1000
    await cancel_and_wait(writing)
