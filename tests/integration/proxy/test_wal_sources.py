"""Sampling of WAL positions through the agents, and without them."""

import asyncio
import time
from collections.abc import AsyncIterator
from contextlib import AsyncExitStack, ExitStack, aclosing
from dataclasses import replace
from unittest.mock import AsyncMock

import psutil
import pytest

from holdfast.agent.wal_sample_route import WAL_SAMPLE_PAUSE_MS, WalSampleService
from holdfast.core.config.policy import Policy
from holdfast.core.config.timeouts import ProxyTimeouts
from holdfast.core.model.cluster_state import NodeRecord, NodeState
from holdfast.core.model.wal_sample import WAL_SAMPLE_PATH
from holdfast.postgres.session import SuperuserSession
from holdfast.proxy.reads.wal_sources import AgentSampleError, AgentWalSource
from holdfast.system.http_server import HttpRoute, HttpServer
from holdfast.system.sockets import listen
from tests.support.ports import free_port
from tests.support.proxy.cluster import KEYS, Pair, fetch, member, until
from tests.support.proxy.servers import Server
from tests.support.proxy.standby_reads import AUTO, get_replica, pair, read_on_standby, wait_for_standby_read

pytestmark = pytest.mark.live

__all__ = ["pair"]
IS_SAMPLED_DIRECTLY = "exists (select from pg_stat_activity where application_name = 'holdfast reads')"


class Agent:
    """The route of one server's agent."""

    def __init__(self, server: Server) -> None:
        self.port = free_port()
        self.session = SuperuserSession(lambda: str(server.home), server.port, lambda: "", 30_000)
        service = WalSampleService(server.name, lambda: self.session)
        self.http = HttpServer({}, [HttpRoute("GET", WAL_SAMPLE_PATH, service.handle, ("reader",))])

    async def start(self) -> None:
        await self.http.start(await listen("127.0.0.1", self.port, 64))


@pytest.fixture
async def agents(pair: Pair, monkeypatch: pytest.MonkeyPatch) -> AsyncIterator[list[Agent]]:
    monkeypatch.setattr(ProxyTimeouts, "lsn_agent_retry_interval_ms", 100)
    monkeypatch.setattr(ProxyTimeouts, "lsn_poll_timeout_ms", 30_000)
    started = []
    async with AsyncExitStack() as stack:
        for server, state in ((pair.n1, NodeState.PRIMARY), (pair.n2, NodeState.STANDBY)):
            agent = Agent(server)
            stack.push_async_callback(agent.session.close)
            stack.push_async_callback(agent.http.stop)
            await agent.start()
            url = f"http://127.0.0.1:{agent.port}"
            record = NodeRecord(member(server.name), state, 1, "127.0.0.1", server.port, url)
            await pair.cluster.dcs.put(KEYS.node(server.name), record.to_json())
            started.append(agent)
        await until(lambda: url in pair.proxy.routing.list_agent_urls())
        yield started
        pair.proxy.replicas.close()


async def wait_for_exclusion(pair: Pair) -> None:
    await pair.cluster.dcs.put(KEYS.policy, Policy(max_read_lag_ms=300).to_json())
    await asyncio.to_thread(pair.n2.query, "select pg_wal_replay_pause()")
    await asyncio.to_thread(pair.n1.query, "update ledger set balance = -1", "app")
    replica = get_replica(pair)
    await until(lambda: (replica.lag_state.lag_ms or 0) > 300 and pair.proxy.replicas.is_behind(replica.target))


async def test_positions_from_the_agents_give_own_writes_and_the_lag(pair: Pair, agents: list[Agent]) -> None:
    async with await pair.cluster.connect(options=AUTO) as connection:
        for balance in range(10):
            await connection.execute("update ledger set balance = %s", (balance,))
            assert await read_on_standby(pair, connection, "select balance from ledger") == balance
        await asyncio.to_thread(pair.n2.query, "select pg_wal_replay_pause()")
        await connection.execute("update ledger set balance = 10")
        for _ in range(10):
            await pair.proxy.replicas.wait_for_sample()
            assert await fetch(connection, "select balance from ledger") == 10
        for server in (pair.n1, pair.n2):
            assert await asyncio.to_thread(server.query, f"select {IS_SAMPLED_DIRECTLY}") == [(False,)]
    await wait_for_exclusion(pair)


async def test_proxy_samples_a_server_itself_until_its_agent_returns(pair: Pair, agents: list[Agent]) -> None:
    async with await pair.cluster.connect(options=AUTO) as connection:
        await wait_for_standby_read(pair, connection)
        await agents[0].http.stop()
        await asyncio.to_thread(pair.n1.wait_for, f"select {IS_SAMPLED_DIRECTLY}")
        await wait_for_exclusion(pair)
        await agents[0].start()
        await asyncio.to_thread(pair.n1.wait_for, f"select not {IS_SAMPLED_DIRECTLY}")


async def test_sampling_without_agents_and_clients_continues_but_blocks_no_database(pair: Pair) -> None:
    async with await pair.cluster.connect(read=True):
        await until(lambda: get_replica(pair).lag_state.is_eligible)
    await asyncio.to_thread(pair.n1.wait_for, f"select not {IS_SAMPLED_DIRECTLY}")
    await wait_for_exclusion(pair)
    await asyncio.to_thread(pair.n1.query, "alter database app rename to renamed")


async def test_agent_is_no_source_after_a_restart_or_for_another_role_or_node(pair: Pair, agents: list[Agent]) -> None:
    routing = pair.proxy.routing
    primary, standby = routing.list_servers()
    async with aclosing(AgentWalSource(routing, standby)) as source:
        assert await source.connect()
        await asyncio.to_thread(pair.n2.stop)
        await asyncio.to_thread(pair.n2.start)
        with pytest.raises(AgentSampleError, match="restarted"):
            await source.sample()
    others = [replace(primary, epoch=2), replace(primary, is_primary=False), replace(standby, node="n3")]
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(routing, "list_servers", lambda: others)
        for target in others:
            async with aclosing(AgentWalSource(routing, target)) as source:
                assert not await source.connect()


async def test_busy_proxies_share_a_limited_rate_of_queries(
    pair: Pair, agents: list[Agent], monkeypatch: pytest.MonkeyPatch
) -> None:
    routing = pair.proxy.routing
    queries = AsyncMock(wraps=agents[0].session.fetch)
    monkeypatch.setattr(agents[0].session, "fetch", queries)

    async def ask() -> None:
        async with aclosing(AgentWalSource(routing, routing.list_servers()[0])) as source:
            assert await source.connect()
            for _ in range(50):
                await source.sample()

    started_s = time.monotonic()
    await asyncio.gather(ask(), ask(), ask())
    elapsed_ms = 1000 * (time.monotonic() - started_s)
    assert 50 < queries.await_count <= 1 + elapsed_ms / (WAL_SAMPLE_PAUSE_MS - 1)  # the agent's clock rounds down


async def test_read_leaves_a_standby_whose_agent_alone_is_reachable(
    pair: Pair, agents: list[Agent], monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(ProxyTimeouts, "lsn_poll_timeout_ms", 1000)
    async with await pair.cluster.connect(options=AUTO) as connection:
        await wait_for_standby_read(pair, connection)
        replica = get_replica(pair)
        replica.sampler.target = replace(replica.target, port=free_port())
        with ExitStack() as stack:
            query = "select pid from pg_stat_activity where datname = 'app'"
            for (pid,) in await asyncio.to_thread(pair.n2.query, query):
                backend = psutil.Process(int(str(pid)))
                backend.suspend()
                stack.callback(backend.resume)
            await asyncio.wait_for(fetch(connection, "select balance from ledger"), 30)
        assert pair.proxy.replicas.counters.retried_on_primary == 1
        assert not replica.lag_state.is_eligible
