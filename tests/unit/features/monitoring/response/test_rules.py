"""The diagnosis, the policy that turns actions off, and the recognition of writes."""

import re
from dataclasses import replace
from typing import Any

import pytest

from holdfast.api.procedure.types import ProcedureKind, ProcedureState, ProcedureStatus
from holdfast.core.config.policy import Policy
from holdfast.core.model.client_errors import ClientErrors, ErrorCount, TransactionCount
from holdfast.core.model.errors import ConfigurationError
from holdfast.core.model.findings import Finding, RecoveryState, Severity
from holdfast.core.model.first_response import IncidentKind
from holdfast.core.model.node_health import HeartbeatStats, NodeHealth
from holdfast.core.model.region_health import RegionRole
from holdfast.core.model.server_rules import MemoryState, SessionSample
from holdfast.core.sql.space_usage import adds_data, frees_space
from holdfast.features.monitoring.response.rules import ClusterFacts, NodeFacts, find_problems
from holdfast.features.monitoring.response.types import (
    DatabaseUsage,
    NodeEvidence,
    PreparedTransaction,
    ServerEvidence,
    SpaceUsage,
    StandbyProgress,
    VolumeState,
)
from holdfast.features.monitoring.response.work_rules import diagnose_procedures
from holdfast.ha.health_checks import HealthCondition
from tests.support.agent.context import fake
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


def spill(*sizes_bytes: int, statement: str = "select") -> NodeFacts:
    return build_node(usage=tuple(DatabaseUsage(f"d{n}", 60, 0, size, statement) for n, size in enumerate(sizes_bytes)))


def prepare(age_s: float, blocked_ms: int = 0, blocker: int = 0) -> NodeFacts:
    session = SessionSample(2, "update", "lock", 0, (blocker,), blocked_ms)
    return build_node(prepared=(PreparedTransaction("7", "g", "shop", "app", age_s),), sessions=(session,))


def wait_for_standby(waiting: float, pending_ms: int) -> NodeFacts:
    health = NodeHealth(
        quorum_heartbeat=HeartbeatStats(pending_ms=pending_ms), local_heartbeat=HeartbeatStats(latency_ms=20)
    )
    return build_node(health, waits={"standby": {"commit": waiting}})


def wait_for_disk(io: float, wal: float, flush_ms: int = 0) -> NodeFacts:
    health = NodeHealth(local_heartbeat=HeartbeatStats(latency_ms=flush_ms))
    return build_node(health, waits={"io": {"scan": io}, "wal": {"commit": wal}})


@pytest.mark.parametrize(
    ("below", "reached", "cause"),
    [
        (spill(100 * 2**20 - 1), spill(100 * 2**20), "temp_file_spill"),
        (spill(GIB, statement="create index"), spill(0, 0, 0, GIB), "temp_file_spill"),
        (*(build_node(space=SpaceUsage(temp_bytes=size)) for size in (GIB - 1, GIB)), "temp_file_spill"),
        (prepare(59.9), prepare(60), "prepared_transaction"),
        (*(build_node(NodeHealth(storage_probe_ms=ms)) for ms in (499, 500)), "slow_storage"),
        (*(build_node(connections={"a": n}, max_connections=1000) for n in (899, 900)), "connections_exhausted"),
        (*(build_node(cpus=2, waits={"cpu": {"a": n}}) for n in (3.0, 3.1)), "cpu_saturated"),
        (*(build_node(cpus=8, waits={"cpu": {"a": n}}) for n in (10.0, 10.1)), "cpu_saturated"),
        (wait_for_disk(5, 5), wait_for_disk(5.1, 5), "io_saturated"),
        (wait_for_disk(0, 5, 99), wait_for_disk(0, 5, 100), "io_saturated"),
        (wait_for_standby(0.49, 120), wait_for_standby(0.5, 120), "slow_synchronous_standby"),
        (wait_for_standby(1, 119), wait_for_standby(1, 120), "slow_synchronous_standby"),
    ],
)
def test_threshold(below: NodeFacts, reached: NodeFacts, cause: str) -> None:
    assert diagnose(below) == []
    assert [found for found, _ in diagnose(reached)] == [cause]


def test_prepared_transaction_is_an_error_if_a_session_may_have_waited_a_second_for_it() -> None:
    def list_severities(node: NodeFacts) -> list[Severity]:
        problems = find_problems(ClusterFacts("n1", {"n1": node}))
        return [problem.severity for problem in problems if problem.code == "prepared_transaction"]

    assert list_severities(prepare(1, 1000)) == [Severity.ERROR]
    assert list_severities(prepare(0.9, 1000)) == list_severities(prepare(1, 999)) == []
    assert list_severities(prepare(60, 1000, blocker=1)) == [Severity.WARNING]


def test_only_procedures_that_no_command_runs_are_reported_and_without_their_values() -> None:
    statuses = [
        ProcedureStatus(ProcedureKind.UPGRADE, state, "", state, "secret", "secret", "secret", None, 0, "go", None)
        for state in ProcedureState
    ]
    findings = list(diagnose_procedures(statuses))
    assert {(f.subject, "failed" in f.message) for f in findings} == {
        ("upgrade failed", True),
        ("upgrade interrupted", False),
    }
    assert "secret" not in repr(findings)


@pytest.mark.parametrize(
    ("facts", "cause", "fails_over"),
    [
        (ClusterFacts("n1", {}, wait_reason="no standby"), "writes_blocked", False),
        (ClusterFacts(None, {}), "no_primary", True),
        (ClusterFacts(None, {}, wait_reason="no quorum"), "no_primary", False),
        (ClusterFacts("n1", {}, failure=("storage stalled", "")), "storage_stalled", True),
        (ClusterFacts(None, {}, is_primary_unknown=True), None, None),
    ],
)
def test_outage_promises_a_failover_unless_it_is_blocked(
    facts: ClusterFacts, cause: str | None, fails_over: bool | None
) -> None:
    assert [(p.code, bool(p.action)) for p in find_problems(facts)] == ([(cause, fails_over)] if cause else [])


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
            "explain (analyse) insert into t values (1)",
            'explain ("analyze") insert into t values (1)',
            "explain analyze create table u as select 1",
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


@pytest.mark.parametrize(
    ("progress", "standby", "expected"),
    [
        (replace(BEHIND, replay_lag_ms=999), {}, None),
        (replace(BEHIND, unreplayed_bytes=0), {}, None),
        (replace(BEHIND, replay_lag_ms=1000, unreceived_bytes=GIB), {}, "warning slow_replay 2.0"),
        (CURRENT, {"findings": {HealthCondition.REPLAY_STALLED}}, "alarm replay_stalled 0"),
        (CURRENT, {"findings": {HealthCondition.WAL_RECEIVE_STALLED}}, "alarm not_streaming 0"),
        (None, {"findings": {HealthCondition.REPLAY_BACKLOG}}, "alarm not_streaming"),
        (None, {"is_streaming": False}, "alarm not_streaming"),
        (None, {"is_streaming": None}, None),
    ],
)
def test_lag_is_an_alarm_if_the_standby_reports_it(
    progress: StandbyProgress | None, standby: dict[str, Any], expected: str | None
) -> None:
    server = ServerEvidence(standbys=(progress,) if progress else ())
    nodes = {
        "n1": NodeFacts(NodeEvidence(server=server, wal_bytes_per_s=(6, 2))),
        "n2": replace(build_node(), **standby),
    }
    problems = find_problems(ClusterFacts("n1", nodes, max_lag_ms=1000))
    found = [" ".join((p.severity, p.code, *re.findall(r"[\d.]+", p.message))) for p in problems]
    assert found == ([expected] if expected else [])


@pytest.mark.parametrize(
    ("role", "is_streaming", "codes"),
    [
        (RegionRole.STANDBY, False, ["not_streaming"]),
        (RegionRole.STANDBY, None, []),
        (RegionRole.PRIMARY, False, ["no_primary"]),
    ],
)
def test_standby_region_needs_no_primary_but_must_stream(
    role: RegionRole, is_streaming: bool | None, codes: list[str]
) -> None:
    facts = ClusterFacts(None, {"n1": NodeFacts(NodeEvidence(), is_streaming=is_streaming)}, region=fake(role=role))
    assert [problem.code for problem in find_problems(facts)] == codes


@pytest.mark.parametrize(
    ("reserves", "full_in_s", "count"), [(2, 21_600, 0), (2, None, 0), (1.9, None, 1), (2, 21_599, 1)]
)
def test_volume_is_diagnosed_in_place_of_the_agents_warning(reserves: float, full_in_s: int | None, count: int) -> None:
    volumes = tuple(VolumeState(name, GIB, 9 * GIB, None, full_in_s, reserves) for name in ("data", "wal"))
    server = ServerEvidence(space=SpaceUsage(unarchived_bytes=GIB))
    node = NodeFacts(NodeEvidence(volumes, server=server, actions=("disk.free-wal", "lag.pause-background")))
    warning = Finding("disk_filling", Severity.WARNING, "", subject="n1")
    problems = find_problems(ClusterFacts("n1", {"n1": node}, findings=[warning]))
    expected = [("archiver", ("wal",)), ("data_growth", ("data",))] if count else [("disk_filling", ())]
    assert sorted((problem.code, problem.objects) for problem in problems) == expected
    assert [p.action.split()[:1] for p in problems if ";" not in p.action] == ([["WAL"]] * 2 if count else [[]])


@pytest.mark.parametrize(("excluded", "count"), [("n2", 2), ("n3", 1)])
def test_lag_has_the_actions_of_the_primary_and_the_proxies(excluded: str, count: int) -> None:
    primary = NodeFacts(NodeEvidence(server=ServerEvidence(standbys=(BEHIND,)), actions=("lag.delay-writes",)))
    finding = Finding("reads_excluded", Severity.WARNING, "", subject=excluded)
    problems = find_problems(ClusterFacts("n1", {"n1": primary, "n2": build_node()}, findings=[finding]))
    assert [len([*filter(None, p.action.split(";"))]) for p in problems if p.code == "slow_replay"] == [count]


def test_slow_commits_name_only_the_slow_synchronous_standbys() -> None:
    standbys = (
        replace(CURRENT, flush_lag_ms=99),
        replace(CURRENT, node="n3", flush_lag_ms=100),
        replace(CURRENT, node="n4", flush_lag_ms=100, is_synchronous=False),
    )
    ((_, message),) = diagnose(build_node(SLOW_COMMITS, waits={"standby": {"a": 1}}, standbys=standbys))
    assert re.findall(r"n\d|\d+ ms", message) == ["400 ms", "n3"]


@pytest.mark.parametrize(("primary_rows", "count"), [(50, 1), (51, 0), (None, 0)])
def test_failed_writes_are_compared_with_the_rows_of_all_nodes(primary_rows: int | None, count: int) -> None:
    def write(rows: int | None) -> NodeFacts:
        return build_node(usage=() if rows is None else (DatabaseUsage("app", 60, rows, 0),))

    errors = ErrorCount("app", "P0001", recent=10, age_s=60, is_write=True)
    proxy = ClientErrors((errors,), {"app": TransactionCount(9999)})
    assert len(diagnose(write(primary_rows), write(40), client_errors=[proxy])) == count
