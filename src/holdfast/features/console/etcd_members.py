"""The present health of each etcd member. The rehearsals, which the status uses, can be half a minute old."""

import asyncio
from collections import Counter
from http import HTTPStatus

import aiohttp

from holdfast.api.client import ClusterClient
from holdfast.core.model.etcd_facts import EtcdMember
from holdfast.dcs.etcd_gateway import build_tls_context

CONSOLE_ETCD_TIMEOUT_S = 3.0
"""Time after which the console shows that an etcd member has not responded."""


async def read_etcd_members(cluster: ClusterClient) -> list[dict[str, object]]:
    """Return the state of the members that the agents know, because etcd lists none without a quorum."""
    reports = [report for report in (await cluster.fetch_voter_reports()).values() if report is not None]
    # A voter without etcd may still list a member that has been removed.
    current = [report for report in reports if report.dcs_connected] or reports
    members = {m.name: m for report in current if report.rehearsals for m in report.rehearsals.dcs_members}
    url_counts = Counter(url for member in members.values() for url in member.client_urls)
    settings = cluster.settings.dcs
    connector = aiohttp.TCPConnector(ssl=build_tls_context(settings) or True)
    async with aiohttp.ClientSession(connector=connector) as http:

        async def describe(member: EtcdMember) -> dict[str, object]:
            # A URL that several members advertise, such as that of localhost, may lead to another member.
            own = [url for url in member.client_urls if url_counts[url] == 1]
            if urls := [url for url in own if url in settings.endpoints] or own:
                state = await _check_health(http, urls[0])
            else:
                state = "not observed" if member.client_urls else "not started"
            return {"name": member.name, "state": state, "is_learner": member.is_learner}

        return await asyncio.gather(*(describe(members[name]) for name in sorted(members)))


async def _check_health(http: aiohttp.ClientSession, url: str) -> str:
    """Request etcd's ``/health``, which fails without a leader or with an alarm, and needs no costly login."""
    timeout = aiohttp.ClientTimeout(total=CONSOLE_ETCD_TIMEOUT_S)
    try:
        async with http.get(f"{url}/health", timeout=timeout, allow_redirects=False) as response:
            return "healthy" if response.status == HTTPStatus.OK else "unhealthy"
    except aiohttp.ClientError, OSError:
        return "no response"
