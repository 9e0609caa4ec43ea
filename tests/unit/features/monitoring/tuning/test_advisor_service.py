"""The statements that the class limits stop, and those for which the index advisor then records a suggestion."""

import asyncio
from dataclasses import replace
from typing import Any

import pytest

from holdfast.core.model.client_sessions import ActiveSession
from holdfast.core.model.cluster_state import Member
from holdfast.core.model.errors import PostgresError
from holdfast.features.monitoring.advisor import service
from holdfast.features.monitoring.advisor.types import IndexProposal, SlowExecution
from holdfast.features.monitoring.workload import service as workload
from holdfast.features.monitoring.workload.rules import LimitViolation
from holdfast.proxy.protocol import catalog_queries
from holdfast.proxy.protocol.inspection import mark_own
from tests.support.agent.context import FakeAgent, fake, now_s, returning, running_all
from tests.support.ha.builders import N1, N2
from tests.support.simulated_time import in_simulated_time

PROPOSAL = IndexProposal("shop", "public", "orders", ("day",), 100, 4, 1024)
SLOW = ActiveSession((1, "", ""), "app", "shop", "", "", True, 2000, False, False, "SELECT * FROM orders WHERE day = 5")
STOPPED = LimitViolation(SLOW, "background", "limit.statement", {}, 0, False)


@pytest.mark.parametrize(
    ("member", "violation", "result", "is_suggested"),
    [
        (N1, STOPPED, PROPOSAL, True),
        (N2, STOPPED, PROPOSAL, False),
        (N1, replace(STOPPED, rule="limit.idle"), PROPOSAL, False),
        (N1, replace(STOPPED, session=replace(SLOW, is_active=False)), PROPOSAL, False),
        *((N1, STOPPED, result, False) for result in (None, PostgresError(), TimeoutError(), KeyError(), ValueError())),
        *(
            (N1, replace(STOPPED, session=replace(SLOW, query=query)), PROPOSAL, query.endswith("FROM t"))
            for query in (
                mark_own(catalog_queries._DEFINITIONS_SQL),
                "SELECT /* holdfast: class=background */ * FROM t",
            )
        ),
    ],
)
@in_simulated_time
async def test_clients_statement_is_planned_after_its_second_stop_on_the_primary(
    monkeypatch: pytest.MonkeyPatch, member: Member, violation: LimitViolation, result: object, is_suggested: bool
) -> None:
    monkeypatch.setattr(service, "suggest_index", returning(lambda *_: result))
    agent = FakeAgent(member)
    advisor = service.IndexAdvisor(agent, fake())
    async with running_all(advisor.run()):
        for _ in range(3):
            advisor.on_statement_stopped(violation)
            await asyncio.sleep(1)
    suggestions = [(e["stopped"], e["gain"], e["proposal"]) for e in agent.list_events("index.suggested")]
    assert suggestions == [(2, 25, PROPOSAL.to_detail())] * is_suggested


@in_simulated_time
async def test_suggestion_is_repeated_only_if_it_has_changed(monkeypatch: pytest.MonkeyPatch) -> None:
    verified = replace(PROPOSAL, is_verified=True)
    results = iter([PROPOSAL, PROPOSAL, verified, replace(verified, columns=("id",))])
    monkeypatch.setattr(service, "suggest_index", returning(lambda *_: next(results)))
    agent = FakeAgent()
    advisor = service.IndexAdvisor(agent, fake())
    async with running_all(advisor.run()):
        for _ in range(5):
            advisor.on_statement_stopped(STOPPED)
            await asyncio.sleep(3600)
    assert [event["stopped"] for event in agent.list_events("index.suggested")] == [2, 4, 5]


@pytest.mark.parametrize(
    ("member", "is_paused", "executions", "count"),
    [
        (N1, False, "ababababab", 2),
        (N1, False, "ababababa", 0),
        (N1, False, "aaaaaaaaaa", 0),
        (N1, True, "ababababab", 0),
        (N2, False, "ababababab", 0),
    ],
)
@in_simulated_time
async def test_sustained_load_is_recorded_once_an_hour(
    monkeypatch: pytest.MonkeyPatch, member: Member, is_paused: bool, executions: str, count: int
) -> None:
    monkeypatch.setattr(service, "suggest_index", returning(lambda *_: PROPOSAL))
    agent = FakeAgent(member)
    agent.policy = agent.policy.with_changes({"paused": is_paused})
    advisor = service.IndexAdvisor(agent, fake())
    async with running_all(advisor.run()):
        for pause_s in (60, 3540, 1):
            advisor.on_sample([SlowExecution("shop", "app", SLOW.query, start, "") for start in executions])
            await asyncio.sleep(pause_s)
    assert [event["stopped"] for event in agent.list_events("index.suggested")] == [0] * count


@pytest.mark.parametrize(
    ("policy", "is_serving", "is_enforced"),
    [({}, True, True), ({}, False, False), ({"paused": True}, True, False), ({"classes": {}}, True, False)],
)
@in_simulated_time
async def test_statement_that_ignores_its_cancellation_is_terminated_after_the_grace_period(
    monkeypatch: pytest.MonkeyPatch, policy: dict[str, Any], is_serving: bool, is_enforced: bool
) -> None:
    agent = FakeAgent()
    agent.is_serving = is_serving
    limits = {"classes": {"background": {"users": ["app"], "statement_timeout_ms": 1000}}}
    agent.policy = agent.policy.with_changes(limits | policy)
    answers = iter([PostgresError(), OSError()])
    sessions = [replace(SLOW, id=(2, "", "")), SLOW]
    monkeypatch.setattr(workload, "list_client_sessions", returning(lambda instance: next(answers, sessions)))
    monkeypatch.setattr(workload, "stop_statement", returning(lambda instance, key, terminate: key == SLOW.id))
    stops: list[tuple[float, bool]] = []
    enforcer = workload.ClassLimitEnforcer(agent, fake(), lambda v: stops.append((now_s(), v.should_terminate)))
    async with running_all(enforcer.run()):
        await asyncio.sleep(5.2)
    assert stops == [(1.5, False), (pytest.approx(4.75, abs=0.3), True)] * is_enforced
    for kind in ("session.cancelled", "session.ended"):
        statements = [event["statement"] for event in agent.list_events(kind)]
        assert statements == ["select * from orders where day = ?"] * is_enforced
