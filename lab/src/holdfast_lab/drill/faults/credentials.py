"""The steps that replace the CA, the certificates and the API tokens of a cluster (docs/admin/security.md)."""

import asyncio
import secrets
import ssl
from dataclasses import dataclass
from functools import partial
from pathlib import Path

import aiohttp

from holdfast.api.agent_client import AgentClient
from holdfast.core.model.errors import ConfigurationError
from holdfast.core.pgwire.startup import TLS_REQUEST
from holdfast.system.account import OsUser
from holdfast.system.files import read_secret, write_atomically
from holdfast.system.security.pki import CertificateAuthority
from holdfast.system.security.renewal import CertificateFile
from holdfast_lab.drill.errors import FaultInjectionError
from holdfast_lab.drill.hosts.cluster import (
    API_PORT,
    DCS_PORT,
    POSTGRES_PORT,
    PROXY_API_PORT,
    READ_PORT,
    WRITE_PORT,
    HostCluster,
)
from holdfast_lab.drill.hosts.probes import query_value, wait_until
from holdfast_lab.drill.scenario import DrillAction, DrillContext
from holdfast_lab.sandbox.processes import ProcessHandle

_TIMEOUT_S = 60.0


def _get_new_ca_dir(cluster: HostCluster) -> Path:
    return cluster.bed.root / "new-ca"


def _list_copies(cluster: HostCluster, name: str) -> list[Path]:
    """Return the operator's file of this name, and those that are installed on the hosts."""
    installed = [path for host in cluster.hosts.values() for path in host.disk.glob(f"etc/holdfast/{name}")]
    return [*cluster.directory.glob(f"operator/{name}"), *installed]


def _replace_copies(cluster: HostCluster, name: str, text: str) -> None:
    for path in _list_copies(cluster, name):
        status = path.stat()
        write_atomically(path, text, OsUser(str(status.st_uid), status.st_uid, status.st_gid), status.st_mode & 0o777)


@dataclass(frozen=True, slots=True)
class TrustNewCa(DrillAction):
    """Replacement of every CA bundle, followed by a rolling restart of etcd, which reads its bundle only once."""

    keep_old: bool

    @property
    def description(self) -> str:
        change = "a new CA is added to" if self.keep_old else "the old CA is removed from"
        return f"{change} every bundle, and the etcd members are restarted in turn"

    async def perform(self, context: DrillContext) -> None:
        cluster = context.host_cluster
        if self.keep_old:
            CertificateAuthority.create(cluster.name).save(_get_new_ca_dir(cluster))
        directories = [_get_new_ca_dir(cluster), *[cluster.directory / "ca"] * self.keep_old]
        bundle = "".join(CertificateAuthority.load(directory).certificate_pem for directory in directories)
        _replace_copies(cluster, "ca.crt", bundle)
        for node in cluster.nodes:
            member = await asyncio.to_thread(cluster.dcs_member, node)
            if member is None:
                raise FaultInjectionError(f"no etcd member is running on {node}")
            await asyncio.to_thread(cluster.hosts[node].run, "systemctl restart holdfast-etcd")
            if not await wait_until(partial(_has_restarted, cluster, node, member), _TIMEOUT_S, interval_s=0.2):
                raise FaultInjectionError(f"the etcd member on {node} was not healthy after {_TIMEOUT_S:g} s")

    async def verify(self, context: DrillContext) -> str:
        await query_value(context.cluster.write_dsn, "SELECT 1", _TIMEOUT_S)
        return "a new client connects with the changed bundle"


async def _has_restarted(cluster: HostCluster, node: str, previous: ProcessHandle) -> bool:
    url = cluster.dcs_url(node)
    if previous.is_alive():
        return False
    try:
        async with cluster.http().get(f"{url}/health") as response:
            return response.status == 200
    except aiohttp.ClientError, OSError:
        return False


@dataclass(frozen=True, slots=True)
class RenewCertificates(DrillAction):
    """Equivalent of `holdfast cluster certificates renew` with the CA from `TrustNewCa`."""

    description = "every certificate and key is replaced"

    async def perform(self, context: DrillContext) -> None:
        cluster = context.host_cluster
        authority = CertificateAuthority.load(_get_new_ca_dir(cluster))
        for path in (*_list_copies(cluster, "tls.crt"), *_list_copies(cluster, "proxy.crt")):
            await asyncio.to_thread(CertificateFile.read(path).write, authority)

    async def verify(self, context: DrillContext) -> str:
        cluster = context.host_cluster
        tls = cluster.settings.tls
        assert tls is not None
        new_only = ssl.create_default_context(cafile=_get_new_ca_dir(cluster) / "ca.crt")
        new_only.load_cert_chain(tls.cert_file, tls.key_file)
        listeners = [(name, port, True) for name in cluster.proxies for port in (WRITE_PORT, READ_PORT)]
        listeners += [(name, PROXY_API_PORT, False) for name in cluster.proxies]
        for name in cluster.nodes:
            listeners += [(name, POSTGRES_PORT, True), (name, API_PORT, False), (name, DCS_PORT, False)]
        for name, port, is_postgres in listeners:
            check = partial(_completes_handshake, new_only, cluster.hosts[name].address, port, is_postgres)
            if not await wait_until(check, _TIMEOUT_S, interval_s=0.2):
                context.record_problem(f"port {port} of {name} presents no certificate of the new CA")
        return f"{len(listeners)} ports were checked for a certificate of the new CA"


async def _completes_handshake(context: ssl.SSLContext, host: str, port: int, is_postgres: bool) -> bool:
    try:
        async with asyncio.timeout(_TIMEOUT_S):
            reader, writer = await asyncio.open_connection(host, port)
            try:
                if is_postgres:
                    writer.write(TLS_REQUEST)
                    await reader.read(1)
                await writer.start_tls(context, server_hostname=host)
            finally:
                writer.close()
    except OSError:
        return False
    return True


@dataclass(frozen=True, slots=True)
class RotateTokens(DrillAction):
    """Replacement of the API tokens in three steps: accept the new one, send it, and remove the old one."""

    description = "all three API tokens are replaced"

    async def perform(self, context: DrillContext) -> None:
        cluster = context.host_cluster
        context.save("old token", read_secret(cluster.directory / "secrets/api-token"))
        for name in ("api-token", "read-token", "auth-token"):
            old = read_secret(cluster.directory / "secrets" / name)
            new = secrets.token_urlsafe(24)
            for text in (f"{old}\n{new}\n", f"{new}\n{old}\n", f"{new}\n"):
                _replace_copies(cluster, name, text)
                await asyncio.sleep(1.0)  # each state lasts for several polls between the agents

    async def verify(self, context: DrillContext) -> str:
        cluster = context.host_cluster
        old_headers = {"Authorization": f"Bearer {context.saved['old token']}"}
        for node in cluster.nodes:
            await cluster.agent_client(node).fetch_topology()
            try:
                await AgentClient(cluster.http(), cluster.api_url(node), old_headers).fetch_topology()
            except ConfigurationError:
                continue
            context.record_problem(f"the agent of {node} still accepts the old token")
        await query_value(cluster.write_dsn, "SELECT 1", _TIMEOUT_S)
        return "every agent was asked with the new and with the old token, and a new client logged in"
