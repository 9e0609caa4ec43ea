"""The proxy of a standby or fenced region. Both regions have a node called ``n1``."""

import asyncio
from collections.abc import AsyncIterator
from dataclasses import replace

import psycopg
import pytest
from aiohttp import web

from holdfast.core.model.cluster_state import (
    NO_QUORUM,
    ClusterState,
    EpochPhase,
    LeaderConfiguration,
    NodeRecord,
    NodeState,
    Quorum,
    Region,
)
from holdfast.core.model.lsn import Lsn, WalPosition
from holdfast.core.model.outcome import TransactionOutcome
from holdfast.core.model.region import RemoteRegion
from holdfast.proxy.endpoint.endpoint import EndpointKind
from holdfast.proxy.protocol.response_queue import CommitToken
from holdfast.system.http_server import HttpServer
from holdfast.system.sockets import listen
from tests.integration.proxy.test_admission import set_policy
from tests.integration.proxy.test_preconnect import sessions
from tests.support.ports import free_port
from tests.support.proxy.cluster import KEYS, Pair, fetch, member, until
from tests.support.proxy.servers import Server

pytestmark = pytest.mark.live

PORT = "select current_setting('port')::int"
LOCAL = Region(1, 1, "dr", "d" * 32, ())
"""The local region while it owns term 1 and the odd epochs."""
QUORUM = Quorum(frozenset((member("n3"),)), 1)


class OtherRegion:
    """The record of the region ``dr``, and its agent's route for the read lease."""

    def __init__(self, pair: Pair) -> None:
        self.pair, self.api_port, self.epoch, self.fresh_for_ms = pair, free_port(), 0, 600_000
        self.http = HttpServer(
            {"/fresh": lambda: web.json_response({"epoch": self.epoch, "fresh_for_ms": self.fresh_for_ms})}
        )

    async def publish(self, server: Server, term: int, epoch: int) -> None:
        """Describe ``server`` as the primary if the term is even, and otherwise as the relay."""
        region, self.epoch = Region(0, term, "main", "c" * 32, ()), epoch
        phase = EpochPhase.SERVING if region.is_primary else EpochPhase.STANDBY
        committed = LeaderConfiguration(member("n1"), epoch, NO_QUORUM)
        state = ClusterState("dr", "d" * 32, "1", epoch, phase, None, ("n1",), committed, region=region)
        url = f"http://127.0.0.1:{self.api_port}"
        record = NodeRecord(member("n1"), NodeState.PRIMARY, epoch, "127.0.0.1", server.port, url)
        await self.pair.cluster.dcs.put(KEYS.remote_region, RemoteRegion(state, (record,)).to_json())

    async def change_local(self, region: Region, epoch: int = 1) -> None:
        state = self.pair.cluster.state
        assert state is not None
        state = replace(state, epoch=epoch, committed=replace(state.committed, epoch=epoch))
        await self.pair.cluster.write(state.with_region(region) if region.is_primary else state.demote_region(region))
        await until(lambda: self.pair.proxy.routing.cluster_state == self.pair.cluster.state)


@pytest.fixture
async def other(pair: Pair) -> AsyncIterator[OtherRegion]:
    made = OtherRegion(pair)
    await made.http.start(await listen("127.0.0.1", made.api_port, 16))
    await made.change_local(LOCAL)
    yield made
    await made.http.stop()


async def test_held_session_continues_in_the_other_region_once_its_agent_grants_a_lease(
    pair: Pair, other: OtherRegion
) -> None:
    await pair.cluster.dcs.delete(KEYS.node("n2"))
    other.fresh_for_ms = 0
    async with await pair.cluster.connect() as connection:
        await connection.execute("set timezone = 'Asia/Tokyo'")
        await other.publish(pair.n2, 1, 1)
        await other.change_local(replace(LOCAL, term=2, final_position=WalPosition(1, Lsn(1))))
        running = asyncio.create_task(fetch(connection, "select pg_backend_pid()"))
        ((pid, _),) = await sessions(pair, 1)
        await asyncio.to_thread(pair.n2.promote)
        await other.publish(pair.n2, 2, 2)
        await until(lambda: pair.proxy.status()["primary"] == "dr/n1")
        assert not pair.proxy.is_serving()
        other.fresh_for_ms = 600_000
        assert await running == pid
        assert await fetch(connection, "show timezone") == "Asia/Tokyo"


@pytest.mark.extended
async def test_reads_stay_local_and_a_token_goes_to_the_remote_primary(pair: Pair, other: OtherRegion) -> None:
    await other.change_local(replace(LOCAL, term=2))
    await other.publish(pair.n1, 2, 1)
    await set_policy(pair.cluster, max_read_lag_ms=600_000)
    async with await pair.cluster.connect() as writer, await pair.cluster.connect(read=True) as reader:
        assert (await fetch(writer, PORT), await fetch(reader, PORT)) == (pair.n1.port, pair.n2.port)
        await asyncio.to_thread(pair.n2.query, "select pg_wal_replay_pause()")
        await asyncio.to_thread(pair.n2.wait_for, "select pg_get_wal_replay_pause_state() = 'paused'")
        await writer.execute("update ledger set balance = 7")
        await reader.execute(f"set holdfast.wait_for = '{await fetch(writer, 'show holdfast.lsn')}'".encode())
        assert await fetch(reader, "select balance from ledger") == 7
    assert not (await pair.cluster.dcs.list(KEYS.proxies)).entries


@pytest.mark.extended
async def test_unreachable_primary_region_fails_writes_with_the_next_step(pair: Pair, other: OtherRegion) -> None:
    await other.http.stop()
    await other.change_local(replace(LOCAL, term=2))
    await other.publish(pair.n1, 2, 1)
    async with await pair.cluster.connect(read=True) as reader:
        assert await fetch(reader, PORT) == pair.n2.port
    pair.proxy.endpoints[EndpointKind.WRITE].configure(pair.cluster.settings(hold_timeout_ms=50))
    with pytest.raises(psycopg.OperationalError, match=r'(?s)standby of region "dr".*`holdfast region promote`'):
        await pair.cluster.connect()
    assert pair.proxy.is_healthy()
    await other.change_local(replace(LOCAL, term=4, is_fenced=True))
    with pytest.raises(psycopg.OperationalError, match=r'(?s)region "main" is fenced.*`holdfast region rejoin`'):
        await pair.cluster.connect()


@pytest.mark.extended
async def test_tokens_of_a_discarded_higher_epoch_are_resolved_without_waiting(pair: Pair, other: OtherRegion) -> None:
    await other.change_local(LOCAL, epoch=5)
    await asyncio.to_thread(pair.n2.promote)
    await other.change_local(replace(LOCAL, term=2, is_fenced=True), epoch=5)
    await other.publish(pair.n2, 2, 2)
    async with await pair.cluster.connect(read=True) as reader:
        await reader.execute("set holdfast.wait_for = '5:0/1'")
        with pytest.raises(psycopg.errors.ObjectNotInPrerequisiteState, match="not in the history"):
            await fetch(reader, PORT)
        assert reader.closed
    async with await pair.cluster.connect(read=True) as reader:
        await reader.execute("set holdfast.wait_for = '1:0/1'")
        assert await fetch(reader, PORT) == pair.n2.port
    tracker = pair.proxy.endpoints[EndpointKind.WRITE].commit_tracker
    assert await tracker.resolve_outcome(CommitToken("t-1", 5, Lsn(1), 1), 30_000) is TransactionOutcome.ABORTED


@pytest.mark.extended
@pytest.mark.parametrize("is_planned", [True, False])
async def test_transaction_is_replayed_only_after_a_region_switchover(
    pair: Pair, other: OtherRegion, is_planned: bool
) -> None:
    assert pair.cluster.state is not None
    await pair.cluster.write(pair.cluster.state.with_quorum(QUORUM))
    await set_policy(pair.cluster, transaction_replay="app")
    async with await pair.cluster.connect() as connection:
        await connection.execute("begin")
        await connection.execute("update ledger set balance = 1")
        await asyncio.to_thread(pair.n1.kill)
        await until(lambda: pair.held() == 1)
        await asyncio.to_thread(pair.n2.promote)
        end = WalPosition(1, Lsn(1)) if is_planned else None
        await other.change_local(replace(LOCAL, term=2, final_position=end, is_fenced=not is_planned))
        await other.publish(pair.n2, 2, 2)
        if is_planned:
            await connection.execute("commit")
        else:
            with pytest.raises(psycopg.errors.AdminShutdown):
                await connection.execute("commit")
    assert pair.n2.query("select balance from ledger", "app") == [(int(is_planned),)]
