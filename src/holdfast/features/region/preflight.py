"""The checks before ``holdfast region add``. They change nothing, and report all reasons for a refusal together."""

import asyncio
import secrets
from collections.abc import AsyncIterator
from urllib.parse import urlsplit

from holdfast.api.client import ClusterClient
from holdfast.api.inventory import check_new_nodes
from holdfast.api.procedure.runner import list_procedures
from holdfast.api.procedure.types import ProcedureKind
from holdfast.api.proxy_status import query_proxies
from holdfast.cluster.proxy_warnings import parse_findings
from holdfast.core.model.cluster_state import ClusterState
from holdfast.core.model.errors import ConfigurationError, HoldfastError
from holdfast.core.model.host_facts import HOST_FACTS_PATH, HostFacts
from holdfast.core.model.topology import ProxyRecord
from holdfast.features.region.timeouts import RegionCommandTimeouts
from holdfast.features.region.types import CHECK_PATH, NodeCheck

_TIMEOUT_MS = RegionCommandTimeouts.request_timeout_ms
_EMPTY_HINT = "stop its services, empty its data, state and etcd directories, and start them without --bootstrap"


async def find_refusals(home: ClusterClient, state: ClusterState, standby: ClusterClient) -> AsyncIterator[str]:
    """Yield each reason, with its fix, why ``standby`` cannot follow ``home``, whose cluster state is ``state``."""

    def describe_data(identifier: str) -> str:
        if identifier == state.system_identifier:
            return f"a copy of {home.name} that may have diverged"
        return f"unrelated data (system identifier {identifier} instead of {state.system_identifier})"

    if (existing := await standby.read_cluster_state()) is not None:
        data = describe_data(existing.system_identifier)
        yield f"cluster {standby.name} already exists, with {data}: to discard it, {_EMPTY_HINT}"
        return
    if await list_procedures(home, ProcedureKind.UPGRADE):
        yield "a major upgrade is unfinished: finish or abort it; see `holdfast upgrade major status`"
    if state.has_sole_copy or state.is_single_node:
        yield f"{home.name} has no standby of its own, which it needs to take the primary back: add nodes first"
    if len(standby.nodes) == 1 and not (await home.read_policy()).allows_async_commit:
        yield f"{standby.name} has one node, which could not be promoted without a standby: add nodes"
    if ((await home.read_policy()).synchronous_node_count or 0) >= len(standby.nodes):
        yield f"{standby.name} has too few nodes for the policy's synchronous_node_count: add nodes, or lower it"
    for name, report in (await standby.fetch_required_reports(*standby.nodes)).items():
        if report is not None and report.system_identifier is not None:
            yield f"{name} of {standby.name} has {describe_data(report.system_identifier)}: {_EMPTY_HINT}"
    reports = await home.fetch_required_reports(*(name for name in state.voters if name in home.topology.addresses))
    versions = {name: report.version for name, report in reports.items() if report is not None}
    for response in await query_proxies(home):
        if response.status is None:
            continue
        if version := response.status.get("version"):
            versions[f"proxy {response.proxy.name}"] = version
        for finding in parse_findings(response.status):
            if finding.code == "agent_token_invalid":  # the proxy needs it to read the quorum LSN
                yield f"proxy {response.proxy.name} cannot relay replication: {finding}"
    if len(set(versions.values())) > 1:  # a version without regions could no longer read the cluster state
        listed = ", ".join(f"{name}: {version}" for name, version in versions.items())
        yield f"{home.name} runs several versions of Holdfast ({listed}): finish the upgrade"
    urls = [address.api_url for cluster in (home, standby) for address in cluster.topology.addresses.values()]
    proxies = [proxy.write_address for proxy in home.topology.proxies]
    if len({_is_loopback(url) for url in (*urls, *(f"//{address}" for address in proxies))}) > 1:
        yield "some agents or proxies listen only on loopback: set api.host, postgres.host and proxy.host"
    elif not proxies:
        yield f"{home.name} has no running proxy through which the relay could stream: start one"
    else:
        async for refusal in _compare_nodes(home, state.committed.leader.node, standby, proxies):
            yield refusal


def _is_loopback(url: str) -> bool:
    return ProxyRecord.build("", urlsplit(url).hostname or "", 0, 0, None).loopback_host is not None


async def _compare_nodes(
    home: ClusterClient, primary: str, standby: ClusterClient, proxies: list[str]
) -> AsyncIterator[str]:
    salt = secrets.token_hex(16)

    async def inspect(cluster: ClusterClient, name: str, proxies: list[str]) -> tuple[NodeCheck, int | None]:
        agent = cluster.agent_client(name)
        query = {"salt": salt, "proxies": " ".join(proxies)}
        check = await agent.call("POST", CHECK_PATH, NodeCheck.from_json, ConfigurationError, _TIMEOUT_MS, query)
        postgres = (await agent.get(HOST_FACTS_PATH, HostFacts.from_json, _TIMEOUT_MS)).postgres
        return check, postgres.version[0] if postgres and postgres.version else None

    (expected, major), *results = await asyncio.gather(
        inspect(home, primary, []), *(inspect(standby, name, proxies) for name in standby.nodes)
    )
    for name, (check, own_major) in zip(standby.nodes, results, strict=True):
        subject = f"{name} of {standby.name}"
        if own_major != major:
            yield f"{subject} has PostgreSQL {own_major} instead of {major}: install that, and set postgres.bin_dir"
        for setting in (setting for setting, digest in expected.digests.items() if check.digests[setting] != digest):
            yield f"{setting} of {subject} differs from that of {home.name}: copy the file, and restart the services"
        for problem in check.problems:
            yield f"{subject} cannot open a replication connection to {problem}: see `holdfast manual admin/regions`"
    agents = {f"{name} of {standby.name}": standby.agent_client(name) for name in standby.nodes}
    for reason in await check_new_nodes(home.agent_client(primary), agents):
        yield reason
    try:
        await home.client_for(standby.api_url(standby.nodes[0])).fetch_report(_TIMEOUT_MS)
    except HoldfastError as error:
        yield f"the agents of {standby.name} are unreachable with the settings of {home.name} ({error}): use one CA"
