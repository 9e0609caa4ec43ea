"""Under any sequence of faults, each batch gets exactly one response and no admission permit leaks."""

from __future__ import annotations

import asyncio
import random
from collections.abc import AsyncIterator

import pytest

from holdfast.model.quarantine import QuarantineState
from holdfast.pgwire import messages as m
from tests.support.proxy.fake_backend import HOLE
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
        "give_up",
        "let_go",
        "refuse",
        "refuse not",
    ),
    *("doubt", "doubt not", "shut", "open", "busy", "busy not", "full", "full not", "fatal", "hole"),
)


def by_name(name: bytes) -> bytes:
    bound = m.message(m.BIND, b"\0" + name + b"\0" + bytes(6))
    return bound + m.message(m.EXECUTE, b"\0" + bytes(4)) + m.SYNC_MESSAGE


BATCHES = (by_name(b"s"), m.message(m.PARSE, b"\0select 1\0\0\0") + by_name(b""), READ)


def kinds(data: bytes) -> str:
    """Return the type bytes of the messages in ``data``."""
    found, at = "", 0
    while at < len(data):
        found += chr(data[at])
        at += 1 + int.from_bytes(data[at + 1 : at + 5], "big")
    return found


def refuse(world: SessionHarness, *, is_on: bool) -> None:
    """Close admission and its queues, or reopen them."""
    limiter = world.endpoint.admission.limiter
    for line in limiter.queues.values():
        line.settings = line.settings.model_copy(update={"max_queue_length": 0 if is_on else 1000})
    (world.shut if is_on else world.open)()


def happen(world: SessionHarness, event: str, rng: random.Random) -> None:
    name, _, no = event.partition(" ")
    if name == "answer":
        world.answer(rng.choice((10, 30, 50, 80, 100)))
    elif name in ("fatal", "hole"):
        world.say(FATAL if name == "fatal" else HOLE)
        world.answer(100)
    elif name == "refuse":
        refuse(world, is_on=not no)
    elif name in ("doubt", "busy", "full"):
        getattr(world, name)((name == "doubt") == bool(no))
    else:
        getattr(world, name)()


def live(world: SessionHarness, rng: random.Random) -> tuple[int, list[str]]:
    """Run a session with random faults; return the number of responses due and the list of events."""
    happened: list[str] = []

    def trouble(most: int) -> None:
        for event in rng.choices(EVENTS, k=rng.randrange(most)):
            happened.append(event)
            happen(world, event, rng)
            world.observe()

    world.send(m.message(m.PARSE, b"s\0select 1\0\0\0") + m.SYNC_MESSAGE, 0)
    world.answer(100)
    asked = 1
    for _ in range(rng.randrange(1, 6)):
        count = rng.choice((1, 1, 2, 5))
        data = b"".join(rng.choice(BATCHES) for _ in range(count))
        asked += count
        cut = rng.randrange(1, len(data)) if rng.random() < 0.4 else 0
        happened.append(f"send {count}, cut at {cut}")
        if cut:
            world.send(data[:cut], 0)
            trouble(3)
        world.send(data[cut:], 0)
        trouble(5)
    return asked, happened


async def play(seed: int) -> None:
    rng = random.Random(seed)
    world = SessionHarness(rng.choice(("session", "transaction")), fast=rng.random() < 0.7)
    try:
        asked, happened = live(world, rng)
        for event in ("doubt not", "refuse not", "busy not", "full not"):
            happen(world, event, rng)
        for _ in range(2 * asked):
            world.attach()
            world.answer(100)
            world.observe()
        told = kinds(bytes(world.sink.written))
        if not world.sink.is_closing():
            assert told.count("Z") == asked, (seed, happened, told)
            assert world.endpoint.admission.limiter.in_flight == 0, (seed, happened)
    finally:
        world.close()


def test_each_batch_is_answered_once() -> None:
    for seed in range(1500):
        asyncio.run(play(seed))


@pytest.fixture(params=["session", "transaction"])
async def world(request: pytest.FixtureRequest) -> AsyncIterator[SessionHarness]:
    world = SessionHarness(request.param, fast=True)
    yield world
    world.close()


def answered(world: SessionHarness) -> bytes:
    """Deliver all pending responses, and return what the client receives."""
    before = len(world.sink.written)
    world.observe()
    world.answer(100)
    world.observe()
    return bytes(world.sink.written)[before:]


async def test_rejected_read_is_not_retried_when_a_later_transaction_is_lost(world: SessionHarness) -> None:
    refuse(world, is_on=True)
    world.send(READ, 0)
    assert b"C53300" in answered(world) + bytes(world.sink.written)
    refuse(world, is_on=False)
    for text in ("begin", "insert into t values (1)"):
        world.send(m.query(text), 0)
        answered(world)
    world.lose()
    assert not answered(world)
    world.send(m.query("insert into t values (2)"), 0)
    assert b"C57P01" in bytes(world.sink.written)
    assert world.endpoint.counters.reads_retried == 0


async def test_rejected_retry_reports_unknown_outcome(world: SessionHarness) -> None:
    world.send(READ, 0)
    world.observe()
    world.lose()
    world.give_up()
    world.observe()
    assert b"C08007" in bytes(world.sink.written)
    world.attach()
    world.send(m.query("begin") + READ, 0)
    world.attach()
    answered(world)
    assert not any(b"transaction_read_only" in backend.sink.written for backend in world.backends)


async def test_read_only_violation_after_first_row_reports_unknown_outcome(world: SessionHarness) -> None:
    world.send(READ, 0)
    world.observe()
    world.lose()
    world.attach()
    world.observe()
    backend = next(b for b in world.backends if b.connection is world.session.server)
    answer = bytes(backend.pending)
    backend.pending[:] = answer[: answer.index(b"D\0\0\0")] + m.message(m.DATA_ROW, b"\0\1\0\0\0\1x")
    backend.pending += m.error("25006", "cannot execute UPDATE in a read-only transaction").encode()
    backend.pending += m.ready_for_query(m.IDLE)
    told = answered(world)
    assert b"C08007" in told
    assert b"25006" not in told


async def test_quarantine_rejection_releases_admission_permit(world: SessionHarness) -> None:
    world.shut()
    world.send(READ, 0)
    world.observe()
    world.suspect(b"select 1", QuarantineState.REFUSED)
    world.open()
    world.observe()
    assert b"C53400" in bytes(world.sink.written)
    assert world.endpoint.admission.limiter.in_flight == 0
