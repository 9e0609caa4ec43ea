"""The table of a session's phases, and the moves that need a rare order of events."""

import asyncio

import pytest

from holdfast.core.pgwire import messages as m
from holdfast.proxy.protocol.inspection import InspectionSteps
from holdfast.proxy.session.decisions import Wait
from holdfast.proxy.session.phase import MOVES, IllegalMoveError, Phase
from holdfast.proxy.session.session import Session
from holdfast.proxy.session.state_check import StateCheck
from tests.support.proxy.replay_harness import ReplayHarness
from tests.unit.proxy.test_commit_tracking import parsed
from tests.unit.proxy.test_session_transitions import QUERY, count_sent, open_harness, start_probation, yield_to_loop
from tests.unit.proxy.test_transaction_replay import INSERT


def find_paths(start: Phase) -> dict[Phase, list[Phase]]:
    """Return the moves that lead to each phase that is reachable from ``start``."""
    paths: dict[Phase, list[Phase]] = {start: []}
    pending = [start]
    while pending:
        source = pending.pop()
        for target in MOVES[source].keys() - paths.keys():
            paths[target] = [*paths[source], target]
            pending.append(target)
    return paths


@pytest.mark.parametrize("source", Phase, ids=lambda phase: phase.name)
async def test_move_succeeds_only_if_the_table_lists_it(source: Phase) -> None:
    async with open_harness("session") as harness:
        for target in Phase:
            role = harness.session.links.pool_key.role
            session = Session(harness.client, harness.endpoint, harness.session.login, 1, b"key!", role)
            for step in find_paths(session.phase)[source]:
                session._move_to(step, "old")
            expected = source, session._phase_data
            if target in MOVES[source]:
                session._move_to(target, "new")
                expected = target, "new"
            else:
                with pytest.raises(IllegalMoveError, match=f"{source.name} to {target.name}$"):
                    session._move_to(target, "new")
            assert (session.phase, session._phase_data) == expected


def test_session_can_close_in_every_phase() -> None:
    assert [phase for phase in Phase if Phase.CLOSED not in MOVES[phase]] == [Phase.CLOSED]


def test_ending_session_never_continues() -> None:
    assert find_paths(Phase.ENDING).keys() == {Phase.ENDING, Phase.CLOSED}


async def test_move_beside_a_fast_batch_raises() -> None:
    async with open_harness("session") as harness:
        harness.send(QUERY, 0)
        with pytest.raises(IllegalMoveError, match="TRACKING to CLOSED"):
            harness.session._move_to(Phase.CLOSED)


@pytest.mark.parametrize(
    "steps",
    [
        [("answer", Phase.WAITING, False), ("admit", Phase.TRACKING, False)],
        [("admit", Phase.TRACKING, True), ("answer", Phase.TRACKING, False)],
        [("disconnect", Phase.CLOSED, False), ("admit", Phase.CLOSED, False)],
    ],
    ids=lambda steps: steps[0][0],
)
async def test_pipelined_statement_is_sent_only_after_its_wait_and_a_state_check(
    steps: list[tuple[str, Phase, bool]], monkeypatch: pytest.MonkeyPatch
) -> None:
    def check() -> InspectionSteps:
        yield m.SYNC_MESSAGE, lambda row: None

    async with open_harness("session") as harness:
        session = harness.session
        other = start_probation(harness)
        session._state_check = StateCheck(session.exchange, session.links, session.delivery)
        monkeypatch.setattr(StateCheck, "_check_state", lambda *arguments: check())
        events = {
            "answer": lambda: harness.answer(100),
            "admit": lambda: harness.endpoint.quarantine.release(other),
            "disconnect": harness.disconnect_client,
        }
        harness.send(m.query(INSERT) + QUERY, 0)
        task = session._wait_task
        assert task is not None
        for event, phase, is_checking in [("answer", Phase.WAITING, True), *steps]:
            harness.observe()
            events[event]()
            await yield_to_loop()
            assert (session.phase, session.inspection is not None) == (phase, is_checking)
            assert count_sent(harness, QUERY) == (phase is Phase.TRACKING and not is_checking)
        assert task.cancelled() is session.is_closed


@pytest.mark.parametrize("is_client_lost", [False, True])
@pytest.mark.parametrize("last", [INSERT, "commit"])
async def test_recovery_exists_only_while_it_runs(last: str, is_client_lost: bool) -> None:
    async with ReplayHarness() as harness:
        await harness.run("begin", INSERT)
        harness.start(last)
        await harness.crash()
        recovery = harness.session._recovery
        assert recovery is not None
        if is_client_lost:
            harness.disconnect_client()
        await harness.promote()
        assert harness.session._recovery is None


async def test_late_response_to_a_sync_during_copy_does_not_disturb_a_rejected_batch() -> None:
    ready = m.ready_for_query(m.IDLE)
    async with open_harness("session") as harness:
        session = harness.session
        session._state_check = StateCheck(session.exchange, session.links, session.delivery)
        session.link.catalog.due_s = 0.0
        server = harness.backends[0].connection
        harness.send(m.query("copy t from stdin") + m.SYNC_MESSAGE, 0)
        server.data_received(m.message(m.COPY_IN, b"\0\0\0") + m.error("P0001", "trigger failed").encode() + ready)
        harness.close_admission()
        harness.send(parsed(b"", b"select 1"), 0)
        harness.cancel()
        await yield_to_loop()
        assert session.phase is Phase.DISCARDING
        harness.sink.written.clear()
        server.data_received(ready)
        harness.send(m.SYNC_MESSAGE, 0)
        assert harness.sink.written == ready * 2
        assert session.verify_if_idle(), "the state check is only postponed"


@pytest.mark.parametrize("pooling", ["session", "transaction"])
async def test_illegal_move_disconnects_the_client_and_leaks_nothing(pooling: str) -> None:
    async with open_harness(pooling) as harness:
        session = harness.session
        harness.send(m.query(INSERT), 0)
        tasks = asyncio.all_tasks()
        with pytest.raises(IllegalMoveError, match="TRACKING to WAITING"):
            session._start_wait(Wait(asyncio.get_running_loop().create_future))
        await yield_to_loop()
        assert (harness.sink.is_closing(), asyncio.all_tasks()) == (True, tasks)
        harness.disconnect_client()
        harness.observe()
        harness.answer(100)
        for backend in harness.backends:
            backend.connection.connection_lost(None)
        assert harness.endpoint.admission.limiter.in_flight == 0
        assert session.pool is None or session.pool.open_count == 0
