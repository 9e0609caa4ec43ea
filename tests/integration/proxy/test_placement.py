"""Tokens and exported snapshots on the read-only port."""

import asyncio
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path

import pytest

from holdfast.proxy.endpoint.endpoint import Endpoint, EndpointKind
from holdfast.proxy.reads.standby_selection import EpochLsn
from holdfast.proxy.routing.router import ServerTarget
from tests.support.proxy.cluster import SURVIVABLE, until
from tests.support.proxy.differential import (
    SYNC,
    RawClient,
    ThreeNodeCluster,
    execute,
    parse,
    servers,
    sqlstates,
    trio,
    values,
)
from tests.support.proxy.servers import Server

__all__ = ["servers", "trio"]
pytestmark = pytest.mark.live

READ = "select balance from ledger"
PORT = "select inet_server_port()"
BEGIN = "begin isolation level repeatable read"


@contextmanager
def paused(*standbys: Server) -> Iterator[None]:
    for standby in standbys:
        standby.query("select pg_wal_replay_pause()")
        standby.wait_for("select pg_get_wal_replay_pause_state() = 'paused'")
    try:
        yield
    finally:
        for standby in standbys:
            standby.query("select pg_wal_replay_resume()")


async def write(trio: ThreeNodeCluster, wait_ms: int) -> tuple[str, str]:
    """Change the balance and ``read_wait_timeout_ms``; return the new balance and its token."""
    writer = await trio.connect()
    balance, token = values(await writer.send("update ledger set balance = balance + 1", READ, "show holdfast.lsn"))
    routing = trio.proxy.routing
    routing.policy = routing.policy.model_copy(update={"read_wait_timeout_ms": wait_ms, "max_read_lag_ms": 600_000})
    return balance, token


async def connect_reader(trio: ThreeNodeCluster, **parameters: str) -> RawClient:
    return await trio.connect(trio.cluster.read_port, **parameters)


async def test_token_applies_however_it_is_set(trio: ThreeNodeCluster) -> None:
    trio.run("select")
    await connect_reader(trio)
    # A standby that pauses before the first flushed position that the proxy knows is excluded a second later.
    trio.run("select pg_current_xact_id(), pg_logical_emit_message(true, 'flush', '')")
    await until(lambda: bool(trio.proxy.replicas.primary._history))
    trio.run("select")
    await until(
        lambda: len(trio.proxy.replicas.list_readable()) == 2
    )  # otherwise the paused standbys would be avoided anyway
    with paused(*trio.servers[1:]):
        balance, token = await write(trio, wait_ms=10)
        setting = f"set holdfast.wait_for = '{token}'"
        bound = parse("", "select where set_config('holdfast.wait_for', $1, false) is null") + execute("", token)
        computed = f"select where set_config('holdfast.wait_for', reverse('{token[::-1]}'), false) is null"
        read = parse("r", READ) + execute("r") + SYNC
        variants: list[list[bytes | str]] = [
            [setting, READ],
            [f"{setting}; {READ}"],
            ["begin", setting, READ, "commit"],
            [bound + SYNC, read],
            [parse("", "begin") + execute("") + bound + read, "commit"],
        ]
        for batches in variants:
            stepwise, pipelined = await connect_reader(trio), await connect_reader(trio)
            assert values([message for batch in batches for message in await stepwise.send(batch)]) == [balance], (
                batches
            )
            assert values(await pipelined.send(*batches)) == [balance], batches
            await trio.replace_connections()
            assert values(await stepwise.send(READ)) == [balance], batches
        at_login, late = await connect_reader(trio, options=f"-c holdfast.wait_for={token}"), await connect_reader(trio)
        await late.send(computed)
        assert values(await at_login.send(READ) + await late.send(READ)) == [balance, balance]
        assert sqlstates(await late.send("delete from ledger")) == ["25006"]
        await late.send("reset holdfast.wait_for")
        assert values(await late.send(READ)) != [balance]


async def test_token_waits_for_a_standby_and_can_be_cancelled(trio: ThreeNodeCluster) -> None:
    reader = await connect_reader(trio)
    (proxy_session,) = trio.proxy._sessions.values()
    with paused(trio.servers[1]):
        with paused(trio.servers[2]):
            balance, token = await write(trio, wait_ms=10_000)
            await reader.send(f"set holdfast.wait_for = '{token}'")
            cancelled = asyncio.create_task(reader.send(READ))
            await until(lambda: proxy_session.waiting_since_s is not None)
            proxy_session.cancel()
            assert sqlstates(await cancelled) == ["57014"]
            waiting = asyncio.create_task(reader.send(READ, PORT))
            await until(lambda: proxy_session.waiting_since_s is not None)
        assert values(await waiting) == [balance, str(trio.servers[2].port)]


async def test_new_connection_stays_on_its_standby_if_all_have_the_token(trio: ThreeNodeCluster) -> None:
    balance, token = await write(trio, wait_ms=0)
    reader, endpoint = await connect_reader(trio), trio.proxy.endpoints[EndpointKind.READ]
    await reader.send(f"set holdfast.wait_for = '{token}'")
    await until(lambda: len(endpoint.find_caught_up_targets(EpochLsn.parse(token))) == len(trio.servers))
    await trio.replace_connections()
    opened = endpoint.counters.servers_opened
    assert values(await reader.send(READ, "select pg_is_in_recovery()")) == [balance, "t"]
    assert endpoint.counters.servers_opened == opened + 1


async def test_session_that_cannot_move_gets_an_error_instead_of_old_data(trio: ThreeNodeCluster) -> None:
    pinned = await connect_reader(trio, options=SURVIVABLE)
    reading = await connect_reader(trio)
    await pinned.send("select pg_advisory_lock(1)")
    await reading.send("begin", READ)
    with paused(*trio.servers[1:]):
        balance, token = await write(trio, wait_ms=10)
        for client in (pinned, reading):
            await client.send(f"set holdfast.wait_for = '{token}'")
            assert sqlstates(await client.send(READ)) == ["57P03"]
    await write(trio, wait_ms=10_000)
    assert values(await pinned.send(READ))[0] in (balance, str(int(balance) + 1))


async def test_import_finds_the_server_that_exported_the_snapshot(trio: ThreeNodeCluster) -> None:
    trio.run("select")
    importer = await connect_reader(trio)
    await importer.send("set work_mem = '5MB'")
    for server in trio.servers:
        exporter = await trio.connect(server.port)
        # The export counter is part of the identifier, and keeps those of the three servers apart.
        exports = f"select pg_export_snapshot() from generate_series(0, {trio.servers.index(server)})"
        snapshot = values(await exporter.send(BEGIN, exports))[-1]
        take = f"set transaction snapshot '{snapshot}'"
        variants: list[list[bytes | str]] = [
            ["begin", "set transaction isolation level repeatable read", "set local lock_timeout = 7", take],
            [f"{BEGIN}; set local lock_timeout = 7; {take}"],
            [b"".join(parse("", sql) + execute("") for sql in (BEGIN, "set local lock_timeout = 7", take)) + SYNC],
        ]
        for batches in variants:
            for batch in batches:
                assert not sqlstates(await importer.send(batch)), batches
            state = await importer.send(PORT, "show work_mem", "show lock_timeout", "commit")
            assert values(state) == [str(server.port), "5MB", "7ms"], batches
    missing = BEGIN, "set transaction snapshot '00000063-00000063-9'", "rollback"
    await exporter.send("rollback")
    assert await importer.send(*missing) == await exporter.send(*missing)


async def test_import_is_refused_if_two_servers_have_the_identifier(
    trio: ThreeNodeCluster, monkeypatch: pytest.MonkeyPatch
) -> None:
    async def find_all(endpoint: Endpoint, *_: object) -> list[ServerTarget]:
        return endpoint.routing.list_standbys()

    monkeypatch.setattr(Endpoint, "find_snapshot_exporters", find_all)
    importer = await connect_reader(trio)
    response = await importer.send(f"{BEGIN}; set transaction snapshot '00000003-00000002-1'")
    assert b"more than one server" in response[0][1]["M"]
    assert response[0][1]["S"] == b"FATAL"


async def test_parallel_dump_works_on_the_read_only_port(trio: ThreeNodeCluster, tmp_path: Path) -> None:
    trio.run("create table if not exists d1 as select 1; create table if not exists d2 as select 2")
    dsn = trio.cluster.dsn(read=True, user="trusted")
    dump = await asyncio.create_subprocess_exec(
        trio.servers[0].bin_dir / "pg_dump", "-j3", "-Fd", "-f", tmp_path / "d", dsn
    )
    assert await dump.wait() == 0


async def test_token_of_another_cluster_needs_all_writes_before_the_move(trio: ThreeNodeCluster) -> None:
    trio.run("select")
    reader = await connect_reader(trio)
    await until(lambda: len(trio.proxy.replicas.list_readable()) == 2)
    with paused(*trio.servers[1:]):
        balance, token = await write(trio, wait_ms=10)
        trio.proxy.replicas.mark_cluster_change(0)
        await reader.send(f"set holdfast.wait_for = '{token.partition(':')[0]}:0/1'")
        assert values(await reader.send(READ)) == [balance]
