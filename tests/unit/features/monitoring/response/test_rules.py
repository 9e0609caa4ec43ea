"""The diagnosis, the policy that turns actions off, and the recognition of writes."""

from dataclasses import replace
from typing import Any

import pytest

from holdfast.core.config.policy import Policy
from holdfast.core.model.errors import ConfigurationError
from holdfast.core.model.findings import Finding, RecoveryState, Severity
from holdfast.core.model.first_response import IncidentKind
from holdfast.core.model.node_health import HeartbeatStats, NodeHealth
from holdfast.core.model.server_rules import MemoryState, SessionSample
from holdfast.core.sql.space_usage import adds_data, frees_space
from holdfast.features.monitoring.response.rules import ClusterFacts, NodeFacts, find_problems
from holdfast.features.monitoring.response.types import NodeEvidence, ServerEvidence, StandbyProgress
from tests.support.project_files import ROOT

GIB = 1024**3
CURRENT = StandbyProgress("n2", True, 0, 0, 0, 0)
BEHIND = replace(CURRENT, replay_lag_ms=20_000, unreplayed_bytes=GIB)
SLOW_COMMITS = NodeHealth(quorum_heartbeat=HeartbeatStats(latency_ms=400))
QUEUE = (
    SessionSample(1, "holder", "client", 9000),
    SessionSample(2, "ddl", "lock", 5000, (1,), 5000),
    SessionSample(3, "read", "lock", 4000, (2,), 4000),
)


def build_node(health: NodeHealth | None = None, **server: Any) -> NodeFacts:
    return NodeFacts(NodeEvidence(server=ServerEvidence(**server)), health=health or NodeHealth())


def diagnose(primary: NodeFacts, standby: NodeFacts | None = None, **facts: Any) -> list[tuple[str, str]]:
    problems = find_problems(ClusterFacts("n1", {"n1": primary, "n2": standby or build_node()}, **facts))
    for problem in problems:
        assert f"`{problem.code}`" in (ROOT / problem.runbook).read_text()
    return [(problem.code, problem.message) for problem in problems]


def test_busy_healthy_cluster_has_no_problem() -> None:
    waits = {"cpu": {"a": 4.0}, "wal": {"commit": 20.0}, "standby": {"commit": 8.0}, "lock": {"update": 3.0}}
    sessions = (QUEUE[0], replace(QUEUE[1], blocked_ms=30))
    assert diagnose(build_node(cpus=4, waits=waits, sessions=sessions, standbys=(CURRENT,))) == []


@pytest.mark.parametrize(
    ("primary", "cause", "text"),
    [
        (build_node(sessions=QUEUE), "lock_holder", "2 sessions waited up to 5.00 s for backend 1, idle"),
        (build_node(sessions=(replace(QUEUE[1], blocked_by=(0,)),)), "lock_holder", "prepared transaction"),
        (build_node(waits={"cpu": {"cheap": 1.0, "scan": 9.0}}), "cpu_saturated", "9 of them for scan"),
        (build_node(waits={"io": {"scan": 9.0}}), "io_saturated", "scan"),
        (build_node(waits={"io": {"scan": 9.0}}, is_checkpointing=True), "checkpoint", "scan"),
        (
            build_node(SLOW_COMMITS, waits={"standby": {"a": 3.0}}, standbys=(CURRENT,)),
            "slow_synchronous_standby",
            "n2",
        ),
        (build_node(NodeHealth(storage_probe_ms=900)), "slow_storage", "900 ms"),
        (build_node(connections={"a": 5, "b": 90}, max_connections=100), "connections_exhausted", "90 of them by b"),
        (NodeFacts(NodeEvidence(memory=MemoryState(GIB, 64 * GIB, 7, 30 * GIB))), "large_backend", "backend 7"),
        (NodeFacts(NodeEvidence(memory=MemoryState(GIB, 64 * GIB, 7, GIB))), "memory_low", "1.0 GiB"),
    ],
)
def test_cause_on_the_primary_is_named(primary: NodeFacts, cause: str, text: str) -> None:
    ((found, message),) = diagnose(primary)
    assert found == cause
    assert text in message


@pytest.mark.parametrize(
    ("standbys", "recovery", "rates", "cause"),
    [
        ((BEHIND,), RecoveryState(0, 0), (1e6, 1e6), "slow_replay"),
        ((BEHIND,), RecoveryState(0, 0), (9e6, 1e6), "write_burst"),
        ((BEHIND, replace(CURRENT, node="n3")), RecoveryState(0, 0), (9e6, 1e6), "slow_replay"),
        ((replace(BEHIND, unreceived_bytes=5 * GIB),), RecoveryState(0, 0), None, "slow_receive"),
        ((CURRENT,), RecoveryState(0, 0, paused=True), None, "replay_paused"),
        ((BEHIND,), RecoveryState(0, 0, apply_delay_ms=60_000), None, "replay_delayed"),
        ((BEHIND,), RecoveryState(0, 0, wait_event="Lock/relation"), (9e6, 1e6), "replay_conflict"),
        ((BEHIND,), RecoveryState(0, 0, wait_event="Buffer/BufferCleanup"), (9e6, 1e6), "replay_conflict"),
    ],
)
def test_cause_of_lag_is_named(
    standbys: tuple[StandbyProgress, ...], recovery: RecoveryState, rates: tuple[float, float] | None, cause: str
) -> None:
    primary = NodeFacts(NodeEvidence(server=ServerEvidence(standbys=standbys), wal_bytes_per_s=rates))
    assert [found for found, _ in diagnose(primary, build_node(recovery=recovery))] == [cause]


def test_outage_comes_first_and_names_the_blocker() -> None:
    problems = diagnose(
        build_node(),
        failure=("dead", "no process"),
        wait_reason="`holdfast failover approve`",
        findings=[Finding("login_storm", Severity.WARNING, "any text")],
    )
    assert [cause for cause, _ in problems] == ["dead", "login_storm"]
    assert "holdfast failover approve" in problems[0][1]


def test_condition_that_the_agent_also_reports_is_listed_once_as_an_alarm() -> None:
    nodes = {"n1": build_node(), "n2": build_node(recovery=RecoveryState(0, 0, paused=True))}
    alarm = Finding("replay_paused", Severity.ALARM, "WAL replay is paused", subject="n2")
    (finding,) = find_problems(ClusterFacts("n1", nodes, findings=[alarm]))
    assert (finding.code, finding.severity) == ("replay_paused", Severity.ALARM)


def test_policy_turns_off_single_incidents() -> None:
    policy = Policy.from_json(Policy().with_changes({"first_response_disabled": "rising-lag,primary-outage"}).to_json())
    assert policy.needs_approval
    assert policy.quarantines_queries
    assert not policy.responds_to(IncidentKind.RISING_LAG)
    with pytest.raises(ConfigurationError, match="should be a list of primary-outage"):
        policy.with_changes({"first_response_disabled": "disk"})


@pytest.mark.parametrize(
    "sql",
    [
        *("/* c */ INSERT INTO t VALUES (1)", "begin; update t set a = 1; commit", "copy t (a) from stdin"),
        *("with x as (update t set a = 1 returning a) select 1", "select 1 into t", "vacuum (full) t", "call p()"),
        *(
            "delete from t; insert into t values (1)",
            "explain analyze insert into t values (1)",
            "create index on t (a)",
        ),
    ],
)
def test_statement_adds_data(sql: str) -> None:
    assert adds_data(sql.encode())
    assert not frees_space(sql.encode())


@pytest.mark.parametrize(
    "sql",
    [
        *("select 'insert into'", "select * from t for update", "copy (select 1 from t) to stdout", "commit", ""),
        *("explain insert into t values (1)", "select pg_drop_replication_slot('a')", "delete from t", "vacuum t"),
        *("select * from a full join b using (id)", "alter system set wal_keep_size = 0", "truncate t", "drop table t"),
    ],
)
def test_reads_and_repairs_add_no_data(sql: str) -> None:
    assert not adds_data(sql.encode())
