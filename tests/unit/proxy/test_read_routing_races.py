"""Races in read routing, reproduced with fake servers that allow any order of events."""

from __future__ import annotations

import pytest

from holdfast.config.policy import ReadRoute
from holdfast.model.quarantine import QuarantineState
from holdfast.pgwire import messages as m
from holdfast.proxy.protocol.shared_statements import PREPARED_MAX
from tests.support.proxy.standby_reads import RoutedHarness, world

__all__ = ["world"]

READ = m.query("select 1")
RUN = m.message(m.BIND, b"\0s1\0" + bytes(6)) + m.message(m.EXECUTE, bytes(5)) + m.SYNC_MESSAGE
RUN_UNNAMED = m.message(m.BIND, bytes(8)) + m.message(m.EXECUTE, bytes(5)) + m.SYNC_MESSAGE
PARSE_UNNAMED = m.message(m.PARSE, b"\0select 1\0\0\0")


def parse(sql: bytes) -> bytes:
    return m.message(m.PARSE, b"s1\0" + sql + b"\0\0\0") + m.SYNC_MESSAGE


async def test_standby_connection_paused_for_a_slow_client_is_resumed(world: RoutedHarness) -> None:
    world.client.data_received(READ)
    world.standby.listen()
    world.busy(True)
    world.answer(100)
    assert world.standby.sink.told[-1] == "resume"
    world.new_reader()
    world.client.data_received(READ)
    assert world.backends[-1].sink.told == ["pause"]  # the next answer waits for the client, too


async def test_paused_standby_connection_is_resumed_for_a_client_that_keeps_up(world: RoutedHarness) -> None:
    assert world.ask(READ) is world.standby
    world.standby.sink.pause_reading()
    world.client.data_received(READ)
    assert world.standby.sink.told[-1] == "resume"


async def test_read_on_primary_counts_as_possible_write(world: RoutedHarness) -> None:
    """A statement that has succeeded on a standby is exempt, because it cannot have written there."""
    assert world.ask(READ) is world.standby
    world.reads._route = ReadRoute.PRIMARY
    for sql, writes in (("select 2", False), ("select 1 from hidden", True), ("select 1 from t2", True)):
        assert world.ask(m.query(sql)) is world.primary
        world.reads._route = ReadRoute.AUTO
        assert world.ask(READ) is (world.primary if writes else world.standby)
        world.sampled()
        assert world.ask(READ) is world.standby
        world.reads._route = ReadRoute.PRIMARY


async def test_read_that_failed_on_standby_counts_as_possible_write(world: RoutedHarness) -> None:
    assert world.ask(m.query("select 1/0 from hidden")) is world.primary
    assert world.replica.reads_served == 0
    assert world.ask(READ) is world.primary
    world.sampled()
    assert world.ask(READ) is world.standby


async def test_read_whose_token_wait_failed_counts_as_possible_write(world: RoutedHarness) -> None:
    world.session.state.proxy_settings["holdfast.wait_for"] = "set holdfast.wait_for = '1:F/0'"
    assert world.ask(m.query("select 1 from hidden")) is None
    world.sampled()
    del world.session.state.proxy_settings["holdfast.wait_for"]
    (waiting,) = [task for task in [world.reads._wait_task] if task is not None]
    world.standby.connection.abort("gone")
    world.sampled()
    world.endpoint.replicas._wake()
    await waiting
    assert world.reads._may_write


async def test_read_quarantined_during_token_wait_goes_to_primary(world: RoutedHarness) -> None:
    world.session.state.proxy_settings["holdfast.wait_for"] = "set holdfast.wait_for = '1:0/C8'"
    assert world.ask(READ) is None
    waiting = world.reads._wait_task
    assert waiting is not None
    world.suspect(b"select 1", QuarantineState.PROBATION)
    world.sampled(200)
    world.endpoint.replicas._wake()
    await waiting
    assert not world.standby.sink.written
    assert bytes(world.primary.sink.written) == READ


@pytest.mark.parametrize("is_down", [False, True])
async def test_long_unanswered_read_is_retried_on_primary_unless_standby_is_down(
    world: RoutedHarness, is_down: bool
) -> None:
    """The statement may have crashed the standby, although its own connection is still open."""
    world.client.data_received(READ)
    world.reads._sent_s -= 60
    sampler = world.replica.sampler
    sampler.failures, sampler.is_down = 2, is_down
    world.endpoint.replicas.on_sample_failure(sampler)
    assert bytes(world.primary.sink.written) == (b"" if is_down else READ)
    assert (b"No data was changed" in world.sink.written) is is_down


async def test_unnamed_statement_survives_loss_of_standby(world: RoutedHarness) -> None:
    world.client.data_received(PARSE_UNNAMED + RUN_UNNAMED)
    world.reads._sent_s -= 60
    world.standby.connection.abort("gone")
    assert not world.primary.sink.written
    assert world.ask(RUN_UNNAMED) is world.primary
    assert world.primary.sink.written.startswith(PARSE_UNNAMED)


async def test_unanswered_read_goes_to_primary_when_standby_is_excluded(world: RoutedHarness) -> None:
    world.client.data_received(READ)
    replicas = world.endpoint.replicas
    replicas._update_lag_state(world.replica.sampler, 20_000.0)
    assert not world.replica.active_reads
    assert bytes(world.primary.sink.written) == READ


def deliver_most(world: RoutedHarness) -> None:
    """Deliver a large response except for its last bytes."""
    world.client.data_received(m.query("select big"))
    world.standby.listen()
    end = world.standby.pending[-6:]
    del world.standby.pending[-6:]
    world.answer(100)
    world.standby.pending += end


async def test_partly_forwarded_response_completes_when_standby_is_excluded(world: RoutedHarness) -> None:
    deliver_most(world)
    world.endpoint.replicas._update_lag_state(world.replica.sampler, 20_000.0)
    assert world.replica.active_reads
    world.answer(100)
    assert not world.replica.active_reads
    assert world.sink.written.endswith(m.ready_for_query(m.IDLE))
    assert not world.primary.sink.written


async def test_partly_forwarded_response_completes_when_standby_record_changes(world: RoutedHarness) -> None:
    """The connection is not reused afterwards."""
    replicas = world.endpoint.replicas
    replicas._has_login.set()
    replicas.routing.get_primary = lambda: None  # type: ignore[method-assign]
    deliver_most(world)
    replicas.reroute()
    assert world.standby.connection.is_open
    world.answer(100)
    assert world.sink.written.endswith(m.ready_for_query(m.IDLE))
    assert b"lost connection to standby" not in world.sink.written
    assert not world.standby.connection.is_open


async def test_unanswered_read_goes_to_primary_when_standby_record_changes(world: RoutedHarness) -> None:
    replicas = world.endpoint.replicas
    replicas._has_login.set()
    world.client.data_received(READ)
    replicas.routing.get_primary = lambda: None  # type: ignore[method-assign]
    replicas.reroute()
    assert not world.standby.connection.is_open
    assert bytes(world.primary.sink.written) == READ


async def test_partly_forwarded_response_is_abandoned_at_shutdown(world: RoutedHarness) -> None:
    deliver_most(world)
    world.endpoint.replicas.close()
    assert not world.standby.connection.is_open


async def test_prepared_statement_is_classified_by_its_accepted_text(world: RoutedHarness) -> None:
    """A later Parse under the same name, which the server rejected, does not count."""
    assert world.ask(parse(b"insert into t")) is world.primary
    world.client.data_received(parse(b"select 1"))
    world.primary._heard = len(world.primary.sink.written)
    world.primary.pending += m.error("42P05", "already exists").encode() + m.ready_for_query(m.IDLE)
    world.answer(100)
    world.sampled()
    assert world.ask(READ) is world.standby
    assert world.ask(RUN) is world.primary
    assert world.ask(READ) is world.primary


async def test_statement_from_sql_prepare_is_not_classified_by_an_earlier_parse(world: RoutedHarness) -> None:
    assert world.ask(m.query("select 7")) is world.standby
    for data in (parse(b"select 7"), m.query("deallocate s1"), m.query("prepare s1 as insert into t")):
        assert world.ask(data) is world.primary
    world.sampled()
    world.ask(RUN)
    assert world.ask(READ) is world.primary


async def test_read_only_prepared_statement_runs_on_standby(world: RoutedHarness) -> None:
    assert world.ask(parse(b"select 7")) is world.primary
    world.sampled()
    assert world.ask(RUN) is world.standby
    world.reads._route = ReadRoute.PRIMARY
    assert world.ask(RUN) is world.primary
    world.reads._route = ReadRoute.AUTO
    assert world.ask(READ) is world.standby


async def test_settings_rejected_by_standby_are_not_retried_immediately(world: RoutedHarness) -> None:
    world.session.state.settings["transaction_isolation"] = "set transaction_isolation = 1/0"
    assert world.ask(READ) is world.primary
    assert world.standby.sink.written
    assert not world.standby.connection.is_open  # its state is unknown
    world.sampled()
    reader = world.new_reader()
    assert world.ask(m.query("select 2")) is world.primary
    assert not reader.sink.written
    world.session.state.settings.clear()
    world.session.state._settings_key_cache = None
    world.sampled()
    assert world.ask(READ) is reader


async def test_read_does_not_wait_if_token_is_replayed(world: RoutedHarness) -> None:
    """A read never waits for the session's own writes to be replayed."""
    world.session.state.proxy_settings["holdfast.wait_for"] = "set holdfast.wait_for = '1:0/32'"
    assert world.ask(READ) is world.standby
    assert world.ask(m.query("insert into t")) is world.primary
    assert world.ask(READ) is world.primary
    assert world.endpoint.replicas.counters.waited == 0


async def test_canceled_read_is_not_retried_when_standby_is_lost(world: RoutedHarness) -> None:
    world.client.data_received(PARSE_UNNAMED + RUN_UNNAMED)
    assert world.session.cancel() is world.standby.connection
    world.standby.connection.abort("gone")
    assert m.error("57014", "canceling statement due to user request").encode() in world.sink.written
    assert world.sink.written.endswith(m.ready_for_query(m.IDLE))
    assert not world.primary.sink.written
    assert world.ask(RUN_UNNAMED) is world.primary
    assert world.primary.sink.written.startswith(PARSE_UNNAMED)


async def test_connection_with_unconfirmed_cancel_is_not_reused(world: RoutedHarness) -> None:
    world.client.data_received(m.query("select 1/0"))
    world.standby.connection.has_unconfirmed_cancel = True
    world.standby.listen()
    world.answer(100)
    assert not world.standby.connection.is_open


async def test_statement_evicted_before_a_failed_read_is_forgotten(world: RoutedHarness) -> None:
    held = world.standby.connection.backend_state
    held.prepared.update((b"holdfast_%d" % n, b"") for n in range(PREPARED_MAX))
    assert world.ask(parse(b"select 1/0")) is world.primary
    world.sampled()
    assert world.ask(RUN) is world.primary
    assert b"holdfast_0" in world.standby.sink.written
    assert world.standby.connection.is_open
    assert list(held.prepared) == [b"holdfast_%d" % n for n in range(1, PREPARED_MAX)]


async def test_unnamed_statement_is_restored_on_primary_after_a_hold(world: RoutedHarness) -> None:
    """Restoring it during the hold would let the next statement through."""
    assert world.ask(PARSE_UNNAMED + RUN_UNNAMED) is world.standby
    world.reads._route = ReadRoute.PRIMARY
    world.primary.connection.on_hold = True
    assert world.ask(RUN_UNNAMED) is None
    world.client.data_received(READ)  # further input must not clear the pending restore
    assert not world.primary.sink.written
    assert world.session._wait_task is not None
    world.session._wait_task.cancel()
    world.primary.connection.on_hold = False
    world.session._resume_after_wait(world.primary.connection)
    assert bytes(world.primary.sink.written) == PARSE_UNNAMED + RUN_UNNAMED + READ
    before = len(world.sink.written)
    world.primary.listen()
    world.answer(100)
    assert world.sink.written[before:].startswith(m.message(m.BIND_COMPLETE))


async def test_unnamed_statement_is_restored_only_once_on_a_new_primary(world: RoutedHarness) -> None:
    assert world.ask(PARSE_UNNAMED + RUN_UNNAMED) is world.standby
    world.reads._route = ReadRoute.PRIMARY
    world.primary.connection.on_hold = True
    assert world.ask(RUN_UNNAMED) is None
    world.attach()
    assert bytes(world.backends[-1].sink.written) == RUN_UNNAMED  # the endpoint replays the session's state
