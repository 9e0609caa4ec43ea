"""Admin console: comparison with a real PgBouncer, and use from common clients."""

import asyncio
import re
import subprocess
from pathlib import Path

import asyncpg
import psycopg
import pytest

from holdfast.proxy.admin.show_columns import TABLES
from holdfast.proxy.admin.show_commands import PGBOUNCER_VERSION
from holdfast.proxy.pool.users import UserRegistry
from holdfast.proxy.run import Proxy
from tests.support.proxy.cluster import Cluster, fetch
from tests.support.proxy.pgbouncer import PGBOUNCER, answer, pgbouncer
from tests.support.proxy.servers import PASSWORD, USER, Server

SAME = [
    "show version", "show version;", "SHOW  VERSION ; ", 'show "version"', "show", "show foo", "show version extra",
    "select 1", "disable", "kill", "enable", "set foo=1", "set datestyle to iso", "reload", "show help", "reload now",
]  # fmt: skip
"""Commands that both consoles must reject, or complete with the same tag."""


@pytest.fixture
async def console(cluster: Cluster, shared_primary: Server) -> Cluster:
    """Start a proxy with admin and stats users."""
    await cluster.serve(shared_primary, 1)
    await cluster.start(admin_users=(USER,), stats_users=("trusted",))
    return cluster


@pytest.mark.skipif(PGBOUNCER is None, reason="pgbouncer is not installed")
async def test_tables_and_commands_match_pgbouncer(console: Cluster) -> None:
    with pgbouncer() as port:
        dsn = f"host=127.0.0.1 port={port} user=admin dbname=pgbouncer"
        ours = await console.connect(dbname="pgbouncer")
        theirs = await psycopg.AsyncConnection.connect(dsn, autocommit=True)
        is_same_version = PGBOUNCER_VERSION in await fetch(theirs, "show version")
        for table in TABLES:
            own, real = await answer(ours, f"show {table}"), await answer(theirs, f"show {table}")
            assert own.columns, table
            assert own.columns == [c for c in real.columns if is_same_version or c in own.columns], table
        for command in SAME:
            own, real = await answer(ours, command), await answer(theirs, command)
            assert (own.status, own.tag) == (real.status, real.tag), command
        if is_same_version:
            reported = ("server_version", "client_encoding", "DateStyle", "TimeZone", "standard_conforming_strings")
            for name in reported:
                assert ours.info.parameter_status(name) == theirs.info.parameter_status(name)
        await asyncio.gather(ours.close(), theirs.close())


async def test_console_works_with_psql_scripts(console: Cluster, bin_dir: Path) -> None:
    def psql(*commands: str) -> subprocess.CompletedProcess[str]:
        arguments = [word for command in commands for word in ("-c", command)]
        dsn = console.dsn(dbname="pgbouncer")
        return subprocess.run(
            [str(bin_dir / "psql"), "-XAt", dsn, *arguments], capture_output=True, text=True, timeout=60
        )

    shown = await asyncio.to_thread(psql, "show pools")
    assert shown.stdout == "pgbouncer|pgbouncer|1|0|0|0|0|0|0|0|0|0|0|0|0|statement\n", shown.stderr
    several = await asyncio.to_thread(psql, "show users; /* twice */ SHOW USERS -- and no more", ";")
    assert several.stdout == f"{USER}|\ntrusted|\n" * 2, several.stderr
    wrong = await asyncio.to_thread(psql, "show users; selekt; show users")
    assert (wrong.returncode, wrong.stdout) == (1, "")
    assert "invalid command 'selekt', use SHOW HELP;" in wrong.stderr
    help_ = await asyncio.to_thread(psql, "SHOW HELP")
    assert "RELOAD" in help_.stderr


async def test_console_supports_drivers_with_the_simple_protocol(console: Cluster) -> None:
    """psycopg opens a transaction by default, and asyncpg prepares every query."""
    port = console.write_port
    connection = await asyncpg.connect(host="127.0.0.1", port=port, user=USER, password=PASSWORD, database="pgbouncer")
    with pytest.raises((asyncpg.FeatureNotSupportedError, asyncpg.ConnectionDoesNotExistError)):
        await connection.fetch("show config")
    connection.terminate()
    session = await console.connect()
    await session.execute("select 1")
    async with await psycopg.AsyncConnection.connect(console.dsn(dbname="pgbouncer")) as transactional:
        cursor = await transactional.execute("show databases")
        assert [row[0] for row in await cursor.fetchall()] == ["app", "pgbouncer"]
        assert ("databases", 2) in await (await transactional.execute("show lists")).fetchall()
        with pytest.raises(psycopg.errors.ActiveSqlTransaction, match="RELOAD cannot run inside"):
            await transactional.execute("reload")
    await session.close()


async def test_console_enforces_admin_and_stats_privileges(console: Cluster) -> None:
    console.tmp_path.joinpath("users").read_text()
    stats_user = await console.connect(user="trusted", password="anything", dbname="pgbouncer")
    assert re.match(r"PgBouncer 1\.18\.0 ", await fetch(stats_user, "show version"))
    for command in ("reload", "show fds"):
        with pytest.raises(psycopg.errors.InsufficientPrivilege, match="admin access needed"):
            await stats_user.execute(command.encode())
    await stats_user.close()
    proxy = console.proxy
    assert proxy is not None
    left = proxy.settings.proxy.model_copy(update={"stats_users": ()})
    proxy.configure(proxy.settings.model_copy(update={"proxy": left}))
    with pytest.raises(psycopg.OperationalError, match='user "trusted" is not allowed to use the admin console'):
        await console.connect(user="trusted", password="anything", dbname="pgbouncer")
    with pytest.raises(psycopg.OperationalError, match="password authentication failed"):
        await console.connect(password="wrong", dbname="pgbouncer")


async def test_statistics_match_traffic(cluster: Cluster, shared_primary: Server) -> None:
    await cluster.serve(shared_primary, 1)
    await cluster.start(admin_users=(USER,), pool_mode="transaction", default_pool_size=1)
    console = await cluster.connect(dbname="pgbouncer")
    first, second = await cluster.connect(), await cluster.connect()
    await first.execute("begin")
    await first.execute("select pg_sleep(0.2)")
    waiting = asyncio.create_task(second.execute("select repeat('x', 100000)"))
    cursor = await console.execute("show pools")
    while (row := (await cursor.fetchall())[0])[3] == 0:
        cursor = await console.execute("show pools")
    assert row[2:4] == (1, 1)  # cl_active, cl_waiting
    assert row[6] == 1
    await first.execute("commit")
    await waiting
    await first.execute("begin; select 1; commit")
    cursor = await console.execute("show stats_totals")
    ((_, transactions, statements, received, sent, xact_us, query_us, wait_us),) = await cursor.fetchall()
    assert (transactions, statements) == (3, 5)
    assert 100 < received < 1000
    assert 100_000 < sent < 110_000
    assert 200_000 < query_us <= xact_us
    assert 0 < wait_us < xact_us
    await asyncio.gather(first.close(), second.close(), console.close())


async def test_larger_pool_serves_waiting_clients_at_once(cluster: Cluster, shared_primary: Server) -> None:
    await cluster.serve(shared_primary, 1)
    proxy = await cluster.start(admin_users=(USER,), pool_mode="transaction", default_pool_size=1)
    console = await cluster.connect(dbname="pgbouncer")
    first, second = await cluster.connect(), await cluster.connect()
    await first.execute("begin")
    waiting = asyncio.create_task(fetch(second, "select 7"))
    await _until_waiting(console)
    proxy.configure(cluster.settings(admin_users=(USER,), pool_mode="transaction", default_pool_size=2))
    assert await waiting == 7
    await asyncio.gather(first.close(), second.close(), console.close())


async def test_reload_rereads_settings_and_users_file(cluster: Cluster, shared_primary: Server) -> None:
    await cluster.serve(shared_primary, 1)
    settings = cluster.settings(admin_users=(USER,))
    wanted = [settings]
    proxy = cluster.proxy = Proxy(
        settings, cluster.dcs, UserRegistry.load(settings.proxy.users_file), lambda: wanted[-1]
    )
    await proxy.start()
    console = await cluster.connect(dbname="pgbouncer")
    notices: list[str | None] = []
    console.add_notice_handler(lambda diagnostic: notices.append(diagnostic.message_primary))
    users = settings.proxy.users_file
    assert users is not None
    users.write_text(users.read_text() + 'other "other password"\n')
    wanted.append(cluster.settings(admin_users=(USER,), max_client_conn=77, api_port=1))
    await console.execute("reload")
    assert notices == ["these settings require a proxy restart: proxy.api_port"]
    assert "A reload does not apply proxy.api_port." in str(proxy.status()["findings"])
    assert proxy.settings.proxy.max_client_conn == 77
    other = await cluster.connect(user="other", password="other password", dbname="postgres")
    assert await fetch(other, "select current_user") == "other"
    users.write_text("nonsense\n")
    with pytest.raises(psycopg.Error, match=r"line 1: expected a user and a password"):
        await console.execute("reload")
    assert "could not reload the configuration file" in str(proxy.status()["findings"])
    again = await cluster.connect(user="other", password="other password", dbname="postgres")
    await asyncio.gather(other.close(), again.close(), console.close())


async def _until_waiting(console: psycopg.AsyncConnection[tuple[object, ...]]) -> None:
    while True:
        cursor = await console.execute("show clients")
        if any(row[3] == "waiting" for row in await cursor.fetchall()):
            return
