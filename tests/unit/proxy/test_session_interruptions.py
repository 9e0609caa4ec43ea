"""The responses when the proxy ends its session, rejects a batch, or is interrupted in its own queries."""

import pytest

from holdfast.core.pgwire import messages as m
from holdfast.proxy.session.session import _CANCEL_ERROR
from holdfast.proxy.session.throttling import ThrottleCancellation
from tests.support.proxy.replay_harness import ReplayHarness
from tests.unit.proxy.test_commit_tracking import executed
from tests.unit.proxy.test_transaction_replay import INSERT, both_pool_modes, extended, sqlstates

SHUTDOWN = m.fatal("57P01", "the proxy is shutting down")


@pytest.mark.parametrize(
    ("requests", "is_server_lost", "sqlstate"),
    [
        ([INSERT], False, "08007"),
        ([extended(INSERT)], False, "08007"),
        (["begin", INSERT], False, "57P01"),
        (["begin", INSERT], True, "57P01"),
        (["begin", INSERT, "commit"], False, "08007"),
        (["begin", INSERT, "commit"], True, "08007"),
        (["select 1 from writing_view"], True, "08007"),
    ],
)
async def test_shutdown_states_the_outcome(requests: list[bytes | str], is_server_lost: bool, sqlstate: str) -> None:
    async with ReplayHarness() as harness:
        await harness.run(*requests[:-1])
        harness.start(requests[-1])
        if is_server_lost:
            await harness.crash()
        harness.session.terminate(SHUTDOWN)
        assert sqlstates(bytes(harness.sink.written)) == [sqlstate]


async def test_error_does_not_become_the_rest_of_a_row() -> None:
    async with ReplayHarness() as harness:
        harness.start("select big", percent=99)
        received_bytes = len(harness.sink.written)
        harness.session.terminate(SHUTDOWN)
        assert len(harness.sink.written) == received_bytes
        assert harness.sink.is_closing()


@both_pool_modes
@pytest.mark.parametrize("setup", ["select 1", "listen jobs"])
async def test_bind_after_a_rejected_parse_does_not_run_the_previous_statement(pooling: str, setup: str) -> None:
    async with ReplayHarness(pooling) as harness:
        await harness.run(setup, extended("delete from t"))
        harness.close_admission()
        await harness.run(extended(INSERT))
        harness.cancel()
        await harness.settle()
        harness.open_admission()
        assert sqlstates(bytes(harness.sink.written)) == ["57014"]
        assert not harness.session.is_closed
        assert (await harness.run(executed(b"") + m.SYNC_MESSAGE))[0] == m.ERROR
        assert b"INSERT 0 1" in await harness.run(extended(INSERT))


async def test_cancel_reaches_a_statement_that_waits_for_a_description() -> None:
    async with ReplayHarness() as harness:
        harness.start("prepare p as select 1", percent=100)
        harness.start(INSERT)
        harness.cancel()
        await harness.settle()
        assert sqlstates(bytes(harness.sink.written)) == ["57014"]
        assert b"INSERT 0 1" in await harness.run(INSERT)


async def test_cancel_that_has_failed_the_block_is_reported_although_the_server_is_lost() -> None:
    async with ReplayHarness() as harness:
        backend = harness.backends[0]
        harness.session.may_use_fast_path = False
        await harness.run("begin", INSERT)
        harness.session.rejection = _CANCEL_ERROR  # as after a cancel request during a wait
        harness.start(INSERT)
        assert b"RAISE EXCEPTION" in backend.sink.written
        backend.pending[:] = m.error("57014", "canceled").encode() + m.ready_for_query(m.IN_FAILED_TRANSACTION)
        backend.pending += SHUTDOWN.encode()
        await harness.settle()
        assert sqlstates(bytes(harness.sink.written)) == ["57014"]


@pytest.mark.parametrize("tag", [b"BEGIN\0", b"START TRANSACTION\0"])
def test_throttle_recognizes_its_cancellation_after_the_start_of_a_block(tag: bytes) -> None:
    cancellation = ThrottleCancellation(is_deadlock=False)
    cancellation.feed(m.message(m.COMMAND_COMPLETE, tag) + m.error("57014", "canceled").encode())
    assert cancellation.is_confirmed
