"""Reading of the agents' reports on lost transactions."""

import asyncio
import re
from collections.abc import Collection, Iterable
from contextlib import suppress

from holdfast.accounting import loss_proof
from holdfast.accounting.client_responses import classify_responses
from holdfast.api.agent_client import AgentUnavailableError
from holdfast.api.client import ClusterClient
from holdfast.api.worker import start_worker
from holdfast.core.model.errors import DcsUnavailableError, PostgresError
from holdfast.core.model.lost_transactions import LostTransactionReport

_RELFILENODE_KEY = re.compile(r"\d+/\d+/\d+")


async def read_lost_reports(
    cluster: ClusterClient, absent: Collection[str] = ()
) -> tuple[list[LostTransactionReport], list[str]]:
    """Return all reports, oldest epoch first and with the clients' responses, and the unreachable agents' names.

    The nodes in ``absent`` count as unreachable without a request.
    """
    reports: list[LostTransactionReport] = []
    unreachable = list(absent)
    for name in (node for node in cluster.nodes if node not in absent):
        try:
            reports += await cluster.agent_client(name).fetch_lost_reports()
        except AgentUnavailableError:
            unreachable.append(name)
    reports = await _resolve_relation_names(cluster, reports)
    if any(report.client_transactions for report in reports):
        with suppress(DcsUnavailableError):  # the responses then count as not recorded
            reports = await asyncio.to_thread(classify_responses, reports, await cluster.events())
    return sorted(reports, key=lambda a: (a.epoch, a.member.node)), unreachable


def drop_duplicate_reports(reports: list[LostTransactionReport]) -> list[LostTransactionReport]:
    """Return the reports with each client transaction only once, omitting those that only repeat others."""
    return [a for a in loss_proof.remove_duplicates(reports) if a.client_transactions or not a.duplicate_count]


async def _resolve_relation_names(
    cluster: ClusterClient, reports: list[LostTransactionReport]
) -> list[LostTransactionReport]:
    numbers = {key for a in reports for t in a.transactions for key in t.relations if _RELFILENODE_KEY.fullmatch(key)}
    names = await _query_relation_names(cluster, numbers) if numbers else {}
    return [await asyncio.to_thread(report.with_relation_names, names) for report in reports]


async def _query_relation_names(cluster: ClusterClient, keys: Iterable[str]) -> dict[str, str]:
    """Look up relation names on the primary or the relay. Dropped relations are omitted, as are all without one."""
    from holdfast.postgres.catalog import CatalogReader  # loads psycopg, which most commands do not need

    names: dict[str, str] = {}
    with suppress(DcsUnavailableError, PostgresError, AgentUnavailableError):
        cluster_state = await cluster.read_cluster_state()
        if cluster_state is None or cluster_state.upstream_node is None:
            return {}
        async with start_worker(cluster, cluster_state.upstream_node, read_only=True) as worker:
            databases = await (await worker.open(CatalogReader, "postgres")).list_databases()
            for oid, name in databases.items():
                if database_keys := [key for key in keys if key.split("/")[1] == str(oid)]:
                    names |= await (await worker.open(CatalogReader, name)).find_relation_names(database_keys)
    return names
