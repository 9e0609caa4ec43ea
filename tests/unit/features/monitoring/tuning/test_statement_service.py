"""The statement statistics of the agents, as a command receives them."""

from dataclasses import replace
from typing import Any

import pytest

from holdfast.core.model.errors import PostgresError
from holdfast.features.monitoring.statements import service
from holdfast.features.monitoring.statements.operations import read_statements
from holdfast.features.monitoring.statements.rules import Counters
from holdfast.features.monitoring.statements.types import SlowerStatement, StatementOrder, StatementStats
from tests.support.agent.context import fake, now_s, returning
from tests.support.cli.cluster import SimulatedCluster, build_request, sim

__all__ = ["sim"]

TEXTS = {"a": "SELECT 'secret'", "b": "SELECT /* holdfast */ b", "own": "SAVEPOINT holdfast"}


def count(**calls: int) -> dict[str, Counters]:
    """Return statements whose calls each take 10 ms."""
    return {key: Counters(key, "shop", "app", n, n, 10 * n, 2 * n, 3 * n, 10, 10, "") for key, n in calls.items()}


def create_monitor(monkeypatch: pytest.MonkeyPatch, node: str) -> tuple[service.StatementMonitor, Any]:
    """Return a monitor, and its session, whose ``counters`` and ``texts`` are the contents of pg_stat_statements."""
    session = fake(aclose=returning(bool), counters={}, texts=None)
    monkeypatch.setattr(service, "find_extension", returning(lambda session: "public"))
    monkeypatch.setattr(service, "read_counters", returning(lambda session, schema: session.counters))
    read_texts = returning(lambda session, schema, ids: session.texts or {key: TEXTS[key] for key in ids})
    monkeypatch.setattr(service, "read_texts", read_texts)
    return service.StatementMonitor(fake(node=node, new_session=lambda settings: session), now_s), session


def test_top_statement_includes_the_calls_on_nodes_where_it_is_not_among_the_top(
    sim: SimulatedCluster, monkeypatch: pytest.MonkeyPatch
) -> None:
    for node, counters in (("n1", count(own=99, a=30, b=1)), ("n2", count(a=5, b=20)), ("n3", PostgresError("off"))):
        monitor, session = create_monitor(monkeypatch, node)
        session.counters = counters
        sim.routes[node].append(service.build_route(monitor))
    sim.start()
    first = StatementStats("a", "shop", "app", "SELECT ?", ("n1", "n2"), 35, 35, 350, 10, 70, 105)
    report = sim.call(read_statements(sim.create_client(), StatementOrder.CALLS, 1))
    assert (report.top, report.slower, report.problems) == ((first,), (), {"n3": "off"})
    top = sim.call(read_statements(sim.create_client())).top
    assert [(s.id, s.calls, s.has_own_comment) for s in top] == [("a", 35, False), ("b", 21, True)]


def test_reading_is_cached_and_compared_with_the_first_one(
    sim: SimulatedCluster, monkeypatch: pytest.MonkeyPatch
) -> None:
    monitor, session = create_monitor(monkeypatch, "n1")
    session.counters = count(a=100)
    session.texts = PostgresError("invalid encoding")
    before = sim.call(monitor.report(StatementOrder.CALLS, 10))
    assert [statement.text for statement in before.top] == [service.NO_TEXT]
    session.counters = {"a": session.counters["a"]._replace(calls=120, total_ms=3000)}
    session.texts = None
    sim.wait(4.5)
    assert sim.call(monitor.report(StatementOrder.CALLS, 10)).top == (replace(before.top[0], text="SELECT ?"),)
    sim.wait(0.5)
    slower = SlowerStatement("a", "shop", "app", "SELECT ?", "n1", 20, 100, 100, 10, 5)
    assert sim.call(monitor.report(StatementOrder.CALLS, 10)).slower == (slower,)


@pytest.mark.parametrize(
    ("query", "status"),
    [({"limit": "100"}, 200), ({"limit": "101"}, 400), ({"limit": "0"}, 400), ({"order": "x"}, 400)],
)
def test_parameters_are_checked(
    sim: SimulatedCluster, monkeypatch: pytest.MonkeyPatch, query: dict[str, str], status: int
) -> None:
    handler: Any = service.build_route(create_monitor(monkeypatch, "n1")[0]).handler
    assert sim.call(handler(build_request("GET", None, query))).status == status
