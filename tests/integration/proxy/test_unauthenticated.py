"""Limits of the proxy on connections that have not authenticated."""

import asyncio
import struct
from dataclasses import replace

import psycopg
import pytest
import trustme
from aiohttp import web
from structlog.testing import capture_logs

from holdfast.cluster.proxy_warnings import describe_restrictions
from holdfast.core.config.timeouts import ProxyTimeouts
from holdfast.core.model.cluster_state import NodeRecord, NodeState
from holdfast.core.model.commit_token import TokenResult, serialize_token_results
from holdfast.core.model.errors import ConfigurationError
from holdfast.core.model.lsn import Lsn
from holdfast.core.model.outcome import TransactionOutcome
from holdfast.core.pgwire import messages as m
from holdfast.core.pgwire.startup import TLS_REQUEST
from holdfast.proxy.endpoint.endpoint import EndpointKind
from holdfast.proxy.endpoint.impact import ImpactMonitor
from holdfast.proxy.net.limits import CONCURRENT_AUTH_QUERIES_MAX, PENDING_LOGINS_MIN
from holdfast.proxy.peers import PeerTokens
from holdfast.proxy.protocol.response_queue import CommitToken
from holdfast.proxy.run import Proxy
from holdfast.system.http_server import HttpRoute, HttpServer
from holdfast.system.sockets import listen
from tests.integration.proxy.test_auth_query import AUTH_USER, OTHER
from tests.integration.proxy.test_encryption import write_certificate
from tests.integration.proxy.test_login import login_error
from tests.support.flood import exchange, flood, read_until_closed
from tests.support.proxy.cluster import KEYS, Cluster, fetch, member, until
from tests.support.proxy.servers import USER, Server

pytestmark = pytest.mark.live

GSS_REQUEST = struct.pack("!II", 8, 80877104)
STARTUP = m.startup_message({"user": USER, "database": "app"})
STALLED = {
    "silent": b"",
    "partial-startup": STARTUP[:-1],
    "tls-handshake": TLS_REQUEST,
    "sasl": STARTUP,
    "console": m.startup_message({"user": USER, "database": "pgbouncer"}),
}
INVALID = {
    "repeated-ssl": TLS_REQUEST * 50,
    "repeated-gss": GSS_REQUEST * 8192,
    "alternating": (GSS_REQUEST + TLS_REQUEST) * 50,
    "oversized-startup": struct.pack("!II", 1 << 30, 3 << 16),
    "oversized-sasl": STARTUP + struct.pack("!cI", b"p", 60_000),
    "undersized-sasl": STARTUP + struct.pack("!cI", b"p", 0),
    "empty-sasl": STARTUP + struct.pack("!cI", b"p", 4) * 100,
}


async def start_with_tls(cluster: Cluster) -> Proxy:
    certificate, key = write_certificate(trustme.CA(), cluster.tmp_path, "proxy")
    return await cluster.start(tls_cert_file=certificate, tls_key_file=key, max_client_conn=2, admin_users=(USER,))


@pytest.mark.parametrize("name", INVALID)
async def test_invalid_handshake_closes_the_connection(cluster: Cluster, name: str) -> None:
    await cluster.start()
    received = await exchange(cluster.write_port, INVALID[name])
    assert b"08P01" in received
    assert not received.startswith(b"NNN")


@pytest.mark.parametrize("name", STALLED)
async def test_clients_log_in_during_a_flood_of_stalled_connections(
    cluster: Cluster, shared_primary: Server, name: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("holdfast.proxy.run.read_file_limit", lambda: 0)
    await cluster.serve(shared_primary, 1)
    proxy = await start_with_tls(cluster)
    async with await cluster.connect() as before, flood(cluster.read_port, [STALLED[name]] * 200) as sockets:
        await until(lambda: proxy.pending_logins.evicted == 200 - PENDING_LOGINS_MIN)
        await read_until_closed(sockets[0])
        async with await cluster.connect(sslmode="require") as during, await cluster.connect(dbname="pgbouncer"):
            assert await fetch(before, "select 1") == await fetch(during, "select 1") == 1
            assert "too many clients" in await login_error(cluster)
    await until(lambda: not proxy.clients and len(proxy.pending_logins) == 0)


async def test_silent_flood_does_not_displace_a_slow_login(cluster: Cluster, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("holdfast.proxy.run.read_file_limit", lambda: 0)
    proxy = await cluster.start()
    async with flood(cluster.write_port, [STARTUP]) as (slow,):
        assert b"SCRAM" in await asyncio.get_running_loop().sock_recv(slow, 1000)
        (client,) = proxy.clients
        async with flood(cluster.write_port, [b""] * 200):
            await until(lambda: proxy.pending_logins.evicted > 100)
            assert client in proxy.clients


async def test_login_storm_beyond_capacity_waits_and_respects_max_clients(
    cluster: Cluster, shared_primary: Server, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(Proxy, "_pending_capacity", lambda _: 8)
    monkeypatch.setattr("holdfast.proxy.run.EVICTIONS_PER_S", 0.1)
    await cluster.serve(shared_primary, 1)
    proxy = await cluster.start(pool_mode="transaction", default_pool_size=2, max_client_conn=35)
    results = await asyncio.gather(*(cluster.connect() for _ in range(40)), return_exceptions=True)
    connected = [result for result in results if isinstance(result, psycopg.AsyncConnection)]
    for connection in connected:
        await connection.close()
    assert (len(connected), proxy.pending_logins.evicted) == (35, 0)


async def test_login_timeout_applies_at_every_stage(cluster: Cluster, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(ProxyTimeouts, "client_login_timeout_ms", 1000)
    proxy = await start_with_tls(cluster)
    async with flood(cluster.write_port, STALLED.values()) as sockets:
        await asyncio.gather(*map(read_until_closed, sockets))
        await until(lambda: not proxy.clients)


async def test_bogus_cancels_and_packets_leave_no_state_and_few_log_lines(cluster: Cluster) -> None:
    proxy = await cluster.start()
    with capture_logs() as logs:
        async with flood(cluster.write_port, [m.cancel_request(1, b"none"), b"\xff" * 8] * 200) as sockets:
            await asyncio.gather(*map(read_until_closed, sockets))
    await until(lambda: not proxy.clients and not proxy._cancel_tasks)
    assert 0 < len(logs) < 100


async def test_unknown_users_neither_delay_known_ones_nor_churn_backends(
    cluster: Cluster, shared_primary: Server, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("holdfast.proxy.endpoint.auth_query.ABANDONED_AUTH_QUERY_TIMEOUT_S", 300)
    query = (
        "with delay as materialized (select case when $1::text <> 'other' then pg_advisory_xact_lock_shared(77) end) "
        "select rolname, rolpassword from delay left join pg_authid on rolname = $1"
    )
    blocked = "select pid from pg_locks where locktype = 'advisory' and objid = 77 and not granted"
    await cluster.serve(shared_primary, 1)
    proxy = await cluster.start(
        auth_user=AUTH_USER, auth_query=query, server_connect_timeout_ms=60_000, hold_timeout_ms=120_000
    )
    names = [m.startup_message({"user": f"invented{n}", "database": f"invented{n}"}) for n in range(50)]
    async with await cluster.connect(**OTHER) as holder:
        await holder.execute("select pg_advisory_lock(77)")
        async with flood(cluster.write_port, names):
            await until(
                lambda: (
                    len(proxy.pending_logins) == 50
                    and len(shared_primary.query(blocked)) >= CONCURRENT_AUTH_QUERIES_MAX
                )
            )
            await (await cluster.connect(**OTHER)).close()
            backends = {int(pid) for (pid,) in shared_primary.query(blocked)}
            assert len(backends) == CONCURRENT_AUTH_QUERIES_MAX
            assert b"invented" not in proxy.metrics()
        await until(lambda: len(proxy.pending_logins) == 0)
    (pool,) = proxy.endpoints[EndpointKind.WRITE].pools
    await until(lambda: pool.open_count == len(pool.idle))
    assert backends <= {server.process_id for server in pool.idle}
    assert "password authentication failed" in await login_error(cluster, user="invented", dbname="pgbouncer")


async def test_http_port_serves_only_the_listed_pages(cluster: Cluster) -> None:
    api = (await cluster.start()).ports.status_server
    assert set(api.pages) == {"/health", "/live", "/ready", "/status", "/metrics", "/openapi.json"}
    # test_cancel_forwarding.py checks that this route refuses anonymous requests.
    assert [(route.path, type(route.tokens)) for route in api.routes] == [("/peer", PeerTokens)]


async def test_commit_tracking_reports_a_missing_or_wrong_token(
    cluster: Cluster, shared_primary: Server, unused_port: int
) -> None:
    async def outcomes(request: web.Request) -> web.Response:
        return web.Response(body=serialize_token_results((TokenResult("a", TransactionOutcome.COMMITTED, "", ""),)))

    await cluster.serve(shared_primary, 1)
    record = NodeRecord(member("n1"), NodeState.PRIMARY, 1, "127.0.0.1", shared_primary.port, "")
    await cluster.dcs.put(KEYS.node("n1"), replace(record, api_url=f"http://127.0.0.1:{unused_port}").to_json())
    proxy, path = await cluster.start(), cluster.tmp_path / "token"
    assert not describe_restrictions(proxy.status())
    proxy.configure(cluster.settings(agent_token_file=None))
    assert "proxy.agent_token_file is not set" in str(describe_restrictions(proxy.status())[0])
    with pytest.raises(ConfigurationError, match=r"proxy\.agent_token_file: cannot read"):
        proxy.configure(cluster.settings(agent_token_file=path))
    agent = HttpServer({}, [HttpRoute("POST", "/outcomes", outcomes, ["right"])])
    await agent.start(await listen("127.0.0.1", unused_port, 8))
    try:
        for token, outcome in (("wrong", TransactionOutcome.UNKNOWN), ("right", TransactionOutcome.COMMITTED)):
            path.write_text(token)
            proxy.configure(cluster.settings(agent_token_file=path))
            async with asyncio.timeout(30):
                assert (
                    await proxy.endpoints[EndpointKind.WRITE].commit_tracker.resolve_outcome(
                        CommitToken("a", 1, Lsn(0), 0), 60_000
                    )
                    is outcome
                )
            assert ("rejected" in str(describe_restrictions(proxy.status()))) == (token == "wrong")
    finally:
        await agent.stop()


async def test_failed_background_task_is_restarted_and_shown(cluster: Cluster, monkeypatch: pytest.MonkeyPatch) -> None:
    restarted, failures = asyncio.Event(), [KeyError()]

    def look(_: ImpactMonitor) -> None:
        if failures:
            raise failures.pop()
        restarted.set()

    monkeypatch.setattr(ImpactMonitor, "sample", look)
    proxy = await cluster.start()
    await asyncio.wait_for(restarted.wait(), 30)
    assert 'background service "ImpactMonitor" failed' in str(describe_restrictions(proxy.status())[0])
