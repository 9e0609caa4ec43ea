"""Races in read routing, reproduced with fake servers that allow any order of events."""

import asyncio

import pytest

from holdfast.core.config.policy import ReadRoute
from holdfast.core.model.quarantine import QuarantineState
from holdfast.core.pgwire import messages as m
from holdfast.proxy.protocol.shared_statements import PREPARED_MAX
from holdfast.proxy.protocol.stateful_objects import Definition
from tests.support.proxy.standby_reads import RoutedHarness, harness

__all__ = ["harness"]

READ = m.query("select 1")
RUN = m.message(m.BIND, b"\0s1\0" + bytes(6)) + m.message(m.EXECUTE, bytes(5)) + m.SYNC_MESSAGE
RUN_UNNAMED = m.message(m.BIND, bytes(8)) + m.message(m.EXECUTE, bytes(5)) + m.SYNC_MESSAGE
PARSE_UNNAMED = m.message(m.PARSE, b"\0select 1\0\0\0")


def parse(sql: bytes) -> bytes:
    return m.message(m.PARSE, b"s1\0" + sql + b"\0\0\0") + m.SYNC_MESSAGE


async def test_standby_connection_paused_for_a_slow_client_is_resumed(harness: RoutedHarness) -> None:
    harness.client.data_received(READ)
    harness.standby.listen()
    harness.set_client_backpressure(True)
    harness.answer(100)
    assert harness.standby.sink.calls[-1] == "resume"
    harness.new_reader()
    harness.client.data_received(READ)
    assert harness.backends[-1].sink.calls == ["pause"]  # the next answer waits for the client, too


async def test_read_on_primary_counts_as_possible_write(harness: RoutedHarness) -> None:
    """A statement that has succeeded on a standby is exempt, because it cannot have written there."""
    assert await harness.ask(READ) is harness.standby
    harness.reads._route = ReadRoute.PRIMARY
    for sql, writes in (("select 2", False), ("select 1 from hidden", True), ("select 1 from t2", True)):
        assert await harness.ask(m.query(sql)) is harness.primary
        harness.reads._route = ReadRoute.AUTO
        assert await harness.ask(READ) is (harness.primary if writes else harness.standby)
        harness.sampled()
        assert await harness.ask(READ) is harness.standby
        harness.reads._route = ReadRoute.PRIMARY


async def test_read_that_failed_on_standby_counts_as_possible_write(harness: RoutedHarness) -> None:
    assert await harness.ask(m.query("select 1/0 from hidden")) is harness.primary
    assert harness.replica.reads_served == 0
    assert await harness.ask(READ) is harness.primary
    harness.sampled()
    assert await harness.ask(READ) is harness.standby


async def test_read_whose_token_wait_failed_counts_as_possible_write(harness: RoutedHarness) -> None:
    harness.session.exchange.state.proxy_settings = {"holdfast.wait_for": "set holdfast.wait_for = '1:F/0'"}
    assert await harness.ask(m.query("select 1 from hidden")) is None
    harness.sampled()
    harness.session.exchange.state.proxy_settings = {}
    (waiting,) = [task for task in [harness.session._wait_task] if task is not None]
    harness.standby.connection.abort("gone")
    harness.sampled()
    harness.endpoint.replicas._wake()
    await waiting
    assert harness.reads._may_write


async def test_read_quarantined_during_token_wait_goes_to_primary(harness: RoutedHarness) -> None:
    harness.session.exchange.state.proxy_settings = {"holdfast.wait_for": "set holdfast.wait_for = '1:0/C8'"}
    assert await harness.ask(READ) is None
    waiting = harness.session._wait_task
    assert waiting is not None
    harness.quarantine(b"select 1", QuarantineState.PROBATION)
    harness.sampled(200)
    harness.endpoint.replicas._wake()
    await waiting
    assert not harness.standby.sink.written
    assert bytes(harness.primary.sink.written) == READ


@pytest.mark.parametrize("is_down", [False, True])
async def test_long_unanswered_read_is_retried_on_primary_unless_standby_is_down(
    harness: RoutedHarness, is_down: bool
) -> None:
    """The statement may have crashed the standby, although its own connection is still open."""
    harness.client.data_received(READ)
    harness.session.exchange.sent_s -= 60
    sampler = harness.replica.sampler
    sampler.failures, sampler.is_down = 2, is_down
    harness.endpoint.replicas.on_sample_failure(sampler)
    await asyncio.sleep(0)  # the catalog check runs in a task
    assert bytes(harness.primary.sink.written) == (b"" if is_down else READ)
    assert (b"was not committed" in harness.sink.written) is is_down


async def test_lost_parse_drops_the_previous_unnamed_statement(harness: RoutedHarness) -> None:
    await harness.ask(PARSE_UNNAMED + RUN_UNNAMED)
    harness.client.data_received(PARSE_UNNAMED + RUN_UNNAMED)
    harness.session.exchange.sent_s -= 60
    harness.standby.connection.abort("gone")
    assert not harness.primary.sink.written
    assert b"" not in harness.session.exchange.state.prepared


async def test_unanswered_read_goes_to_primary_when_standby_is_excluded(harness: RoutedHarness) -> None:
    harness.client.data_received(READ)
    replicas = harness.endpoint.replicas
    replicas._update_lag_state(harness.replica.sampler, 20_000.0)
    assert not harness.replica.active_reads
    await asyncio.sleep(0)  # the catalog check runs in a task
    assert bytes(harness.primary.sink.written) == READ


def deliver_most(harness: RoutedHarness) -> None:
    """Deliver a large response except for its last bytes."""
    harness.client.data_received(m.query("select big"))
    harness.standby.listen()
    end = harness.standby.pending[-6:]
    del harness.standby.pending[-6:]
    harness.answer(100)
    harness.standby.pending += end


async def test_partly_forwarded_response_completes_when_standby_is_excluded(harness: RoutedHarness) -> None:
    deliver_most(harness)
    harness.endpoint.replicas._update_lag_state(harness.replica.sampler, 20_000.0)
    assert harness.replica.active_reads
    harness.answer(100)
    assert not harness.replica.active_reads
    assert harness.sink.written.endswith(m.ready_for_query(m.IDLE))
    assert not harness.primary.sink.written


async def test_partly_forwarded_response_completes_when_standby_record_changes(harness: RoutedHarness) -> None:
    """The connection is not reused afterwards."""
    replicas = harness.endpoint.replicas
    replicas._has_login.set()
    replicas.routing.get_primary = lambda: None  # type: ignore[method-assign]
    deliver_most(harness)
    replicas.reroute()
    assert harness.standby.connection.is_open
    harness.answer(100)
    assert harness.sink.written.endswith(m.ready_for_query(m.IDLE))
    assert b"connection lost" not in harness.sink.written
    assert not harness.standby.connection.is_open


async def test_unanswered_read_goes_to_primary_when_standby_record_changes(harness: RoutedHarness) -> None:
    replicas = harness.endpoint.replicas
    replicas._has_login.set()
    harness.client.data_received(READ)
    replicas.routing.get_primary = lambda: None  # type: ignore[method-assign]
    replicas.reroute()
    assert not harness.standby.connection.is_open
    await asyncio.sleep(0)  # the catalog check runs in a task
    assert bytes(harness.primary.sink.written) == READ


async def test_partly_forwarded_response_is_abandoned_at_shutdown(harness: RoutedHarness) -> None:
    deliver_most(harness)
    harness.endpoint.replicas.close()
    assert not harness.standby.connection.is_open


async def test_prepared_statement_is_classified_by_its_accepted_text(harness: RoutedHarness) -> None:
    """A later Parse under the same name, which the server rejected, does not count."""
    assert await harness.ask(parse(b"insert into t")) is harness.primary
    harness.client.data_received(parse(b"select 1"))
    harness.primary._read_offset = len(harness.primary.sink.written)
    harness.primary.pending += m.error("42P05", "already exists").encode() + m.ready_for_query(m.IDLE)
    harness.answer(100)
    harness.sampled()
    assert await harness.ask(READ) is harness.standby
    assert await harness.ask(RUN) is harness.primary
    assert await harness.ask(READ) is harness.primary


async def test_statement_from_sql_prepare_is_not_classified_by_an_earlier_parse(harness: RoutedHarness) -> None:
    assert await harness.ask(m.query("select 7")) is harness.standby
    for data in (parse(b"select 7"), m.query("deallocate s1"), m.query("prepare s1 as insert into t")):
        assert await harness.ask(data) is harness.primary
    harness.sampled()
    await harness.ask(RUN)
    assert await harness.ask(READ) is harness.primary


async def test_read_only_prepared_statement_runs_on_standby(harness: RoutedHarness) -> None:
    assert await harness.ask(parse(b"select 7")) is harness.primary
    harness.sampled()
    assert await harness.ask(RUN) is harness.standby
    harness.reads._route = ReadRoute.PRIMARY
    assert await harness.ask(RUN) is harness.primary
    harness.reads._route = ReadRoute.AUTO
    assert await harness.ask(READ) is harness.standby


async def test_settings_rejected_by_standby_are_not_retried_immediately(harness: RoutedHarness) -> None:
    harness.session.exchange.state.settings["transaction_isolation"] = "set transaction_isolation = 1/0"
    assert await harness.ask(READ) is harness.primary
    assert harness.standby.sink.written
    assert not harness.standby.connection.is_open  # its state is unknown
    harness.sampled()
    reader = harness.new_reader()
    assert await harness.ask(m.query("select 2")) is harness.primary
    assert not reader.sink.written
    harness.session.exchange.state.settings.clear()
    harness.session.exchange.state._settings_key_cache = None
    harness.sampled()
    assert await harness.ask(READ) is reader


async def test_read_does_not_wait_if_token_is_replayed(harness: RoutedHarness) -> None:
    """A read never waits for the session's own writes to be replayed."""
    harness.session.exchange.state.proxy_settings = {"holdfast.wait_for": "set holdfast.wait_for = '1:0/32'"}
    assert await harness.ask(READ) is harness.standby
    assert await harness.ask(m.query("insert into t")) is harness.primary
    assert await harness.ask(READ) is harness.primary
    assert harness.endpoint.replicas.counters.waited == 0


async def test_canceled_read_is_not_retried_when_standby_is_lost(harness: RoutedHarness) -> None:
    harness.client.data_received(PARSE_UNNAMED + RUN_UNNAMED)
    assert harness.session.cancel() is harness.standby.connection
    harness.standby.connection.abort("gone")
    assert b"C57P01" in harness.sink.written
    assert harness.sink.written.endswith(m.ready_for_query(m.IDLE))
    assert not harness.primary.sink.written
    assert b"" not in harness.session.exchange.state.prepared


async def test_connection_with_unconfirmed_cancel_is_not_reused(harness: RoutedHarness) -> None:
    harness.client.data_received(m.query("select 1/0"))
    harness.standby.connection.has_unconfirmed_cancel = True
    harness.standby.listen()
    harness.answer(100)
    assert not harness.standby.connection.is_open


async def test_statement_evicted_before_a_failed_read_is_forgotten(harness: RoutedHarness) -> None:
    held = harness.standby.connection.backend_state
    held.prepared.update((b"holdfast_%d" % n, b"") for n in range(PREPARED_MAX))
    assert await harness.ask(parse(b"select 1/0")) is harness.primary
    harness.sampled()
    assert await harness.ask(RUN) is harness.primary
    assert b"holdfast_0" in harness.standby.sink.written
    assert harness.standby.connection.is_open
    assert list(held.prepared)[:-1] == [b"holdfast_%d" % n for n in range(1, PREPARED_MAX)]


async def test_unnamed_statement_is_restored_on_primary_only_if_it_is_needed(harness: RoutedHarness) -> None:
    write = m.query("insert into t")
    assert await harness.ask(PARSE_UNNAMED + RUN_UNNAMED) is harness.standby
    assert await harness.ask(write) is harness.primary
    assert bytes(harness.primary.sink.written) == write
    harness.sampled()
    assert await harness.ask(PARSE_UNNAMED + RUN_UNNAMED) is harness.standby
    harness.reads._route = ReadRoute.PRIMARY
    before = len(harness.sink.written)
    assert await harness.ask(RUN_UNNAMED) is harness.primary
    assert bytes(harness.primary.sink.written) == write + PARSE_UNNAMED + m.SYNC_MESSAGE + RUN_UNNAMED
    assert harness.sink.written[before:].startswith(m.message(m.BIND_COMPLETE))


async def test_parked_connection_is_held_like_an_attached_one(harness: RoutedHarness) -> None:
    assert await harness.ask(READ) is harness.standby
    harness.set_lease_valid(False)
    assert await harness.ask(m.query("insert into t")) is None
    assert harness.primary.connection.is_open


async def test_write_pipelined_behind_a_read_waits_for_it(harness: RoutedHarness) -> None:
    write = m.query("insert into t")
    harness.client.data_received(READ)
    harness.client.data_received(write)
    assert not harness.primary.sink.written
    await harness.settle()
    assert (bytes(harness.standby.sink.written), bytes(harness.primary.sink.written)) == (READ, write)
    assert await harness.ask(READ) is harness.primary


@pytest.mark.parametrize("percent", [1, 30, 100])
async def test_rows_before_an_error_on_a_standby_are_not_delivered(harness: RoutedHarness, percent: int) -> None:
    harness.client.data_received(READ)
    harness.standby.pending += m.message(m.DATA_ROW, b"stale") + m.error("40001", "conflict").encode()
    harness.standby.pending += m.ready_for_query(m.IDLE)
    while harness.standby.pending:
        harness.answer(percent)
    await asyncio.sleep(0)  # the catalog check runs in a task
    assert (bytes(harness.sink.written), bytes(harness.primary.sink.written)) == (b"", READ)
    assert harness.replica.pools.list_idle() == [harness.standby.connection]


async def test_read_that_changes_a_parameter_on_a_standby_runs_on_primary(harness: RoutedHarness) -> None:
    harness.standby.pending += m.parameter_status("x", "changed")
    assert await harness.ask(READ) is harness.primary
    assert b"changed" not in harness.sink.written
    assert harness.session.reported_parameters["x"] == "y"
    assert not harness.standby.connection.is_open


@pytest.mark.parametrize("is_lost", [False, True])
async def test_unverified_state_of_a_parked_connection_is_not_dropped(harness: RoutedHarness, is_lost: bool) -> None:
    assert await harness.ask(READ) is harness.standby
    harness.primary.connection.mark_state_unverified()
    if is_lost:
        harness.primary.connection.abort("terminated")
    assert await harness.ask(READ) is (None if is_lost else harness.primary)
    assert (b"57P01" in harness.sink.written) == is_lost


async def test_standby_connection_with_unverified_state_is_not_shared(harness: RoutedHarness) -> None:
    assert await harness.ask(m.query("select 1 from changed")) is harness.standby
    catalog = harness.endpoint.databases.get_catalog("app", "standby n2")
    catalog._builder.add(b"changed", [Definition(b"changed", b"changed", b"", b"set work_mem = 100")])
    list(catalog._install())
    assert harness.standby.sink.is_closing()
