"""The commands of the manual's page on authentication, on the hosts that ``holdfast init`` sets up."""

import asyncio
import re
import shlex
import shutil
import socket
from collections.abc import AsyncIterator
from contextlib import AsyncExitStack
from pathlib import Path

import psycopg
import pytest
from psycopg.conninfo import conninfo_to_dict, make_conninfo

from holdfast.system.security.pki import CertificateAuthority
from holdfast_lab.drill.hosts.cluster import READ_PORT, WRITE_PORT, HostCluster, host_cluster
from tests.support.e2e.fixtures import connect
from tests.support.logins import CompanyCa, Directory, needs_slapd, present
from tests.support.project_files import ROOT
from tests.support.proxy.cluster import fetch, until
from tests.support.proxy.logins import BOB, LEGACY, MD5_SECRET
from tests.support.tls import write_credentials

pytestmark = [pytest.mark.live, pytest.mark.timeout(900), needs_slapd]

PAGE = (ROOT / "docs/admin/authentication.md").read_text()
ROLES, LDAP, ON_NODES, ON_PROXIES, CERTIFICATES, REVOKE = re.findall(r"```(?:sh|sql)\n(.*?)```", PAGE, re.DOTALL)


@pytest.fixture
async def cluster(network: None) -> AsyncIterator[HostCluster]:
    async with host_cluster(progress=print, proxy_workers=2) as cluster:
        yield cluster
        print(cluster.bed.format_logs(80))


async def run_on_hosts(cluster: HostCluster, script: str, files: dict[str, Path]) -> None:
    for host in cluster.hosts.values():
        for name, source in files.items():
            shutil.copy(source, host.path(f"/root/{name}"))
        await asyncio.to_thread(host.run, script)


async def set_up(cluster: HostCluster, ca: CompanyCa, tmp_path: Path, stack: AsyncExitStack) -> None:
    with socket.socket(type=socket.SOCK_DGRAM) as probe:
        probe.connect((conninfo_to_dict(cluster.app_dsn(["n1"], WRITE_PORT))["host"], WRITE_PORT))
        address = probe.getsockname()[0]
    tls = write_credentials(tmp_path / "tls", CertificateAuthority.create("directory"), names=(address,))
    directory = Directory(tmp_path, tls, address)
    stack.callback(directory.stop)
    directory.start(bob="sesame")
    await cluster.sql(f"{ROLES} CREATE ROLE legacy LOGIN PASSWORD '{MD5_SECRET}'")
    trust = (
        "install -m 644 ldap.crt /etc/holdfast/\necho TLS_CACERT /etc/holdfast/ldap.crt > /var/lib/holdfast/data/ldaprc"
    )
    await run_on_hosts(cluster, trust, {"ldap.crt": tls.ca_file})
    await run_on_hosts(cluster, ON_NODES, {"company-ca.crt": ca.ca_file, "company.crl": ca.crl_file})
    await run_on_hosts(cluster, ON_PROXIES, {"proxy-login.pem": ca.issue("CN=holdfast-proxy")})
    commands = LDAP.replace("ldap.example.com", f"{address} ldapport={directory.port}") + CERTIFICATES
    for command in [*commands.splitlines(), "holdfast config set --hba 'hostssl all legacy all md5'"]:
        done = await cluster.holdfast(*shlex.split(command)[1:])
        assert done.returncode == 0, done.stderr


async def test_documented_logins_survive_the_loss_of_the_primary_host(cluster: HostCluster, tmp_path: Path) -> None:
    ca = CompanyCa(tmp_path / "company")
    async with AsyncExitStack() as stack:
        await set_up(cluster, ca, tmp_path, stack)
        done = await cluster.holdfast("config", "set", "--hba", "host all all all ldap ldapbindpasswd=hunter2")
        assert "postgres.hba" in done.stderr
        ((primary,),) = await cluster.sql("SHOW cluster_name")
        survivor = next(name for name in cluster.hosts if name != primary)
        certificate = ca.issue("CN=alice@example.com")
        alice = {"user": "alice", **present(certificate)}
        sessions = [
            await stack.enter_async_context(await connect(make_conninfo(cluster.app_dsn([survivor], port), **client)))
            for client in (alice, BOB, LEGACY)
            for port in (WRITE_PORT, READ_PORT) * 3  # the kernel chooses the workers
        ]

        async def is_sleeping() -> bool:
            return bool(await cluster.sql("SELECT 1 FROM pg_stat_activity WHERE wait_event = 'PgSleep'"))

        for session in sessions[::2]:
            statement = asyncio.create_task(fetch(session, "SELECT pg_sleep(600)"))
            await until(is_sleeping)
            await session.cancel_safe()
            with pytest.raises(psycopg.errors.QueryCanceled):
                await statement

        ca.revoke(certificate)
        await run_on_hosts(cluster, REVOKE, {"company.crl": ca.crl_file})
        for port in (WRITE_PORT, 5432):
            with pytest.raises(psycopg.OperationalError):
                await connect(make_conninfo(cluster.app_dsn([survivor], port), **alice))

        await asyncio.to_thread(cluster.hosts[primary].power_off)
        for session in sessions:
            assert await fetch(session, "SELECT session_user") == session.info.user
            assert await fetch(session, "SHOW cluster_name") != primary
        renewed = {"user": "alice", **present(ca.issue("CN=alice@example.com"))}
        dsn = cluster.app_dsn([survivor], WRITE_PORT)
        for client in (renewed, BOB, LEGACY) * 3:
            await (await connect(make_conninfo(dsn, **client))).close()
            with pytest.raises(psycopg.OperationalError):
                await connect(make_conninfo(dsn, **alice))
        logs = cluster.hosts[survivor].read_log()
        assert "sesame" not in logs
        assert MD5_SECRET not in logs
