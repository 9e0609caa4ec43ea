"""Access to a local cluster as `holdfast up` creates it."""

from __future__ import annotations

import aiohttp
import psycopg
import pytest

from holdfast.sandbox.cluster import LocalCluster
from holdfast.sandbox.configs import build_topology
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
