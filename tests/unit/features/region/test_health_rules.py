"""The lag, RPO and findings of a pair of regions, and their effect on the status and the diagnosis."""

import json
from dataclasses import replace
from datetime import UTC, datetime
from typing import Any

import pytest
from hypothesis import given
from hypothesis import strategies as st

from holdfast.core.config.policy import DEFAULT_POLICY
from holdfast.core.model.cluster_state import NO_QUORUM, ClusterState, Region
from holdfast.core.model.errors import NotPairedError
from holdfast.core.model.findings import Finding, Severity
from holdfast.core.model.formatting import format_utc
from holdfast.core.model.region import RegionReport, RemoteRegion, RemoteView
from holdfast.core.model.region_health import RegionHealth, RegionRole
from holdfast.core.model.server_view import ServerStatus
from holdfast.features.monitoring.response.rules import ClusterFacts, NodeFacts, find_problems
from holdfast.features.monitoring.response.types import NodeEvidence
from holdfast.features.region.health_rules import RegionSample, RegionTracker, describe_role
from holdfast.ha.failover_forecast import ClusterSnapshot, build_forecast
from holdfast.ha.observation import Observation
from holdfast.ha.outage_diagnosis import find_cluster_blocker
from tests.support.ha.builders import N1, N2, N3, at, make_state, observation, primary, report, standby
from tests.support.ha.components import is_healthy

START = round(1000 * datetime(2030, 1, 1, tzinfo=UTC).timestamp())
HOME = make_state().with_region(Region(1, 1, "dr", "id", ()))
DR_REGION = Region(0, 1, "main", "id", ())
DR = make_state().demote_region(DR_REGION)
FENCED = DR.with_region(replace(DR_REGION, is_fenced=True))
STREAMING = RegionHealth(RegionRole.PRIMARY, "dr", 1, True, True, 200, 85, 85)


def see(state: ClusterState, status: ServerStatus | None, lsn: int = 0, **fields: Any) -> RemoteView:
    """Return the view of a region whose node n1 has ``status``, or does not respond if that is None."""
    region = RemoteRegion(state)
    fields.setdefault("position", at(1, lsn))
    return RemoteView(region, 0, {} if status is None else {"n1": RegionReport(region, "n1", status, **fields)})


class Node:
    """A tracker that is given one sample every 500 ms."""

    def __init__(self) -> None:
        self.tracker, self.now_ms = RegionTracker(), 0
        self.errors: list[Exception] = []
        self.findings: dict[str, Severity] = {}

    def step(self, o: Observation, sample: RegionSample, goal_state: str = "") -> RegionHealth:
        self.now_ms += 500
        health = describe_role(o, goal_state)
        assert health is not None
        health = self.tracker.measure(health, o, sample, self.now_ms, START + self.now_ms)
        self.findings = {
            f.code: f.severity for f in self.tracker.check(health, o, goal_state, self.now_ms, self.errors)
        }
        return health

    def lead(
        self, lsn: int, relay_lsn: int | None, remote: RemoteView | None = None, state: ClusterState = HOME, **more: Any
    ) -> RegionHealth:
        o = observation(N1, cluster_state=state, server=primary(1, lsn), remote=remote)
        sample = RegionSample(None, lsn, relay_lsn, None if relay_lsn is None else 85)
        return self.step(o, replace(sample, **more))

    def follow(
        self, lsn: int, commit_s: float | None, remote: RemoteView | None, upstream: str | None = "proxy:1", **more: Any
    ) -> RegionHealth:
        o = observation(N1, **{"cluster_state": DR, "server": standby(1, lsn, upstream), "remote": remote, **more})
        return self.step(o, RegionSample(None if commit_s is None else START + round(1000 * commit_s)))


def test_lag_does_not_grow_with_the_heartbeat_interval_or_an_idle_primary() -> None:
    node = Node()
    lags = [node.lead(100 * n, 100 * n - 50).lag_ms for n in range(1, 5)]
    lags += [node.lead(400, 400, relay_flush_lag_ms=None).lag_ms for _ in range(100)]
    assert lags == [None] + [85] * 103


def test_frozen_connection_raises_the_lag_and_then_stops_counting_as_streaming() -> None:
    node = Node()
    node.lead(100, 100)
    results = [node.lead(100 + n, 100) for n in range(1, 1200)]
    assert (results[4].streaming, results[4].lag_ms, results[4].lag_bytes) == (True, 2000, 5)
    assert (results[-1].streaming, results[-1].lag_ms, results[-1].rpo_ms) == (False, None, 1199 * 500)
    assert node.findings == dict.fromkeys(("region_unreachable", "region_not_streaming"), Severity.WARNING)


def test_rpo_is_not_understated_while_the_relay_catches_up_after_an_hour() -> None:
    node = Node()
    for lsn in range(1, 7201):
        node.lead(lsn, 1 if lsn == 1 else None)
    assert (node.lead(7201, 10).rpo_ms or 0) >= (7201 - 11) * 500 - 6000


def test_failed_sample_does_not_discard_the_history() -> None:
    node = Node()
    node.lead(100, 100)
    assert node.lead(200, None, flush_lsn=None).rpo_ms is None
    assert node.lead(300, None).rpo_ms == 1000


@pytest.mark.parametrize(
    ("relay_lsn", "remote"),
    [
        (None, None),
        (100, see(DR, ServerStatus.ABSENT)),  # a base backup streams through the slot
        (None, see(DR, ServerStatus.STANDBY, position=at(2, 500))),  # diverged
    ],
)
def test_primary_reports_unknown_without_a_position_of_the_standby_region(
    relay_lsn: int | None, remote: RemoteView | None
) -> None:
    health = Node().lead(100, relay_lsn, remote)
    assert (health.streaming, health.lag_bytes, health.lag_ms, health.rpo_ms) == (False, None, None, None)
    assert str(health).endswith("not streaming, lag unknown; RPO unknown")


def test_new_primary_takes_the_rpo_from_the_standby_regions_last_commit() -> None:
    theirs = RegionHealth(RegionRole.STANDBY, "main", 1, True, last_commit_ms=START - 3_600_000)
    health = Node().lead(900, None, see(DR, ServerStatus.STANDBY, 100, health=theirs))
    assert (health.lag_bytes, health.rpo_ms) == (800, 3_600_500)


@pytest.mark.parametrize("skew_s", [-3600, 3600])
def test_streaming_standby_repeats_the_primarys_measurement_despite_clock_skew(skew_s: int) -> None:
    health = Node().follow(100, skew_s, see(HOME, ServerStatus.PRIMARY, health=STREAMING))
    assert (health.lag_bytes, health.lag_ms, health.rpo_ms) == (200, 85, 85)


@pytest.mark.parametrize("upstream", [None, "proxy:1"])
@pytest.mark.parametrize(("commit_s", "rpo_ms"), [(0, 20_000), (3600, 19_500), (None, None)])
def test_standby_that_has_replayed_everything_but_receives_nothing_is_not_current(
    upstream: str | None, commit_s: int | None, rpo_ms: int | None
) -> None:
    node, outdated = Node(), see(HOME, ServerStatus.PRIMARY, health=STREAMING)
    health = [node.follow(100, commit_s, outdated, upstream) for _ in range(40)][-1]
    assert (health.streaming, health.lag_bytes, health.lag_ms, health.rpo_ms) == (False, None, None, rpo_ms)
    assert node.findings == {"region_not_streaming": Severity.ALARM}


@pytest.mark.parametrize(("commit_s", "rpo_ms"), [(-7200, 7_200_500), (3600, None)])
def test_restarted_standby_without_a_link_reports_the_age_of_its_last_commit(commit_s: int, rpo_ms: int | None) -> None:
    assert Node().follow(100, commit_s, None, None).rpo_ms == rpo_ms


@pytest.mark.parametrize(
    ("code", "changes"),
    [
        ("region_asynchronous", {"state": HOME.with_quorum(NO_QUORUM)}),
        ("region_lag", {"relay_flush_lag_ms": 60_000}),
    ],
)
def test_primary_region_warns_about_a_lasting_condition(code: str, changes: dict[str, Any]) -> None:
    node = Node()
    for step in range(20):
        node.lead(100, 100, **{"remote": see(DR, ServerStatus.STANDBY, 100), **changes})
        assert step > 0 or not node.findings
    assert node.findings == {code: Severity.WARNING}


def test_region_that_the_other_has_removed_is_not_reported_as_unreachable() -> None:
    node = Node()
    node.errors = [TimeoutError("no response"), NotPairedError()]
    for step in range(20):
        node.follow(100 + step, 0, None)
    assert node.findings == {"region_unpaired": Severity.ALARM}


def test_lost_slot_is_reported_after_its_replacement_until_the_relay_streams() -> None:
    node = Node()
    for step in range(20):
        node.lead(100, None, is_slot_exceeded=step == 0)
    assert "region_slot_lost" in node.findings
    node.lead(100, 100)
    assert "region_slot_lost" not in node.findings


def test_switchover_that_the_other_region_does_not_complete_is_an_alarm() -> None:
    node, state = Node(), DR.with_region(replace(DR_REGION, final_position=at(1, 100)))
    for _ in range(20):
        node.follow(100, 0, see(DR, ServerStatus.STANDBY), None, cluster_state=state)
    assert node.findings["region_promotion_pending"] is Severity.ALARM


@pytest.mark.parametrize("goal_state", ["region_fenced", "region_diverged"])
def test_fenced_or_diverged_node_raises_one_alarm_at_once(goal_state: str) -> None:
    node = Node()
    node.step(observation(N2, cluster_state=DR), RegionSample(), goal_state)
    assert node.findings == {goal_state: Severity.ALARM}


def take_snapshot(state: ClusterState, **relay: Any) -> ClusterSnapshot:
    health = replace(STREAMING, role=RegionRole.STANDBY, peer="main", last_commit_ms=START)
    reports = {m.node: report(m, region=health) for m in (N2, N3)}
    return ClusterSnapshot(state, {"n1": report(N1, position=at(1, 200), **relay), **reports}, DEFAULT_POLICY)


def test_standby_region_is_healthy_without_a_primary_while_its_relay_streams() -> None:
    assert is_healthy(take_snapshot(DR))
    assert find_cluster_blocker(take_snapshot(DR)) is None
    assert not is_healthy(take_snapshot(DR, streaming=False))
    assert not is_healthy(take_snapshot(FENCED))


def test_forecast_of_a_standby_region_describes_its_promotion() -> None:
    forecast = json.loads(json.dumps(build_forecast(take_snapshot(DR)).to_dict()))
    assert (forecast["on_primary_loss"]["candidate"], forecast["region"]["rpo_ms"]) == ("n1", 85)
    assert build_forecast(take_snapshot(FENCED)).on_primary_loss.candidate is None
    alone = replace(take_snapshot(DR), reports={"n1": report(N1), "n2": None, "n3": None})
    assert build_forecast(alone).on_primary_loss.candidate is None


def test_diagnosis_of_a_standby_region_names_its_findings_instead_of_a_missing_primary() -> None:
    facts = ClusterFacts(None, {"n1": NodeFacts(NodeEvidence())}, region=replace(STREAMING, role=RegionRole.STANDBY))
    assert find_problems(facts) == ()
    findings = [Finding("region_diverged", Severity.ALARM, "diverged", subject="n1")]
    assert [problem.code for problem in find_problems(replace(facts, findings=findings))] == ["region_diverged"]


@given(st.integers(0, 2**43))
def test_time_is_formatted_as_by_the_standard_library(unix_ms: int) -> None:
    at = datetime.fromtimestamp(unix_ms // 1000, UTC).replace(microsecond=unix_ms % 1000 * 1000)
    assert format_utc(unix_ms) == at.isoformat(" ", "milliseconds")
