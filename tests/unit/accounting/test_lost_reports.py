"""Collection of the agents' reports on lost transactions."""

import contextlib
from collections.abc import AsyncIterator
from dataclasses import replace
from types import SimpleNamespace
from typing import Any
from unittest.mock import AsyncMock

import pytest

from holdfast.accounting import lost_reports
from holdfast.accounting.lost_reports import drop_duplicate_reports, read_lost_reports
from holdfast.api.agent_client import AgentUnavailableError
from holdfast.core.model.cluster_state import EpochPhase
from holdfast.core.model.errors import DcsUnavailableError, PostgresError
from holdfast.core.model.lost_transactions import LostTransactionReport, TupleCounts
from tests.support.ha.builders import N2, make_state
from tests.unit.accounting.test_loss_proof import CLIENT_WRITE, FAILOVER, HEARTBEAT, report

NUMBERED = replace(CLIENT_WRITE, relations=dict.fromkeys(["1663/5/20", "1663/6/5", "1663/7/20"], TupleCounts(1)))
CATALOGS = {"postgres": {"1663/5/20": "postgres.public.a"}, "app": {"1663/6/5": "app.public.b"}}


def create_cluster(**agents: list[LostTransactionReport] | Exception) -> Any:
    return SimpleNamespace(
        nodes=tuple(agents),
        agent_client=lambda node: SimpleNamespace(fetch_lost_reports=AsyncMock(side_effect=[agents[node]])),
        events=AsyncMock(return_value=FAILOVER),
        read_cluster_state=AsyncMock(return_value=make_state()),
    )


async def open_catalog(reader: type, database: str) -> SimpleNamespace:
    return SimpleNamespace(
        list_databases=AsyncMock(return_value={5: "postgres", 6: "app", 8: "unaffected"}),
        find_relation_names=AsyncMock(side_effect=lambda keys: {key: CATALOGS[database][key] for key in keys}),
    )


@contextlib.asynccontextmanager
async def start_worker(cluster: object, node: str, *, read_only: bool) -> AsyncIterator[SimpleNamespace]:
    assert (node, read_only) == ("n1", True), "the read-only token must suffice"
    yield SimpleNamespace(open=open_catalog)


async def test_reports_of_reachable_agents_are_sorted_by_epoch_and_node() -> None:
    early, late, other = report(node="n3"), report(node="n1", epoch=3), report(node="n3", epoch=3)
    cluster = create_cluster(n3=[other, early], n2=AgentUnavailableError(), n1=[late], n4=[report(node="n4")])
    cluster.events.side_effect = cluster.read_cluster_state.side_effect = AssertionError
    assert await read_lost_reports(cluster, absent=["n4"]) == ([early, late, other], ["n4", "n2"])


@pytest.mark.parametrize(("error", "response"), [(None, "possibly_committed"), (DcsUnavailableError, "not_recorded")])
async def test_responses_come_from_the_event_log_if_it_is_available(
    error: type[Exception] | None, response: str
) -> None:
    cluster = create_cluster(n1=[report(CLIENT_WRITE)])
    cluster.events.side_effect = error
    (found,), _ = await read_lost_reports(cluster)
    assert found.transactions[0].client_response == response


async def test_relations_are_named_by_their_own_databases(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(lost_reports, "start_worker", start_worker)
    (found,), _ = await read_lost_reports(create_cluster(n1=[report(NUMBERED)]))
    assert list(found.transactions[0].relations) == ["postgres.public.a", "app.public.b", "1663/7/20"]


@pytest.mark.parametrize(
    ("state", "error"),
    [
        (None, AssertionError),
        (make_state(2, EpochPhase.PROMOTING, N2), AssertionError),
        (make_state(), PostgresError),
        (make_state(), AgentUnavailableError),
        (DcsUnavailableError(), AssertionError),
    ],
)
async def test_relations_keep_their_numbers_if_no_server_can_be_asked(
    state: object, error: type[Exception], monkeypatch: pytest.MonkeyPatch
) -> None:
    def fail(*arguments: object, **options: object) -> None:
        raise error

    monkeypatch.setattr(lost_reports, "start_worker", fail)
    cluster = create_cluster(n1=[report(NUMBERED)])
    cluster.read_cluster_state.side_effect = [state]
    (found,), _ = await read_lost_reports(cluster)
    assert found.transactions[0].relations == NUMBERED.relations


def test_report_is_dropped_only_if_it_merely_repeats_another() -> None:
    reports = [report(CLIENT_WRITE), report(CLIENT_WRITE, HEARTBEAT, node="n2"), report(HEARTBEAT, node="n3")]
    assert drop_duplicate_reports(reports) == [reports[0], reports[2]]
