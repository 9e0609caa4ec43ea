"""Selection of servers by cluster state and epoch."""

import asyncio
from types import SimpleNamespace

import psycopg
import pytest

from holdfast.core.config.policy import Policy
from holdfast.core.config.timeouts import ProxyTimeouts
from holdfast.core.model.cluster_state import NodeState
from holdfast.dcs.interface import DcsEntry, DcsSnapshot, KeyPut, WatchResync
from holdfast.proxy.endpoint.endpoint import EndpointKind
from holdfast.proxy.routing.router import Routing
from tests.support.proxy.cluster import KEYS, SURVIVABLE, Cluster, Pair, fetch, member, until, wait_until_active
from tests.support.proxy.fixtures import ServerMaker
from tests.support.proxy.servers import Server

pytestmark = pytest.mark.live


async def test_server_of_an_old_epoch_is_refused(pair: Pair) -> None:
    async with await pair.cluster.connect() as connection:
        await pair.cluster.open_epoch()
        await pair.cluster.serve(pair.n1, 2)  # but its timeline is 1
        refused = pair.proxy.endpoints[EndpointKind.WRITE].counters
        running = asyncio.create_task(fetch(connection, "select pg_is_in_recovery(), 1"))
        await until(lambda: refused.servers_refused > 2)
        assert not running.done()
        await pair.promote()
        assert await running is False
        assert await fetch(connection, "select inet_server_port()") == pair.n2.port


async def test_cluster_state_change_aborts_hanging_connection_attempt(cluster: Cluster, shared_primary: Server) -> None:
    """The connect timeout is long, so only the change can end the attempt."""
    accepted = asyncio.Event()
    writers: list[asyncio.StreamWriter] = []

    async def say_nothing(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        writers.append(writer)
        accepted.set()

    listener = await asyncio.start_server(say_nothing, "127.0.0.1", 0)
    silent = SimpleNamespace(name="n9", port=listener.sockets[0].getsockname()[1])
    await cluster.serve(silent, 1)
    await cluster.start(server_connect_timeout_ms=60_000)
    connecting = asyncio.create_task(cluster.connect())
    await accepted.wait()
    await cluster.serve(shared_primary, 1)
    async with await connecting as connection:
        assert await fetch(connection, "select inet_server_port()") == shared_primary.port
    listener.close()
    for writer in writers:
        writer.close()


async def test_read_sessions_are_distributed_round_robin(pair: Pair, make_server: ServerMaker) -> None:
    n3 = await asyncio.to_thread(make_server, "n3", pair.n1)
    await pair.cluster.record(n3, NodeState.STANDBY, 1)
    await until(lambda: len(pair.proxy.routing.list_standbys()) == 2)
    connections = [await pair.cluster.connect(read=True) for _ in range(6)]
    ports = [await fetch(connection, "select inet_server_port()") for connection in connections]
    assert sorted(ports) == sorted([pair.n2.port, n3.port] * 3)
    for connection in connections:
        await connection.close()


async def test_live_server_of_an_old_epoch_is_dropped(pair: Pair) -> None:
    """The old primary is still running, but its responses must not be forwarded in the new epoch."""
    query = "select pg_sleep(60)"
    async with await pair.cluster.connect() as connection:
        running = asyncio.create_task(connection.execute(query))
        await wait_until_active(pair.n1, query)
        await pair.cluster.open_epoch()
        with pytest.raises(psycopg.errors.TransactionResolutionUnknown, match="may or may not"):
            await running


async def test_cluster_state_of_older_epoch_is_ignored(pair: Pair) -> None:
    assert pair.cluster.state is not None
    old = pair.cluster.state
    await pair.fail_over()
    async with await pair.cluster.connect() as connection:
        await pair.cluster.write(old)
        await pair.cluster.record(pair.n2, NodeState.PRIMARY, 2)
        assert await fetch(connection, "select inet_server_port()") == pair.n2.port
        assert pair.proxy.routing.epoch == 2


async def test_read_sessions_leave_promoted_standby_between_transactions(pair: Pair) -> None:
    idle = await pair.cluster.connect(read=True)
    busy = await pair.cluster.connect(read=True, options=SURVIVABLE)
    for connection in (idle, busy):
        assert await fetch(connection, "select pg_is_in_recovery()") is True
    await busy.execute("begin")
    assert await fetch(busy, "select 1") == 1
    await pair.lose_primary()
    assert await fetch(idle, "select pg_is_in_recovery()") is True  # reads continue
    assert pair.cluster.state is not None
    await pair.cluster.write(pair.cluster.state.with_candidate(member("n2")))
    await pair.promote()
    assert await fetch(busy, "select 1") == 1
    await busy.execute("rollback")
    for connection in (idle, busy):
        assert await fetch(connection, "select pg_is_in_recovery()") is False
        assert await fetch(connection, "show transaction_read_only") == "on"
        await connection.close()


async def test_reads_return_to_a_standby(pair: Pair) -> None:
    await pair.cluster.record(pair.n2, NodeState.REBUILDING, 0)
    async with await pair.cluster.connect(read=True) as connection:
        assert await fetch(connection, "select pg_is_in_recovery()") is False
        await connection.execute("set work_mem = '5MB'")
        await pair.cluster.record(pair.n2, NodeState.STANDBY, 1)
        await until(lambda: bool(pair.proxy.routing.list_standbys()))
        assert await fetch(connection, "select pg_is_in_recovery()") is True
        assert await fetch(connection, "show work_mem") == "5MB"


async def test_refused_login_keeps_no_other_session_off_a_standby(pair: Pair, monkeypatch: pytest.MonkeyPatch) -> None:
    await asyncio.to_thread(pair.n1.query, "create database closed connection limit 0")
    await until(lambda: bool(pair.n2.query("select 1 from pg_database where datname = 'closed'")))
    await pair.cluster.record(pair.n2, NodeState.REBUILDING, 0)
    async with await pair.cluster.connect(read=True) as connection:
        assert await fetch(connection, "select pg_is_in_recovery()") is False
        await pair.cluster.record(pair.n2, NodeState.STANDBY, 1)
        await until(lambda: bool(pair.proxy.routing.list_standbys()))
        monkeypatch.setattr(ProxyTimeouts, "reclaim_timeout_ms", 600_000)
        with pytest.raises(psycopg.OperationalError, match="too many connections"):
            await pair.cluster.connect(read=True, dbname="closed")
        assert await fetch(connection, "select pg_is_in_recovery()") is True


async def test_read_sessions_stay_on_standby_when_another_node_is_promoted(
    pair: Pair, make_server: ServerMaker
) -> None:
    async with await pair.cluster.connect(read=True) as connection:
        pid = await fetch(connection, "select pg_backend_pid()")
        await pair.lose_primary()
        n3 = await asyncio.to_thread(make_server, "n3")
        await asyncio.to_thread(n3.stop)
        await pair.cluster.serve(n3, 2)
        await pair.cluster.record(pair.n2, NodeState.STANDBY, 2)
        assert await fetch(connection, "select pg_backend_pid()") == pid


def test_unreadable_policy_keeps_previous_limits_after_resync() -> None:
    """A newer version may have written the policy during an upgrade."""
    routing = Routing("main")
    routing.apply(KeyPut(DcsEntry(KEYS.policy, Policy(max_concurrent_statements=4).to_json(), 7)))
    for entries, bound in ((DcsEntry(KEYS.policy, b'{"of": "tomorrow"}', 8),), 4), ((), None):
        routing.apply(WatchResync(DcsSnapshot(entries, 9)))
        assert routing.policy.max_concurrent_statements == bound
