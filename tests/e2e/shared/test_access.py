"""Access to a local cluster as `holdfast up` creates it."""

import ssl
from base64 import b64encode

import aiohttp
import psycopg
import pytest

from holdfast.dcs.etcd_gateway import build_tls_context
from holdfast_lab.sandbox.cluster import LocalCluster
from holdfast_lab.sandbox.configs import build_topology
from tests.support.e2e.fixtures import connect, current_leader


async def test_new_role_logs_in_and_only_the_superuser_uses_the_console(cluster: LocalCluster) -> None:
    port, leader = cluster.file.ports.write, await current_leader(cluster)
    async with await connect(cluster.superuser_dsn(leader, "postgres")) as admin:
        await admin.execute("create role newcomer login password 'pw'")
        try:
            await (await connect(f"host=127.0.0.1 port={port} user=newcomer password=pw dbname=app")).close()
        finally:
            await admin.execute("drop role newcomer")
    await (await connect(cluster.dsn(port, "postgres", "superuser", "pgbouncer"))).close()
    with pytest.raises(psycopg.OperationalError, match="not allowed to use the admin console"):
        await connect(cluster.dsn(port, "app", "app", "pgbouncer"))


async def test_etcd_refuses_a_local_user_without_the_secrets(cluster: LocalCluster) -> None:
    dcs, ports, key = cluster.settings.dcs, cluster.file.ports, f"/holdfast/{cluster.name}/intruder"
    body = {"key": b64encode(key.encode()).decode(), "value": "eA=="}
    with_certificate, without_certificate = build_tls_context(dcs), ssl.create_default_context(cafile=dcs.ca_file)
    assert with_certificate is not None
    async with aiohttp.ClientSession(raise_for_status=True) as http:
        for port in (ports.etcd_client, ports.etcd_peer):
            async with http.get(f"https://127.0.0.1:{port}/version", ssl=with_certificate):
                pass
            for base in (f"http://127.0.0.1:{port}", f"https://127.0.0.1:{port}"):
                with pytest.raises(aiohttp.ClientError):
                    await http.get(f"{base}/version", ssl=without_certificate)
                with pytest.raises(aiohttp.ClientError):
                    await http.post(f"{base}/v3/kv/put", json=body, ssl=without_certificate)
    assert await cluster.dcs().get(key) is None
    keys = list(cluster.layout.root.rglob("*.key"))
    assert keys
    assert not any(path.stat().st_mode & 0o077 for path in keys)


async def test_read_token_does_not_reveal_scram_secrets(cluster: LocalCluster) -> None:
    url = build_topology(cluster.file).addresses[await current_leader(cluster)].api_url
    async with aiohttp.ClientSession() as http:

        async def get(path: str, token: str) -> tuple[int, bool]:
            headers = {"Authorization": f"Bearer {cluster.layout.read_secret(token)}"}
            async with http.get(f"{url}/v1{path}", headers=headers) as response:
                return response.status, "SCRAM-SHA-256$" in await response.text()

        assert await get("/role?name=app", "auth-token") == (200, True)
        assert await get("/role?name=app", "read-token") == (403, False)
        assert await get("/events", "auth-token") == (403, False)
