"""Unix socket connections to a server on the same host, compared with direct logins over TCP."""

import asyncio
import os
import socket
from collections.abc import AsyncIterator, Iterator
from ipaddress import ip_address
from pathlib import Path
from typing import Any

import psycopg
import pytest

from holdfast.agent.role_lookup import RoleReader
from holdfast.core.model.cluster_state import NodeState
from holdfast.core.model.role_lookup import ServerSocket, SocketLogin
from holdfast.proxy.net.streams import connect_unix
from tests.support.proxy.cluster import Cluster, fetch
from tests.support.proxy.logins import Logins, Site, open_logins, open_site
from tests.support.proxy.servers import Server

IS_UNIX_SOCKET = "select inet_client_addr() is null"


@pytest.fixture(scope="module")
def site(template: Server) -> Iterator[Site]:
    with open_site(template) as opened:
        yield opened


@pytest.fixture
async def logins(site: Site, cluster: Cluster, monkeypatch: pytest.MonkeyPatch) -> AsyncIterator[Logins]:
    monkeypatch.setattr("holdfast.proxy.endpoint.local_sockets._ANSWER_TIMEOUT_MS", 60_000)
    monkeypatch.setattr("holdfast.proxy.endpoint.local_sockets._DELAY_MAX_S", 60)
    site.configure()
    async with open_logins(site, cluster) as opened:
        await opened.start_proxy(pool_mode="session")
        yield opened


async def uses_socket(logins: Logins, **options: Any) -> bool:
    return bool(await fetch(await logins.connect(**options), IS_UNIX_SOCKET))


async def ask_agent(logins: Logins) -> ServerSocket:
    login = SocketLogin(role="app", database="postgres", hosts=(ip_address("127.0.0.1"),), is_encrypted=True)
    return await logins.reader.find_socket(login)


def fix_answer(logins: Logins, monkeypatch: pytest.MonkeyPatch, answer: ServerSocket) -> None:
    async def find_socket(_: SocketLogin) -> ServerSocket:
        return answer

    monkeypatch.setattr(logins.reader, "find_socket", find_socket)


@pytest.mark.live
async def test_statements_use_the_socket_by_default_and_can_be_cancelled(logins: Logins) -> None:
    client = await logins.connect()
    assert await fetch(client, IS_UNIX_SOCKET)
    sleeping = asyncio.create_task(fetch(client, "select pg_sleep(60)"))
    observer = await logins.connect()
    while not await fetch(observer, "select count(*) from pg_stat_activity where wait_event = 'PgSleep'"):
        pass
    await client.cancel_safe()
    with pytest.raises(psycopg.errors.QueryCanceled):
        await sleeping


@pytest.mark.live
@pytest.mark.parametrize(
    ("rule", "is_expected"),
    [
        ("local all app trust", False),
        ("local all app peer", False),
        ("local all app reject", False),
        ("local all app password", False),
        ("local all +app trust", False),
        ("host all app 127.0.0.1/32 trust", False),
        ("local all bob trust", True),
        ("local template1 app trust", True),
        ("host all app 10.0.0.0/8 reject", True),
        ("hostnossl all app all reject", True),
    ],
)
async def test_socket_needs_scram_on_both_transports(logins: Logins, rule: str, is_expected: bool) -> None:
    logins.site.configure(rule)
    assert bool((await ask_agent(logins)).directory) == is_expected
    assert await uses_socket(logins) == is_expected


@pytest.mark.live
@pytest.mark.parametrize(
    "rule",
    [
        "host all app 127.0.0.1/32 reject",
        "hostssl all +app 127.0.0.1/32 reject",
        "host all app localhost reject",
        "hostssl all app 127.0.0.1/32 scram-sha-256 clientcert=verify-ca",
        "hostssl all app 127.0.0.1/32 cert",
        "host all app 127.0.0.1/32 ident",
    ],
)
async def test_rule_for_the_proxys_address_applies_to_a_client_that_is_admitted(
    logins: Logins, monkeypatch: pytest.MonkeyPatch, rule: str
) -> None:
    monkeypatch.setattr("holdfast.proxy.client.parse_host", lambda _: ip_address("192.0.2.1"))
    logins.site.configure("host all app 192.0.2.1/32 scram-sha-256")
    assert await uses_socket(logins)
    logins.site.configure("host all app 192.0.2.1/32 scram-sha-256", rule)
    assert await logins.attempt(port=str(logins.site.primary.port)) is not None
    assert await logins.attempt() is not None


@pytest.mark.live
async def test_rules_that_the_server_has_not_loaded_select_tcp(logins: Logins) -> None:
    path = logins.site.primary.data / "pg_hba.conf"
    lenient = path.read_text()
    assert await uses_socket(logins)
    logins.site.configure("host all app all reject")
    path.write_text(lenient)
    assert "pg_hba.conf rejects" in str(await logins.attempt())
    assert await logins.attempt(port=str(logins.site.primary.port)) is not None

    path.write_text(f"{lenient}invalid\n")
    logins.site.reload()
    assert "pg_hba.conf rejects" in str(await logins.attempt())


@pytest.mark.live
@pytest.mark.parametrize("method", ["trust", "peer", "reject", "password"])
async def test_local_rule_that_changes_after_the_answer_selects_tcp(
    logins: Logins, monkeypatch: pytest.MonkeyPatch, method: str
) -> None:
    fix_answer(logins, monkeypatch, await ask_agent(logins))
    assert await uses_socket(logins)
    logins.site.configure(f"local all app {method}")
    assert not await uses_socket(logins)


@pytest.mark.live
async def test_planted_socket_receives_nothing(logins: Logins, monkeypatch: pytest.MonkeyPatch, tmp_path: Path) -> None:
    answer = await ask_agent(logins)
    fix_answer(logins, monkeypatch, answer.model_copy(update={"directory": str(tmp_path)}))
    assert not await uses_socket(logins)
    with socket.socket(socket.AF_UNIX) as planted:
        planted.bind(f"{tmp_path}/.s.PGSQL.{logins.site.primary.port}")
        planted.listen()
        assert not await uses_socket(logins)
        planted.setblocking(False)
        with planted.accept()[0] as accepted:
            assert accepted.recv(1) == b""


@pytest.mark.live
async def test_agent_without_the_route_selects_tcp(logins: Logins, monkeypatch: pytest.MonkeyPatch) -> None:
    assert await uses_socket(logins)
    monkeypatch.setattr("holdfast.proxy.endpoint.local_sockets.SOCKET_PATH", "/role/unknown")
    assert not await uses_socket(logins)


@pytest.mark.live
async def test_agent_that_does_not_answer_selects_tcp(logins: Logins, monkeypatch: pytest.MonkeyPatch) -> None:
    released = asyncio.Event()

    async def hang(login: SocketLogin) -> ServerSocket:
        await released.wait()
        return await RoleReader.find_socket(logins.reader, login)

    monkeypatch.setattr(logins.reader, "find_socket", hang)
    monkeypatch.setattr("holdfast.proxy.endpoint.local_sockets._ANSWER_TIMEOUT_MS", 50)
    assert not await uses_socket(logins)
    released.set()


@pytest.mark.live
async def test_standby_is_reached_according_to_its_own_rules(logins: Logins) -> None:
    site = logins.site
    standby = site.add_server("n2")
    site.configure()
    path = site.primary.data / "pg_hba.conf"
    path.write_text(f"local all app reject\n{path.read_text()}")
    site.reload()
    await logins.publish(standby, NodeState.STANDBY)
    assert not await uses_socket(logins)
    reader = await logins.connect(read=True)
    while not await fetch(reader, "select pg_is_in_recovery()"):
        await reader.close()
        reader = await logins.connect(read=True)
    assert await fetch(reader, IS_UNIX_SOCKET)


def test_connect_unix_checks_the_listener_and_does_not_block_on_full_backlog(tmp_path: Path) -> None:
    path = str(tmp_path / "s")
    pid = os.getpid()
    uid = os.geteuid()
    assert connect_unix(path, pid, uid) is None
    with socket.socket(socket.AF_UNIX) as listening:
        listening.bind(path)
        listening.listen(3)
        assert connect_unix(path, pid + 1, uid) is None
        assert connect_unix(path, pid, uid + 1) is None
        waiting = [connect_unix(path, pid, uid) for _ in range(4)]
        assert waiting[0] is not None
        assert waiting[-1] is None
        for sock in waiting:
            if sock is not None:
                sock.close()
