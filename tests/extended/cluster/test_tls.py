"""A cluster with TLS on every link."""

import asyncio
from collections.abc import AsyncIterator
from pathlib import Path

import aiohttp
import psycopg
import pytest

from holdfast.api.requests import record_audit_event, send_request
from holdfast.cluster.status import read_status
from holdfast.system.security.http_client import create_session
from holdfast.system.security.pki import CertificateAuthority
from holdfast_lab.sandbox.cluster import LocalCluster
from holdfast_lab.sandbox.layout import remove_cluster
from holdfast_lab.sandbox.prerequisites import find_server_user, make_temporary_root
from tests.support.e2e.fixtures import TIMEOUT_S, connect, current_leader, wait_for_events, wait_until_healthy
from tests.support.ports import next_window
from tests.support.tls import write_credentials


@pytest.fixture
async def secured() -> AsyncIterator[LocalCluster]:
    next_window()
    root = make_temporary_root(2, find_server_user())
    cluster = LocalCluster.create(root, nodes=2, temporary=True, witness=True, tls=True)
    try:
        cluster.start()
        await cluster.wait_until_serving(lambda step: None)
        await cluster.wait_until_proxy_ready()
        await wait_until_healthy(cluster)
        yield cluster
    finally:
        await cluster.stop()
        await cluster.close()
        remove_cluster(cluster.layout)


async def test_every_link_is_verified(secured: LocalCluster, tmp_path: Path) -> None:
    leader = await current_leader(secured)
    await check_refusals(secured, leader, tmp_path)
    await check_sessions_are_encrypted(secured, leader)
    await check_expiry_is_reported(secured)

    await send_request(secured, "/policy", {"max_failover_lag_bytes": 123_456})
    author = "operator (certificate; "
    await wait_for_events(secured, lambda events: any(author in str(e.detail.get("author")) for e in events))
    await record_audit_event(secured, "incident.reported", incident=1, files=[])
    (direct,) = [event for event in await secured.events() if event.kind == "incident.reported"]
    assert str(direct.detail["author"]).startswith(author)

    await secured.kill_postgres(leader)
    await wait_for_events(secured, lambda events: any(event.epoch > 1 for event in events))
    await wait_until_healthy(secured)
    await check_sessions_are_encrypted(secured, await current_leader(secured))


async def check_refusals(cluster: LocalCluster, leader: str, tmp_path: Path) -> None:
    untrusted = write_credentials(tmp_path / "untrusted", CertificateAuthority.create("other"))
    for dsn in (cluster.write_dsn, cluster.read_dsn, await cluster.direct_dsn(leader)):
        with pytest.raises(psycopg.OperationalError, match="FATAL"):
            await psycopg.AsyncConnection.connect(dsn, sslmode="disable")
        with pytest.raises(psycopg.OperationalError, match="certificate verify failed"):
            await psycopg.AsyncConnection.connect(dsn, sslrootcert=str(untrusted.ca_file))
    urls = [address.api_url for address in cluster.topology.addresses.values()]
    urls += [str(cluster.topology.proxies[0].api_url), *cluster.settings.dcs.endpoints]
    async with aiohttp.ClientSession() as plain, create_session(untrusted, plain.timeout) as wrong:
        for url in urls:
            assert (await cluster.http().get(f"{url}/metrics", timeout=plain.timeout)).status == 200
            with pytest.raises(aiohttp.ClientError):
                await plain.get(f"{url.replace('https', 'http')}/metrics", raise_for_status=True)
            with pytest.raises(aiohttp.ClientConnectorCertificateError):
                await wrong.get(f"{url}/metrics")


async def check_sessions_are_encrypted(cluster: LocalCluster, leader: str) -> None:
    async with await connect(cluster.write_dsn) as client, await connect(await cluster.direct_dsn(leader)) as admin:
        sleeping = asyncio.create_task(client.execute("SELECT pg_sleep(600)"))
        query = """
            SELECT usename, ssl OR client_port = -1, wait_event FROM pg_stat_activity JOIN pg_stat_ssl USING (pid)
             WHERE client_port > 0 OR usename = 'app'
        """  # the proxy reaches a server on its own host through the Unix socket
        rows: list[tuple[object, ...]] = []
        async with asyncio.timeout(TIMEOUT_S):
            while ("app", True, "PgSleep") not in rows:
                rows = await (await admin.execute(query)).fetchall()
                await asyncio.sleep(0.05)
        assert {row[:2] for row in rows} == {("app", True), ("postgres", True), ("holdfast_replication", True)}
        await client.cancel_safe(timeout=TIMEOUT_S)
        with pytest.raises(psycopg.errors.QueryCanceled):
            await sleeping


async def check_expiry_is_reported(cluster: LocalCluster) -> None:
    for name in ("n1", "w1", "proxy"):
        directory = cluster.layout.tls_settings(name).cert_file.parent
        write_credentials(directory, CertificateAuthority.load(cluster.layout.ca_dir), validity_days=20)
    async with asyncio.timeout(TIMEOUT_S):
        while str((await read_status(cluster)).to_dict()).count("expires within 30 days") < 3:  # noqa: ASYNC110
            await asyncio.sleep(0.1)
    for url in (cluster.api_url("n1"), cluster.topology.proxies[0].api_url):
        metrics = await (await cluster.http().get(f"{url}/metrics", timeout=aiohttp.ClientTimeout(TIMEOUT_S))).text()
        assert 'holdfast_certificate_expiry_timestamp_seconds{certificate="host"}' in metrics
