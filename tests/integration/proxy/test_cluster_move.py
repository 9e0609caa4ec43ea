"""The move of a proxy's clients to another cluster and back."""

import asyncio
import shutil
from collections.abc import AsyncIterator, Iterator
from dataclasses import replace
from typing import Any

import psycopg
import pytest
import trustme

from holdfast.api.client import ClusterClient
from holdfast.api.cluster_move import (
    end_move,
    find_unready_proxies,
    list_own_proxies,
    list_pinned_sessions,
    prepare_move,
    read_move,
    wait_until_moved,
)
from holdfast.api.procedure.hold import hold_clients
from holdfast.core.config.policy import DEFAULT_POLICY
from holdfast.core.config.settings import ClientSettings, ClusterSettings, ProxySettings
from holdfast.core.config.timeouts import ProxyTimeouts
from holdfast.core.config.toml_writer import to_toml
from holdfast.core.model.cluster_state import (
    NO_QUORUM,
    ClusterState,
    EpochPhase,
    LeaderConfiguration,
    NodeRecord,
    NodeState,
)
from holdfast.core.model.dcs_keys import DcsKeys
from holdfast.core.model.errors import HoldfastError
from holdfast.dcs.interface import Dcs
from holdfast.proxy.endpoint.endpoint import EndpointKind
from holdfast.proxy.pool.users import UserRegistry
from holdfast.proxy.run import Proxy
from holdfast_lab.memory_dcs import MemoryDcs
from tests.integration.proxy.test_encryption import write_certificate
from tests.support.ports import free_port
from tests.support.proxy.cluster import KEYS, Cluster, fetch, member, until, wait_until_active
from tests.support.proxy.fixtures import new_home
from tests.support.proxy.servers import USER, Server

pytestmark = pytest.mark.live
both_pool_modes = pytest.mark.parametrize("pooling", ["session", "transaction"])

PORT = "select inet_server_port()"
NEXT_KEYS = DcsKeys("next")
NEXT_TIME_ZONE = "Asia/Tokyo"


class _SharedDcs(MemoryDcs):
    """A DCS that outlives the guest proxies, which close their clients."""

    async def close(self) -> None: ...


class _Client(ClusterClient):
    def __init__(self, name: str, dcs: Dcs) -> None:
        sections: dict[str, Any] = {"cluster": ClusterSettings(name=name)}
        super().__init__(ClientSettings.model_construct(**sections))
        self._dcs = dcs


class Move:
    """The cluster ``main`` in epoch 1, the cluster ``next``, and their proxies."""

    def __init__(self, cluster: Cluster, old: Server, new: Server) -> None:
        self.cluster, self.old, self.new = cluster, old, new
        self.source, self.target = _Client("main", cluster.dcs), _Client("next", _SharedDcs("next"))
        self.path = cluster.tmp_path / "next.toml"
        self.next_settings = cluster.settings(write_port=free_port(), read_port=free_port()).model_copy(
            update={"cluster": ClusterSettings(name="next")}
        )
        self.path.write_text(to_toml(self.next_settings, "Proxy of the target cluster"))
        self.proxies: list[Proxy] = []

    async def start(self, **listener: Any) -> Proxy:
        settings = self.cluster.settings(**{"upgrade_config_file": self.path, **listener})
        return await self.start_with(settings, self.cluster.dcs)

    async def start_with(self, settings: ProxySettings, dcs: Dcs) -> Proxy:
        proxy = Proxy(settings, dcs, UserRegistry.load(settings.proxy.users_file))
        proxy.mover.connect_dcs = lambda settings: self.target.dcs()
        self.proxies.append(proxy)
        await proxy.start()
        await until(lambda: self._is_registered(settings.cluster.name, dcs))
        return proxy

    @staticmethod
    async def _is_registered(name: str, dcs: Dcs) -> bool:
        return bool(await list_own_proxies(_Client(name, dcs)))

    async def prepare(self) -> None:
        await prepare_move(self.source, self.target)
        assert await find_unready_proxies(self.source) == []

    async def write(self, **changes: Any) -> None:
        record = await read_move(self.source)
        assert record is not None
        await self.cluster.dcs.put(
            KEYS.cluster_move, replace(record, generation=record.generation + 1, **changes).to_json()
        )

    async def begin_switch(self) -> None:
        await self.write(switch_timeout_ms=60_000)
        await until(lambda: self.proxies[0].active.databases.is_switching)

    async def switch_to(self, active: str) -> None:
        await self.write(active=active, switch_timeout_ms=0)
        assert await wait_until_moved(self.source, self.target) == []


@pytest.fixture(scope="module")
def next_primary(template: Server) -> Iterator[Server]:
    home = new_home()
    server = Server(home, "n1", template.bin_dir)
    try:
        server.copy(template)
        server.start()
        server.query(f"alter database app set timezone = '{NEXT_TIME_ZONE}'")
        yield server
    finally:
        server.kill()
        shutil.rmtree(home)


@pytest.fixture
async def move(
    cluster: Cluster, shared_primary: Server, next_primary: Server, monkeypatch: pytest.MonkeyPatch
) -> AsyncIterator[Move]:
    monkeypatch.setattr(ProxyTimeouts, "move_report_interval_ms", 20)
    monkeypatch.setattr(ProxyTimeouts, "move_timeout_ms", 600_000)
    made = Move(cluster, shared_primary, next_primary)
    await cluster.serve(shared_primary, 1)
    record = NodeRecord(member("n1"), NodeState.PRIMARY, 1, "127.0.0.1", next_primary.port, "http://127.0.0.1:1")
    leader = LeaderConfiguration(member("n1"), 1, NO_QUORUM)
    state = ClusterState("next", "d" * 32, "2", 1, EpochPhase.SERVING, None, ("n1",), leader)
    await made.target.dcs().put(NEXT_KEYS.node("n1"), record.to_json())
    await made.target.dcs().put(NEXT_KEYS.cluster_state, state.to_json())
    yield made
    for proxy in made.proxies:
        await proxy.stop()


def count_held(proxy: Proxy) -> int:
    return sum(session.waiting_since_s is not None for session in proxy.active._sessions.values())


@both_pool_modes
async def test_sessions_keep_their_state_and_held_statements_run_in_the_other_cluster(move: Move, pooling: str) -> None:
    proxy = await move.start(pool_mode=pooling)
    await move.prepare()
    async with await move.cluster.connect() as writer, await move.cluster.connect(read=True) as reader:
        await writer.execute("set statement_timeout = '77s'")
        await writer.execute("prepare by_sql as select 41 + 1")
        await writer.execute(PORT, prepare=True)
        first_time_zone = writer.info.parameter_status("TimeZone")
        for name, server, time_zone in (("next", move.new, NEXT_TIME_ZONE), ("main", move.old, first_time_zone)):
            await move.begin_switch()
            held = asyncio.gather(writer.execute(PORT, prepare=True), reader.execute(PORT))
            await until(lambda: count_held(proxy) == 2)
            await move.switch_to(name)
            assert [await cursor.fetchone() for cursor in await held] == [(server.port,)] * 2
            assert await fetch(writer, "show statement_timeout") == "77s"
            assert await fetch(writer, "execute by_sql") == 42
            assert writer.info.parameter_status("TimeZone") == time_zone
            assert await fetch(reader, "show transaction_read_only") == "on"
            async with await move.cluster.connect() as later:
                assert later.info.parameter_status("TimeZone") == time_zone
            assert proxy.mover.status()["cluster"] == name

            sleeping = asyncio.create_task(writer.execute("select pg_sleep(600)"))
            await wait_until_active(server, "select pg_sleep(600)")
            await writer.cancel_safe()
            with pytest.raises(psycopg.errors.QueryCanceled):
                await sleeping
    assert not any(h.failed_service for h in proxy.endpoints[EndpointKind.WRITE].latency.values())


@both_pool_modes
async def test_encrypted_session_with_only_a_scram_secret_moves_during_a_hold(move: Move, pooling: str) -> None:
    ((secret,),) = move.old.query(f"select rolpassword from pg_authid where rolname = '{USER}'")
    (move.cluster.tmp_path / "users").write_text(f"{USER} {secret}\n")
    certificate, key = write_certificate(trustme.CA(), move.cluster.tmp_path, "proxy")
    proxy = await move.start(pool_mode=pooling, tls_cert_file=certificate, tls_key_file=key)
    await move.prepare()
    async with await move.cluster.connect(sslmode="require") as connection:
        for active, name, server in ((move.source, "next", move.new), (move.target, "main", move.old)):
            async with hold_clients(active, "cutover", drain_timeout_ms=30_000, max_duration_ms=60_000):
                held = asyncio.create_task(fetch(connection, PORT))
                await until(lambda: count_held(proxy) == 1)
                await move.switch_to(name)
                assert await held == server.port


async def test_logins_that_wait_during_the_switch_complete_in_the_other_cluster(move: Move) -> None:
    proxy = await move.start()
    await move.prepare()
    await move.begin_switch()
    logins = asyncio.gather(*(move.cluster.connect() for _ in range(3)))
    await until(lambda: proxy.endpoints[EndpointKind.WRITE].held_count == 3)
    await move.switch_to("next")
    for connection in await logins:
        async with connection:
            assert await fetch(connection, PORT) == move.new.port


async def test_open_transaction_ends_where_it_began_and_the_next_one_moves(move: Move) -> None:
    await move.start()
    await move.prepare()
    async with await move.cluster.connect() as connection:
        await connection.execute("begin")
        await move.switch_to("next")
        assert await fetch(connection, PORT) == move.old.port
        await connection.execute("commit")
        assert await fetch(connection, PORT) == move.new.port


async def test_shutdown_continues_in_the_other_cluster(move: Move) -> None:
    proxy = await move.start(shutdown_timeout_s=600)
    async with await move.cluster.connect() as connection:
        await connection.execute("begin")
        draining = asyncio.create_task(proxy.drain())
        await move.prepare()
        await move.begin_switch()
        await move.switch_to("next")
        await until(lambda: proxy.active is not proxy and proxy.active.is_serving())
        assert not proxy.active.is_healthy()
        await connection.execute("commit")
        with pytest.raises(psycopg.OperationalError):
            await connection.execute("begin")
        await draining


async def test_transaction_that_does_not_end_is_terminated(move: Move, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(ProxyTimeouts, "move_report_interval_ms", 20)
    proxy = await move.start()
    await move.prepare()
    monkeypatch.setattr(ProxyTimeouts, "move_timeout_ms", 100)
    async with await move.cluster.connect() as connection:
        await connection.execute("begin")
        await move.switch_to("next")
        await until(lambda: not proxy.clients)
        with pytest.raises(psycopg.errors.AdminShutdown, match="a transaction is in progress"):
            await connection.execute(PORT)


async def test_pinned_session_is_named_and_then_terminated_but_listen_is_restored(move: Move) -> None:
    policy = DEFAULT_POLICY.with_changes({"restore_listen": [USER]})
    await move.cluster.dcs.put(KEYS.policy, policy.to_json())
    await move.start()
    await move.prepare()
    async with (
        await move.cluster.connect(application_name="report") as pinned,
        await move.cluster.connect() as listener,
    ):
        await listener.execute("listen jobs")
        await pinned.execute("create temporary table scratch ()")

        async def is_listed() -> bool:
            return any("application report" in text for text in await list_pinned_sessions(move.source))

        await until(is_listed)
        assert len(await list_pinned_sessions(move.source)) == 1
        await move.begin_switch()
        held = asyncio.create_task(pinned.execute("table scratch"))
        await move.switch_to("next")
        with pytest.raises(psycopg.errors.AdminShutdown, match="moved to cluster next"):
            await held
        assert await fetch(listener, "select pg_listening_channels() || inet_server_port()") == f"jobs{move.new.port}"


@pytest.mark.usefixtures("confirmed_wal")
async def test_replication_connections_reach_their_own_cluster_until_the_move_is_final(move: Move) -> None:
    users = move.cluster.tmp_path / "users"
    for server in (move.old, move.new):
        server.query("create role subscriber login replication password 'secret'")
    try:
        users.write_text(f"{users.read_text()}subscriber secret\n")
        await move.start()
        await move.start_with(move.next_settings, move.target.dcs())
        await move.prepare()
        await move.begin_switch()
        for port, name in ((move.next_settings.proxy.write_port, "next"), (move.cluster.write_port, "main")):
            login = {"port": str(port), "user": "subscriber", "password": "secret", "replication": "database"}
            async with await move.cluster.connect(read=False, **login) as connection:
                assert (connection.info.parameter_status("TimeZone") == NEXT_TIME_ZONE) == (name == "next")
        await move.switch_to("next")
        assert [proxy.home_cluster for proxy in await list_own_proxies(move.target)] == [None]
        async with await move.cluster.connect(read=False, **login) as connection:
            assert connection.info.parameter_status("TimeZone") != NEXT_TIME_ZONE
            await end_move(move.source, move.target)
            await until(lambda: not list(move.proxies[0].replication))
        with pytest.raises(psycopg.OperationalError, match="slots and positions do not carry over"):
            await move.cluster.connect(read=False, **login)
    finally:
        for server in (move.old, move.new):
            server.query("drop role subscriber")


async def test_proxy_of_the_target_serves_clients_only_while_the_target_is_active(move: Move) -> None:
    await move.start()
    own = await move.start_with(move.next_settings, move.target.dcs())
    port = str(move.next_settings.proxy.write_port)
    await move.prepare()
    await until(lambda: own.mover.find_refusal() is not None)
    assert not own.mover.is_healthy()
    with pytest.raises(psycopg.OperationalError, match="cluster next does not serve clients"):
        await move.cluster.connect(port=port)
    await move.switch_to("next")
    await until(own.mover.is_healthy)
    async with await move.cluster.connect(port=port) as connection:
        await move.switch_to("main")
        with pytest.raises(HoldfastError, match="cannot keep cluster next"):
            await end_move(move.source, move.target)
        await end_move(move.source, move.source)
        await until(lambda: not own.clients and move.proxies[0].mover.guest is None)
        with pytest.raises(psycopg.OperationalError, match="Connect to a proxy of cluster main"):
            await connection.execute(PORT)
    assert await read_move(move.source) is None


async def test_proxy_that_missed_the_move_refuses_clients_until_it_can_follow(move: Move) -> None:
    await prepare_move(move.source, move.target)
    await move.write(active="next")
    hidden = move.path.rename(move.path.with_suffix(".new"))
    proxy = await move.start()
    with pytest.raises(psycopg.OperationalError, match="cluster main does not serve clients"):
        await move.cluster.connect()
    hidden.rename(move.path)
    await until(lambda: proxy.active is not proxy)
    await move.cluster.dcs.delete(KEYS.cluster_move)
    async with await move.cluster.connect() as connection:
        assert await fetch(connection, PORT) == move.new.port


async def test_proxy_without_the_setting_is_reported(move: Move, monkeypatch: pytest.MonkeyPatch) -> None:
    await move.start(upgrade_config_file=None)
    await prepare_move(move.source, move.target)

    async def has_reported() -> bool:
        return bool((await move.cluster.dcs.list(KEYS.move_reports)).entries)

    await until(has_reported)
    monkeypatch.setattr(ProxyTimeouts, "move_timeout_ms", 100)
    (problem,) = await find_unready_proxies(move.source)
    assert "set proxy.upgrade_config_file" in problem


async def test_moved_proxy_reloads_restarts_and_takes_the_settings_of_the_target(move: Move) -> None:
    first = await move.start()
    await move.prepare()
    async with await move.cluster.connect() as connection:
        await connection.execute("set statement_timeout = '77s'")
        await move.switch_to("next")
        first.configure(move.cluster.settings(upgrade_config_file=move.path, default_pool_size=3))
        assert (first.active.settings.cluster.name, first.active.settings.proxy.default_pool_size) == ("next", 3)

        assert await fetch(connection, "show statement_timeout") == "77s"
        await first.drain()
        assert not first.clients
    await first.stop()

    second = await move.start()
    await until(lambda: second.active.settings.cluster.name == "next")
    async with await move.cluster.connect() as connection:
        assert await fetch(connection, PORT) == move.new.port
    await end_move(move.source, move.target)
    await second.stop()

    settings = move.cluster.settings().model_copy(update={"cluster": move.next_settings.cluster})
    await move.start_with(settings, move.target.dcs())
    async with await move.cluster.connect() as connection:
        assert await fetch(connection, PORT) == move.new.port


async def test_token_from_a_later_epoch_of_the_other_cluster_is_served_by_the_primary(move: Move) -> None:
    proxy = await move.start()
    await move.prepare()
    await move.cluster.serve(move.old, 7)
    await until(lambda: proxy.routing.epoch == 7)
    await move.switch_to("next")
    async with await move.cluster.connect(read=True) as connection:
        await connection.execute("set holdfast.wait_for = '7:FF/0'")
        assert await fetch(connection, PORT) == move.new.port
