"""Connections opened to the candidate during promotion, on behalf of held sessions."""

import asyncio
import contextlib
from collections.abc import AsyncIterator
from typing import Any

import psycopg
import pytest
from psycopg import AsyncConnection

from holdfast.core.config.timeouts import ProxyTimeouts
from holdfast.core.model.cluster_state import NodeState, Quorum
from holdfast.core.model.outcome import TransactionOutcome
from holdfast.proxy.endpoint import effect_checker
from holdfast.proxy.endpoint.endpoint import EndpointKind
from holdfast.proxy.endpoint.replay_tracker import ReplayResult
from holdfast.proxy.protocol.effects import Effect
from holdfast.proxy.protocol.replay_rules import IneligibleReason
from tests.support.proxy.cluster import Pair, fetch, member, until

pytestmark = pytest.mark.live

SESSIONS = "select pid, query from pg_stat_activity where usename = 'app' and backend_type = 'client backend'"
LOCKING_TRIGGER = """
create function runs() returns trigger language plpgsql as
  $$ begin perform pg_advisory_xact_lock(1); return new; end $$;
create trigger runs before insert on early for each row execute function runs()
"""


async def set_candidate(pair: Pair, name: str) -> None:
    assert pair.cluster.state is not None
    await pair.cluster.write(pair.cluster.state.with_candidate(member(name)))


async def sessions(pair: Pair, count: int) -> list[tuple[int, str]]:
    """Wait until the standby has ``count`` client sessions, and return them."""
    rows: list[tuple[int, str]] = []

    def are_there() -> bool:
        nonlocal rows
        rows = [(row[0], row[1]) for row in pair.n2.query(SESSIONS)]
        return len(rows) == count

    await until(lambda: asyncio.to_thread(are_there))
    return rows


async def test_held_session_connects_to_candidate_before_promotion(pair: Pair) -> None:
    async with await pair.cluster.connect() as connection:
        await pair.lose_primary()
        running = asyncio.create_task(fetch(connection, "select pg_backend_pid()"))
        await pair.wait_until_held(1)
        await set_candidate(pair, "n2")
        ((pid, query),) = await sessions(pair, 1)
        assert query == ""  # no query has run
        assert pair.n2.query("select pg_is_in_recovery()") == [(True,)]
        await pair.promote()
        assert await running == pid
        assert await fetch(connection, "show transaction_read_only") == "off"


@contextlib.asynccontextmanager
async def lose_write(
    pair: Pair, monkeypatch: pytest.MonkeyPatch, unapplied_sql: str = "select"
) -> AsyncIterator[tuple[AsyncConnection[Any], asyncio.Task[object], asyncio.Future[TransactionOutcome]]]:
    """Leave an INSERT in doubt, and make n2 the candidate. It has received ``unapplied_sql`` but not replayed it."""
    outcome: asyncio.Future[TransactionOutcome] = asyncio.get_running_loop().create_future()
    monkeypatch.setattr(pair.proxy.endpoints[EndpointKind.WRITE].commit_tracker, "resolve_outcome", lambda *_: outcome)
    assert pair.cluster.state is not None
    await pair.cluster.write(pair.cluster.state.with_quorum(Quorum(frozenset((member("n2"),)), 1)))
    async with await pair.cluster.connect() as connection:
        await connection.execute("create table early (n int)")
        await until(lambda: bool(pair.n2.query("select 1 from pg_class where relname = 'early'", "app")))
        pair.n2.query("select pg_wal_replay_pause()")
        await until(lambda: pair.n2.query("select pg_get_wal_replay_pause_state()") == [("paused",)])
        await connection.execute(unapplied_sql.encode())
        ((lsn,),) = pair.n1.query("select pg_current_wal_flush_lsn()::text")
        await until(lambda: pair.n2.query(f"select pg_last_wal_receive_lsn() >= '{lsn}'") == [(True,)])
        await asyncio.to_thread(pair.n1.set_standby_names, "absent")
        writing = asyncio.create_task(connection.execute("insert into early values (1)"))
        await until(lambda: bool(pair.n1.query("select 1 from pg_stat_activity where wait_event = 'SyncRep'")))
        await pair.lose_primary()
        await set_candidate(pair, "n2")
        await until(lambda: any("in_hot_standby" in query for _, query in pair.n2.query(SESSIONS)))
        yield connection, writing, outcome


async def leave_recovery(pair: Pair) -> None:
    """Promote the candidate's server alone, and wait until the early login has read its catalog."""
    pair.n2.query("select pg_promote()")
    pair.proxy.routing.notify_changed()
    await until(lambda: any(query.startswith("COMMIT") for _, query in pair.n2.query(SESSIONS)))


@pytest.mark.parametrize("is_replayed", [True, False])
async def test_session_in_doubt_connects_early_for_its_replay(
    pair: Pair, monkeypatch: pytest.MonkeyPatch, is_replayed: bool
) -> None:
    async with lose_write(pair, monkeypatch) as (connection, writing, outcome):
        ((pid, _),) = await sessions(pair, 1)
        await pair.promote()
        outcome.set_result(TransactionOutcome.ABORTED if is_replayed else TransactionOutcome.COMMITTED)
        await writing
        assert (await fetch(connection, "select pg_backend_pid()") == pid) == is_replayed
        await sessions(pair, 1)


async def test_replay_uses_the_catalog_that_was_read_before_the_candidate_served(
    pair: Pair, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(ProxyTimeouts, "effect_cache_ms", 600_000)
    async with lose_write(pair, monkeypatch) as (_, writing, outcome):
        await leave_recovery(pair)
        monkeypatch.delattr(effect_checker, "_read_reachable")
        await pair.cluster.serve(pair.n2, 2)
        outcome.set_result(TransactionOutcome.ABORTED)
        await writing
        assert pair.proxy.endpoints[EndpointKind.WRITE].replays.results == {ReplayResult.REPLAYED: 1}


async def test_early_read_sees_a_trigger_that_the_candidate_had_not_replayed(
    pair: Pair, monkeypatch: pytest.MonkeyPatch
) -> None:
    async with lose_write(pair, monkeypatch, LOCKING_TRIGGER) as (_, writing, outcome):
        await leave_recovery(pair)
        await pair.cluster.serve(pair.n2, 2)
        outcome.set_result(TransactionOutcome.ABORTED)
        with pytest.raises(psycopg.Error):
            await writing
        assert pair.proxy.endpoints[EndpointKind.WRITE].replays.results == {IneligibleReason.LOCK: 1}


@pytest.mark.parametrize("interference", ["login", "new_target"])
async def test_slow_early_read_neither_delays_other_logins_nor_ends_the_replay(
    pair: Pair, monkeypatch: pytest.MonkeyPatch, interference: str
) -> None:
    endpoint = pair.proxy.endpoints[EndpointKind.WRITE]
    endpoint._connect_slots.limit = 1
    rate = endpoint.replays.effects.rate
    has_begun = asyncio.Event()
    may_end = asyncio.Event()

    async def rate_slowly(*arguments: Any) -> Effect:
        has_begun.set()
        await may_end.wait()
        return await rate(*arguments)

    monkeypatch.setattr(endpoint.replays.effects, "rate", rate_slowly)
    async with lose_write(pair, monkeypatch) as (_, writing, outcome):
        pair.n2.query("select pg_promote()")
        pair.proxy.routing.notify_changed()
        await has_begun.wait()
        if interference == "new_target":  # without a primary, the replay takes a slot and awaits the login in it
            outcome.set_result(TransactionOutcome.ABORTED)
            await until(lambda: not endpoint._early_logins)
        await pair.cluster.serve(pair.n2, 2)
        await until(lambda: pair.proxy.routing.get_primary() is not None)
        try:
            if interference == "login":
                outcome.set_result(TransactionOutcome.ABORTED)
                async with asyncio.timeout(20), await pair.cluster.connect() as other:
                    assert await fetch(other, "select 1") == 1
            else:
                pair.cluster.agent_urls["n2"] = "http://127.0.0.1:2"
                await pair.cluster.record(pair.n2, NodeState.PRIMARY, 2)
                await until(lambda: "http://127.0.0.1:2" in pair.proxy.routing.list_agent_urls())
        finally:
            may_end.set()
        await writing
        assert endpoint.replays.results == {ReplayResult.REPLAYED: 1}


async def test_new_epoch_closes_preconnection(pair: Pair) -> None:
    async with await pair.cluster.connect() as connection:
        await pair.lose_primary()
        running = asyncio.create_task(fetch(connection, "select 1"))
        await pair.wait_until_held(1)
        await set_candidate(pair, "n2")
        ((first, _),) = await sessions(pair, 1)
        await pair.cluster.open_epoch()
        await sessions(pair, 0)
        await set_candidate(pair, "n2")  # same candidate in a later epoch: a new connection is required
        ((second, _),) = await sessions(pair, 1)
        assert first != second
        await pair.cluster.open_epoch()
        await sessions(pair, 0)
        assert not running.done()
        running.cancel()


async def test_client_disconnect_closes_preconnection(pair: Pair) -> None:
    connection = await pair.cluster.connect()
    await pair.lose_primary()
    running = asyncio.create_task(connection.execute("select 1"))
    await pair.wait_until_held(1)
    await set_candidate(pair, "n2")
    await sessions(pair, 1)
    connection.pgconn.finish()
    running.cancel()
    await sessions(pair, 0)


async def test_failed_preconnection_does_not_fail_statement(pair: Pair) -> None:
    async with await pair.cluster.connect() as connection:
        await asyncio.to_thread(pair.n2.stop)
        await pair.lose_primary()
        running = asyncio.create_task(fetch(connection, "select 7"))
        await pair.wait_until_held(1)
        await set_candidate(pair, "n2")
        await until(lambda: pair.proxy.routing.get_candidate() is not None)
        await asyncio.to_thread(pair.n2.start)
        await pair.promote()
        assert await running == 7


async def test_idle_session_does_not_preconnect(pair: Pair) -> None:
    async with await pair.cluster.connect() as connection:
        await fetch(connection, "select 1")
        await pair.lose_primary()
        await set_candidate(pair, "n2")
        await until(lambda: pair.proxy.routing.get_candidate() is not None)
        await pair.promote()
        assert pair.n2.query(SESSIONS) == []
