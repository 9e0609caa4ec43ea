"""A sidecar proxy on an installed host: what it serves, and what its credentials let an attacker do."""

import asyncio
import json
import shutil
import signal
import time
from collections.abc import AsyncIterator
from contextlib import suppress
from typing import Any

import aiohttp
import psycopg
import pytest

from holdfast.agent.api_operations import SIDECAR_PATHS
from holdfast.core.config.settings import ProxySettings, parse_settings
from holdfast.core.config.timeouts import Timeouts
from holdfast.core.model.dcs_keys import DcsKeys
from holdfast.core.model.errors import ConfigurationError, DcsUnavailableError
from holdfast.core.model.role_lookup import LOGIN_PATHS
from holdfast.core.pgwire.md5 import compute_md5_response
from holdfast.dcs.etcd import EtcdDcs
from holdfast.system.security.http_client import create_session
from holdfast_lab.drill.cdc.scenario import wait_for_primary
from holdfast_lab.drill.hosts.cluster import SIDECAR_HOST, WRITE_PORT, HostCluster, host_cluster
from holdfast_lab.drill.hosts.probes import probe_connection, wait_until
from holdfast_lab.sandbox.layout import APP_USER

pytestmark = [pytest.mark.live, pytest.mark.timeout(900)]

MD5_SECRET = "md5" + "0" * 32


@pytest.fixture
async def cluster(network: None) -> AsyncIterator[HostCluster]:
    async with host_cluster(progress=print, with_sidecar=True) as cluster:
        yield cluster
        print(cluster.bed.format_logs(40))


async def connect(cluster: HostCluster, **options: Any) -> psycopg.Connection[Any]:
    call = cluster.hosts[SIDECAR_HOST].call
    return await asyncio.to_thread(call, lambda: psycopg.connect(cluster.sidecar_dsn, **options))


class Attacker:
    """The holder of a copy of all files on the sidecar's host."""

    def __init__(self, cluster: HostCluster) -> None:
        self.files = cluster.bed.root / "stolen"
        shutil.copytree(cluster.hosts[SIDECAR_HOST].path("/etc/holdfast"), self.files)
        text = (self.files / "proxy.toml").read_text().replace("/etc/holdfast", str(self.files))
        self.settings = parse_settings(text, ProxySettings, "proxy.toml")
        self.token = (self.files / "sidecar-token").read_text().strip()
        self.address = cluster.hosts["n1"].address

    async def request(self, method: str, path: str, body: object = None) -> tuple[int, str]:
        url = f"https://{self.address}:8008/v1{path}"
        async with (
            create_session(self.settings.tls, aiohttp.ClientTimeout(30)) as session,
            session.request(method, url, json=body, headers={"Authorization": f"Bearer {self.token}"}) as response,
        ):
            return response.status, await response.text()

    async def look_up(self, role: str) -> Any:
        return json.loads((await self.request("GET", f"/role?name={role}"))[1])

    async def can_write(self, *keys: str) -> list[str]:
        written = []
        dcs = EtcdDcs(self.settings.dcs, "main", Timeouts())
        for key in keys:
            with suppress(ConfigurationError, DcsUnavailableError):
                await dcs.put(key, b"forged")
                written.append(key)
        await dcs.close()
        return written


async def change_file(cluster: HostCluster, roles: list[str] | None) -> None:
    """Change the sidecar's roles or remove it, and install the files of the nodes."""
    path = cluster.bed.root / "cluster.json"
    declared = json.loads(path.read_text())
    declared["hosts"][SIDECAR_HOST]["roles"] = roles
    if roles is None:
        del declared["hosts"][SIDECAR_HOST]
    path.write_text(json.dumps(declared))
    done = await cluster.holdfast("init", str(cluster.directory), "--file", str(path))
    assert done.returncode == 0, done.stderr
    for node in cluster.nodes:
        shutil.rmtree(cluster.hosts[node].path(f"/root/{node}"))
        cluster.copy_files(cluster.hosts[node])
        assert "pending restart" not in await asyncio.to_thread(cluster.hosts[node].run, f"{node}/install.sh")


async def test_credentials_reach_only_the_declared_roles(cluster: HostCluster) -> None:
    await cluster.sql(f"CREATE ROLE other LOGIN PASSWORD 'known'; CREATE ROLE old LOGIN PASSWORD '{MD5_SECRET}'")
    (await connect(cluster)).close()
    with pytest.raises(psycopg.OperationalError, match="password authentication failed"):
        await connect(cluster, user="other", password="known")
    assert await probe_connection(cluster.hosts[SIDECAR_HOST].address, WRITE_PORT) == "refused"

    attacker = Attacker(cluster)
    stolen = "".join(path.read_text() for path in attacker.files.iterdir())
    assert [path.name for path in cluster.directory.glob("secrets/*") if path.read_text().strip() in stolen] == []
    assert (await attacker.look_up(APP_USER))["secret"].startswith("SCRAM-SHA-256$")
    for role in ("other", "old", "postgres", "holdfast_replication"):
        assert await attacker.look_up(role) == await attacker.look_up("missing")
        with pytest.raises(psycopg.OperationalError, match=r"authentication failed|pg_hba"):
            psycopg.connect(
                f"sslcert={attacker.files}/proxy.crt sslkey={attacker.files}/proxy.key",
                host=attacker.address,
                user=role,
                password=attacker.token,
            )
    proof = {"salt_hex": "00000000", "response": compute_md5_response(MD5_SECRET, bytes(4)).decode()}
    assert MD5_SECRET not in (await attacker.request("POST", "/role/check", {"role": "old", "proof": proof}))[1]

    paths = json.loads((await attacker.request("GET", "/openapi.json"))[1])["paths"]
    protected = [(m.upper(), path) for path, methods in paths.items() for m in methods if methods[m]["security"]]
    assert ("POST", "/switchover") in protected
    for method, path in protected:
        if path not in (*SIDECAR_PATHS, *LOGIN_PATHS):
            assert (await attacker.request(method, path))[0] == 403, path

    keys = DcsKeys(cluster.name)
    names = {key + "x" if key.endswith("/") else key for key in vars(keys).values() if isinstance(key, str)}
    names |= {*(f"{prefix}x" for prefix in keys.list_proxy_prefixes()), *keys.list_proxy_prefixes("other@")}
    assert {keys.cluster_state, keys.policy, keys.config, keys.proxy_epoch("x")} <= names
    assert await attacker.can_write(*names) == []
    own_key = keys.proxy_address(f"{SIDECAR_HOST}@x")
    assert await attacker.can_write(own_key)

    await change_file(cluster, ["other"])
    assert (await attacker.look_up(APP_USER))["secret"] is None
    (await connect(cluster, user="other", password="known")).close()

    await change_file(cluster, None)
    assert (await attacker.request("GET", "/role?name=other"))[0] == 401

    async def is_locked_out() -> bool:
        return not await attacker.can_write(own_key)

    assert await wait_until(is_locked_out, 60, interval_s=0.5)
    assert (await cluster.holdfast("status")).returncode == 0


async def test_transaction_is_replayed_and_commit_is_resolved_after_a_crash(cluster: HostCluster) -> None:
    await cluster.sql(f"CREATE TABLE t (n int); GRANT ALL ON t TO {APP_USER}")
    with await connect(cluster) as open_session, await connect(cluster) as committing:
        open_session.execute("INSERT INTO t VALUES (1)")
        committing.execute("INSERT INTO t VALUES (2)")
        ((pid,),) = await cluster.sql(
            f"SELECT pid FROM pg_stat_activity WHERE usename = '{APP_USER}' AND backend_xid IS NOT NULL "
            "ORDER BY xact_start DESC LIMIT 1"
        )
        backend = cluster.hosts["n1"].find_process(pid)
        assert backend is not None
        backend.send_signal(signal.SIGSTOP)
        commit = asyncio.create_task(asyncio.to_thread(committing.commit))

        async def has_received_commit() -> bool:
            queues = await asyncio.to_thread(cluster.hosts["n1"].run, "ss -Htn state established sport = :5432")
            address = cluster.hosts[SIDECAR_HOST].address
            return any(address in line and line.split()[0] != "0" for line in queues.splitlines())

        assert await wait_until(has_received_commit, 30)
        await cluster.kill_postgres("n1")
        await commit
        await asyncio.to_thread(open_session.commit)
    assert await cluster.sql("SELECT n FROM t ORDER BY n") == [(1,), (2,)]


async def test_frozen_sidecar_with_an_open_transaction_delays_a_switchover_by_a_lease(cluster: HostCluster) -> None:
    async def switch_over() -> float:
        await wait_for_primary(cluster)
        started_s = time.monotonic()
        done = await cluster.holdfast("switchover")
        assert done.returncode == 0, done.stderr
        return time.monotonic() - started_s

    await cluster.sql(f"CREATE TABLE t (n int); GRANT ALL ON t TO {APP_USER}")
    usual_s = await switch_over()
    await wait_for_primary(cluster)
    session = await connect(cluster)
    session.execute("INSERT INTO t VALUES (1)")
    assert "sidecars    1 running" in (await cluster.holdfast("status", "--verbose")).stdout  # it has reported by now
    frozen = cluster.hosts[SIDECAR_HOST].freeze()
    delay_s = await switch_over() - usual_s
    print(f"the switchover took {usual_s:.1f} s, and {delay_s:.1f} s more with the frozen sidecar")
    assert delay_s < Timeouts().proxy_lease_s + 1.5  # etcd expires a lease late, and the duration of a command varies
    await wait_for_primary(cluster)
    assert (await cluster.holdfast("status")).returncode == 0
    frozen.thaw()
    await asyncio.to_thread(session.commit)
    session.close()
    assert await cluster.sql("SELECT n FROM t") == [(1,)]
