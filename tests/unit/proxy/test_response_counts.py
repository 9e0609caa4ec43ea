"""Under any sequence of faults, each batch gets exactly one response and no admission permit leaks."""

import asyncio
import random
from collections.abc import AsyncIterator

import pytest

from holdfast.core.model.quarantine import QuarantineState
from holdfast.core.pgwire import messages as m
from tests.support.proxy.fake_backend import SYNC_REP_WARNING
from tests.support.proxy.session_harness import SessionHarness

READ = m.query(b"select 1")
FATAL = m.fatal("57P01", "bye").encode()
EVENTS = (
    *(
        "lose",
        "attach",
        "answer",
        "answer",
        "answer",
        "exhaust_pool",
        "fall_back",
        "time_out_wait",
        "close_unused_server",
        "refuse",
        "refuse not",
    ),
    *(
        "set_lease_valid",
        "set_lease_valid not",
        "close_admission",
        "open_admission",
        "set_client_backpressure",
        "set_client_backpressure not",
        "set_server_buffer_full",
        "set_server_buffer_full not",
        "fatal",
        "sync_rep_warning",
    ),
)


def by_name(name: bytes) -> bytes:
    bound = m.message(m.BIND, b"\0" + name + b"\0" + bytes(6))
    return bound + m.message(m.EXECUTE, b"\0" + bytes(4)) + m.SYNC_MESSAGE


BATCHES = (by_name(b"s"), m.message(m.PARSE, b"\0select 1\0\0\0") + by_name(b""), READ)


def kinds(data: bytes) -> str:
    """Return the type bytes of the messages in ``data``."""
    types, at = "", 0
    while at < len(data):
        types += chr(data[at])
        at += 1 + int.from_bytes(data[at + 1 : at + 5], "big")
    return types


def refuse(harness: SessionHarness, *, is_on: bool) -> None:
    """Close admission and its queues, or reopen them."""
    limiter = harness.endpoint.admission.limiter
    for line in limiter.queues.values():
        line.settings = line.settings.model_copy(update={"max_queue_length": 0 if is_on else 1000})
    (harness.close_admission if is_on else harness.open_admission)()


def apply_event(harness: SessionHarness, event: str, rng: random.Random) -> None:
    name, _, no = event.partition(" ")
    if name == "answer":
        harness.answer(rng.choice((10, 30, 50, 80, 100)))
    elif name in ("fatal", "sync_rep_warning"):
        harness.queue_server_output(FATAL if name == "fatal" else SYNC_REP_WARNING)
        harness.answer(100)
    elif name == "refuse":
        refuse(harness, is_on=not no)
    elif name in ("set_lease_valid", "set_client_backpressure", "set_server_buffer_full"):
        getattr(harness, name)((name == "set_lease_valid") == bool(no))
    else:
        getattr(harness, name)()


def run_session(harness: SessionHarness, rng: random.Random) -> tuple[int, list[str]]:
    """Run a session with random faults; return the number of responses due and the list of events."""
    happened: list[str] = []

    def inject_faults(most: int) -> None:
        for event in rng.choices(EVENTS, k=rng.randrange(most)):
            happened.append(event)
            apply_event(harness, event, rng)
            harness.observe()

    harness.send(m.message(m.PARSE, b"s\0select 1\0\0\0") + m.SYNC_MESSAGE, 0)
    harness.answer(100)
    asked = 1
    for _ in range(rng.randrange(1, 6)):
        count = rng.choice((1, 1, 2, 5))
        data = b"".join(rng.choice(BATCHES) for _ in range(count))
        asked += count
        cut = rng.randrange(1, len(data)) if rng.random() < 0.4 else 0
        happened.append(f"send {count}, cut at {cut}")
        if cut:
            harness.send(data[:cut], 0)
            inject_faults(3)
        harness.send(data[cut:], 0)
        inject_faults(5)
    return asked, happened


async def play(seed: int) -> None:
    rng = random.Random(seed)
    harness = SessionHarness(rng.choice(("session", "transaction")), fast=rng.random() < 0.7)
    try:
        asked, happened = run_session(harness, rng)
        for event in ("set_lease_valid not", "refuse not", "set_client_backpressure not", "set_server_buffer_full not"):
            apply_event(harness, event, rng)
        for _ in range(2 * asked):
            harness.attach()
            harness.answer(100)
            harness.observe()
        told = kinds(bytes(harness.sink.written))
        if not harness.sink.is_closing():
            assert told.count("Z") == asked, (seed, happened, told)
            assert harness.endpoint.admission.limiter.in_flight == 0, (seed, happened)
    finally:
        harness.close()


def test_each_batch_is_answered_once() -> None:
    for seed in range(1500):
        asyncio.run(play(seed))


@pytest.fixture(params=["session", "transaction"])
async def harness(request: pytest.FixtureRequest) -> AsyncIterator[SessionHarness]:
    harness = SessionHarness(request.param, fast=True)
    yield harness
    harness.close()


def answered(harness: SessionHarness) -> bytes:
    """Deliver all pending responses, and return what the client receives."""
    before = len(harness.sink.written)
    harness.observe()
    harness.answer(100)
    harness.observe()
    return bytes(harness.sink.written)[before:]


async def test_rejected_read_is_not_retried_when_a_later_transaction_is_lost(harness: SessionHarness) -> None:
    refuse(harness, is_on=True)
    harness.send(READ, 0)
    assert b"C53300" in answered(harness) + bytes(harness.sink.written)
    refuse(harness, is_on=False)
    for text in ("begin", "insert into t values (1)"):
        harness.send(m.query(text), 0)
        answered(harness)
    harness.lose()
    assert not answered(harness)
    harness.send(m.query("insert into t values (2)"), 0)
    assert b"C57P01" in bytes(harness.sink.written)
    assert harness.endpoint.counters.reads_retried == 0


async def test_rejected_retry_reports_unknown_outcome(harness: SessionHarness) -> None:
    harness.send(READ, 0)
    harness.observe()
    harness.lose()
    harness.time_out_wait()
    harness.observe()
    assert b"C08007" in bytes(harness.sink.written)
    harness.attach()
    harness.send(m.query("begin") + READ, 0)
    harness.attach()
    answered(harness)
    assert not any(b"transaction_read_only" in backend.sink.written for backend in harness.backends)


async def test_read_only_violation_after_first_row_reports_unknown_outcome(harness: SessionHarness) -> None:
    harness.send(READ, 0)
    harness.observe()
    harness.lose()
    harness.attach()
    harness.observe()
    backend = next(b for b in harness.backends if b.connection is harness.session.server)
    answer = bytes(backend.pending)
    backend.pending[:] = answer[: answer.index(b"D\0\0\0")] + m.message(m.DATA_ROW, b"\0\1\0\0\0\1x")
    backend.pending += m.error("25006", "cannot execute UPDATE in a read-only transaction").encode()
    backend.pending += m.ready_for_query(m.IDLE)
    told = answered(harness)
    assert b"C08007" in told
    assert b"25006" not in told


async def test_quarantine_rejection_releases_admission_permit(harness: SessionHarness) -> None:
    harness.close_admission()
    harness.send(READ, 0)
    harness.observe()
    harness.quarantine(b"select 1", QuarantineState.REFUSED)
    harness.open_admission()
    harness.observe()
    assert b"C53400" in bytes(harness.sink.written)
    assert harness.endpoint.admission.limiter.in_flight == 0
