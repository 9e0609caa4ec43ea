"""The steps that replace the CA, the certificates and the API tokens of a cluster (docs/admin/security.md)."""

from __future__ import annotations

import asyncio
import secrets
import signal
import ssl
from dataclasses import dataclass
from functools import partial
from pathlib import Path

import aiohttp

from holdfast.api.agent_client import AgentClient
from holdfast.drill.errors import FaultInjectionError
from holdfast.drill.hosts.cluster import NamespaceCluster
from holdfast.drill.hosts.probes import query_value, wait_until
from holdfast.drill.scenario import DrillAction, DrillContext
from holdfast.model.errors import ConfigurationError
from holdfast.pgwire.startup import TLS_REQUEST
from holdfast.sandbox.certificates import list_certificate_holders
from holdfast.sandbox.processes import ProcessHandle
from holdfast.security.pki import CertificateAuthority
from holdfast.security.renewal import CertificateFile
from holdfast.system.files import write_atomically

_TIMEOUT_S = 60.0


def _get_new_ca_dir(cluster: NamespaceCluster) -> Path:
    return cluster.layout.secrets / "new-ca"


@dataclass(frozen=True, slots=True)
class TrustNewCa(DrillAction):
    """Replacement of every CA bundle, followed by a rolling restart of etcd, which reads its bundle only once."""

    keep_old: bool

    @property
    def description(self) -> str:
        change = "a new CA is added to" if self.keep_old else "the old CA is removed from"
        return f"{change} every bundle, and the etcd members are restarted in turn"

    async def perform(self, context: DrillContext) -> None:
        cluster = context.namespace_cluster
        if self.keep_old:
            CertificateAuthority.create(cluster.name).save(_get_new_ca_dir(cluster))
        directories = [_get_new_ca_dir(cluster), *[cluster.layout.ca_dir] * self.keep_old]
        bundle = "".join(CertificateAuthority.load(directory).certificate_pem for directory in directories)
        for name in list_certificate_holders(cluster.file):
            write_atomically(cluster.layout.tls_settings(name).ca_file, bundle, None, 0o644)
        for node in cluster.nodes:
            member = cluster.dcs_member(node)
            if member is None or not member.send_signal(signal.SIGTERM):
                raise FaultInjectionError(f"no etcd member is running on {node}")
            if not await wait_until(partial(_has_restarted, cluster, node, member), _TIMEOUT_S, interval_s=0.2):
                raise FaultInjectionError(f"the etcd member on {node} was not healthy after {_TIMEOUT_S:g} s")

    async def verify(self, context: DrillContext) -> str:
        await query_value(context.cluster.write_dsn, "SELECT 1", _TIMEOUT_S)
        return "a new client connects with the changed bundle"


async def _has_restarted(cluster: NamespaceCluster, node: str, previous: ProcessHandle) -> bool:
    url = cluster.file.url(cluster.file.address(node), cluster.file.ports.etcd_client)
    if previous.is_alive():
        return False
    try:
        async with cluster.http().get(f"{url}/health") as response:
            return response.status == 200
    except (aiohttp.ClientError, OSError):
        return False


@dataclass(frozen=True, slots=True)
class RenewCertificates(DrillAction):
    """Equivalent of `holdfast certificates renew` with the CA from `TrustNewCa`."""

    description = "every certificate and key is replaced"

    async def perform(self, context: DrillContext) -> None:
        cluster = context.namespace_cluster
        authority = CertificateAuthority.load(_get_new_ca_dir(cluster))
        for name in list_certificate_holders(cluster.file):
            await asyncio.to_thread(CertificateFile.read(cluster.layout.tls_settings(name).cert_file).write, authority)

    async def verify(self, context: DrillContext) -> str:
        cluster = context.namespace_cluster
        file, ports, tls = cluster.file, cluster.file.ports, cluster.settings.tls
        assert tls is not None
        new_only = ssl.create_default_context(cafile=_get_new_ca_dir(cluster) / "ca.crt")
        new_only.load_cert_chain(tls.cert_file, tls.key_file)
        listeners = [(name, port, True) for name in file.proxies for port in (ports.write, ports.read)]
        listeners += [(name, ports.proxy_api, False) for name in file.proxies]
        for name, node in ports.nodes.items():
            listeners += [(name, node.postgres, True), (name, node.api, False), (name, ports.etcd_client, False)]
        for name, port, is_postgres in listeners:
            check = partial(_completes_handshake, new_only, file.address(name), port, is_postgres)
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
        cluster = context.namespace_cluster
        context.save("old token", cluster.layout.read_secret("api-token"))
        for name in ("api-token", "read-token", "auth-token"):
            old, new = cluster.layout.read_secret(name), secrets.token_urlsafe(24)
            for text in (f"{old}\n{new}\n", f"{new}\n{old}\n", f"{new}\n"):
                write_atomically(cluster.layout.secret_file(name), text, None)
                await asyncio.sleep(1.0)  # each state lasts for several polls between the agents

    async def verify(self, context: DrillContext) -> str:
        cluster = context.namespace_cluster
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
