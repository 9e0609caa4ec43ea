"""The cluster status, and its descriptions of fault tolerance and durability."""

import asyncio
import socket
from collections.abc import Callable
from dataclasses import replace
from types import SimpleNamespace
from typing import Any

import pytest

from holdfast.cluster.health import explain_degradation
from holdfast.cluster.status import (
    _build_node_status,
    _describe_connection,
    describe_durability,
    describe_lost_primary,
    describe_tolerance,
    describe_tolerance_without_cluster_state,
    read_status,
)
from holdfast.core.config.policy import Durability, Policy
from holdfast.core.model.cluster_state import Member, Quorum
from holdfast.core.model.findings import Finding, Severity
from holdfast.core.model.node_report import HealthState
from holdfast.core.model.region_health import RegionHealth, RegionRole
from holdfast.core.model.server_view import ServerStatus, ServerView
from holdfast.core.model.topology import ClusterTopology, ProxyRecord
from holdfast.ha.failover_forecast import ClusterForecast, FailoverForecast
from holdfast.ha.quorum import FaultTolerance, compute_fault_tolerance
from holdfast.ha.repair_backoff import find_external_changes
from holdfast_lab.memory_dcs import DcsFault
from tests.support.ha.builders import at, make_health, make_state, observation, report
from tests.support.messages import assert_facts
from tests.support.procedures.cluster import END_LSN, PROXY_STATUS, ModelCluster, both
from tests.support.procedures.interruption import simulated

N2 = Member("n2", "00000002")


@pytest.mark.parametrize(
    ("primary", "standbys", "facts"),
    [
        (True, 1, ("primary or one standby", "may fail")),
        (True, 2, ("primary or 2 standbys", "may fail")),
        (True, 0, ("primary may fail", "standby", "block")),
        (False, 1, ("primary must not fail", "one standby may fail")),
        (False, 0, ("primary must not fail", "standby", "block")),
    ],
)
def test_tolerance_description_names_allowed_failures(primary: bool, standbys: int, facts: tuple[str, ...]) -> None:
    assert_facts(describe_tolerance(FaultTolerance(primary, standbys), None, serving=True), *facts)


def test_degrading_cluster_tolerates_loss_of_all_standbys() -> None:
    last = compute_fault_tolerance(Quorum(frozenset({N2}), 1), [N2], may_degrade=True)
    assert (last.survives_primary_loss, last.tolerated_standby_losses) == (True, 1)
    text = describe_tolerance(
        FaultTolerance(survives_primary_loss=True, tolerated_standby_losses=2), None, serving=True, may_degrade=True
    )
    assert text.startswith("the primary or 2 standbys may fail; with no standby left, writes continue")
    assert "block" not in describe_tolerance(
        FaultTolerance(survives_primary_loss=False, tolerated_standby_losses=0), None, serving=True, may_degrade=True
    )


def test_tolerance_description_without_primary_or_dcs() -> None:
    nothing = FaultTolerance(survives_primary_loss=False, tolerated_standby_losses=0)
    assert_facts(describe_tolerance(nothing, None, serving=False), "no primary", "blocked")
    assert describe_tolerance(nothing, None, serving=True, running=False) == "the cluster is stopped"
    assert "failover is impossible" in describe_tolerance(
        FaultTolerance(True, 1), None, serving=True, dcs_reachable=False
    )


def test_lost_primary_description_names_candidate_or_blocker() -> None:
    failover = FailoverForecast("n3", "most WAL", 0, None, ())
    assert describe_lost_primary(ClusterForecast("n1", failover, ())) is None
    assert_facts(describe_lost_primary(ClusterForecast("n1", failover, (), "dead")), "n1", "dead", "n3")
    blocked = FailoverForecast(None, "no standby remains", None, None, ())
    assert_facts(describe_lost_primary(ClusterForecast("n1", blocked, (), "dead")), "n1", "dead", blocked.reason)
    assert describe_lost_primary(None) is None


def test_tolerance_description_without_cluster_state() -> None:
    tolerance = FaultTolerance(survives_primary_loss=False, tolerated_standby_losses=1)
    text = describe_tolerance_without_cluster_state(tolerance, "n1", dcs_reachable=True)
    assert_facts(text, "no cluster state", "impossible", "n1", "one standby may fail")
    unreachable = describe_tolerance_without_cluster_state(
        FaultTolerance(survives_primary_loss=False, tolerated_standby_losses=0), "n1", dcs_reachable=False
    )
    assert unreachable.startswith("the DCS is unavailable")
    assert unreachable.endswith("a standby failure would block writes")


def test_descriptions_of_asynchronous_and_degraded_replication() -> None:
    both = Quorum(frozenset({Member("n2", "00000002"), Member("n3", "00000003")}), 1)
    local = Quorum(both.members, 0)
    assert_facts(describe_durability(Policy(), both), "strict", "1 of n2, n3")
    asynchronous = Policy(durability=Durability.ASYNCHRONOUS)
    assert_facts(describe_durability(asynchronous, local), "asynchronous", "primary only", "n2, n3")
    degrading = Policy(durability=Durability.DEGRADING)
    assert describe_durability(degrading, local).endswith("on the primary only until a standby is back")
    text = describe_tolerance(
        FaultTolerance(survives_primary_loss=False, tolerated_standby_losses=2), 1024, serving=True
    )
    assert_facts(text, "lose", "1,024 bytes", "writes continue")
    alone = describe_tolerance(
        FaultTolerance(survives_primary_loss=False, tolerated_standby_losses=0), 1024, serving=True, has_successor=False
    )
    assert_facts(alone, "primary must not fail", "writes continue")


def test_node_is_in_quorum_only_with_the_data_directory_that_the_quorum_names() -> None:
    stopped = report(N2, status=ServerStatus.STOPPED, streaming=False)
    promoted = observation(server=ServerView(ServerStatus.STOPPED, promoted_externally=True))
    for node_report, in_quorum in (
        (stopped, True),
        (None, True),
        (replace(stopped, findings=tuple(find_external_changes(promoted))), False),
        (replace(stopped, member=Member("n2", "0000000a")), False),
        (replace(stopped, member=None), False),
    ):
        assert _build_node_status("n2", None, make_state(), {"n2": node_report}, None).in_quorum is in_quorum


def test_connection_strings_name_the_proxies_of_an_upgraded_source_only_without_others() -> None:
    own = ProxyRecord("new", "new:6432", "new:6433", None)
    guest = ProxyRecord("old", "old:6432", "old:6433", None, home_cluster="main")
    for proxies in ((own, guest), (guest,)):
        topology = ClusterTopology("main18", proxies=proxies)
        cluster: Any = SimpleNamespace(topology=topology, settings=SimpleNamespace(tls=None))
        strings = _describe_connection(cluster, topology)
        assert strings is not None
        assert f"//{proxies[0].write_address}/" in strings.libpq


def add_proxy(cluster: ModelCluster) -> ModelCluster:
    """Add one on the loopback address, which belongs to no host and is not probed."""
    proxy = replace(
        cluster.add_proxy("p1", PROXY_STATUS.copy), write_address="127.0.0.1:6432", loopback_host=socket.gethostname()
    )
    cluster.client.topology = replace(cluster.client.topology, proxies=(proxy,))
    return cluster


def report_on(node: str, **changes: Any) -> Callable[[ModelCluster], object]:
    return lambda cluster: cluster.nodes[node].report.update(changes)


def lose_etcd(cluster: ModelCluster) -> None:
    cluster.dcs.set_fault(DcsFault.REFUSED)


def stop_agent(node: str) -> Callable[[ModelCluster], object]:
    return lambda cluster: setattr(cluster.nodes[node], "is_agent_up", False)


def report_failure(cluster: ModelCluster) -> None:
    for node in cluster.nodes.values():
        node.report["health_status"] = make_health(HealthState.DEAD, cluster.nodes["n1"].member)


def follow_region(lag_bytes: int | None) -> Callable[[ModelCluster], object]:
    health = RegionHealth(RegionRole.STANDBY, "dr", 1, True, True, lag_bytes)
    return both(
        lambda cluster: cluster.make_standby_region(), lambda cluster: cluster.nodes["n1"].report.update(region=health)
    )


HEALTHY = {
    "healthy": True,
    "dcs_reachable": True,
    "epoch": 1,
    "primary": "n1",
    "primary_lost": None,
    "relay": None,
    "paused": False,
    "unreadable_nodes": (),
    "tolerates_primary": True,
    "tolerates_standbys": 1,
    "votes_needed": 2,
    "lags_bytes": [None, 0, 0],
    "voter_count": 3,
}
NO_LAGS = {"lags_bytes": [None, None, None]}
UNSAFE = {"healthy": False, "tolerates_primary": False}
NO_STATE = UNSAFE | NO_LAGS | {"epoch": None, "primary": None}
STANDBY_REGION = {"primary": None, "relay": "n1", "voter_count": 0, "tolerates_primary": False, "tolerates_standbys": 2}


@pytest.mark.parametrize(
    ("changes", "expected", "fact"),
    [
        ([], {}, "the primary or one standby"),
        ([report_on("n2", position=at(1, END_LSN - 5))], {"lags_bytes": [None, 5, 0]}, ""),
        ([report_on("n2", position=at(1, END_LSN + 5))], {}, ""),
        ([lambda c: c.set_policy(nodes={"n3": {"readable": False}})], {"unreadable_nodes": ("n3",)}, ""),
        ([lambda c: c.set_policy(paused=True)], UNSAFE | {"paused": True}, "primary must not fail"),
        ([report_on("n2", isolation_reason="cut off")], {"healthy": False}, ""),
        ([stop_agent("n3")], UNSAFE | {"tolerates_standbys": 0, "lags_bytes": [None, 0, None]}, "not counting n3"),
        (
            [lambda c: c.set_policy(durability="asynchronous", max_failover_lag_bytes=77), lambda c: c.set_num_sync(0)],
            {"tolerates_primary": False, "tolerates_standbys": 2},
            "up to 77 bytes",
        ),
        ([report_failure], {"healthy": False, "primary_lost": "dead"}, "n1 has failed"),
        (
            [ModelCluster.begin_failover],
            UNSAFE | NO_LAGS | {"epoch": 2, "primary": None, "tolerates_standbys": 0},
            "no primary",
        ),
        ([ModelCluster.lose_state], NO_STATE | {"tolerates_standbys": 0}, "no primary"),
        ([ModelCluster.lose_state, stop_agent("n1")], NO_STATE | {"tolerates_standbys": 0}, "no cluster state, and"),
        (
            [lose_etcd, report_on("n1", synchronous_standby_names="ANY 1 (n2_00000001, n3_00000001)")],
            NO_STATE | {"dcs_reachable": False},
            "unavailable, so failover is impossible; n1",
        ),
        ([follow_region(7)], STANDBY_REGION | {"lags_bytes": [7, 7, 7]}, "another node may fail"),
        ([follow_region(None)], STANDBY_REGION | NO_LAGS, "region dr"),
        (
            [lambda c: c.make_standby_region(is_fenced=True)],
            STANDBY_REGION | UNSAFE | NO_LAGS | {"relay": None},
            "fenced",
        ),
    ],
)
@simulated
async def test_status_differs_from_a_healthy_one_only_as_expected(changes: Any, expected: Any, fact: str) -> None:
    cluster = add_proxy(ModelCluster())
    for change in changes:
        change(cluster)
    status = await read_status(cluster.client)
    values = status.to_dict() | {"lags_bytes": [n.lag_bytes for n in status.nodes], "voter_count": len(status.voters)}
    assert {name: values[name] for name in HEALTHY} == HEALTHY | expected
    assert fact in status.tolerates
    assert (len(status.consoles), status.list_findings() if status.healthy else []) == (3, [])
    assert [node.streaming for node in status.nodes] == [
        cluster.is_streaming(node) if node.is_agent_up else None for node in cluster.nodes.values()
    ]
    assert bool(status.policy) is status.dcs_reachable
    assert (status.quorum is None) is (status.durability is None) is (status.epoch is None or status.region is not None)
    assert [finding.code for finding in explain_degradation(status, [])] == ["cluster_degraded"] * (not status.healthy)


@simulated
async def test_general_alarm_names_the_node_that_a_blocker_concerns() -> None:
    cluster = add_proxy(ModelCluster())
    cluster.nodes["n3"].report = {"streaming": False}
    status = await read_status(cluster.client)
    assert status.blocker_subjects[status.blockers[0]] == "n3"
    assert [finding.subject for finding in explain_degradation(status, [])] == ["n3"]
    assert "blocker_subjects" not in status.to_dict()


@simulated
async def test_findings_of_nodes_and_witnesses_have_their_subject_once() -> None:
    cluster = add_proxy(ModelCluster(size=2, witnesses=1))
    warning = Finding("disk_low", Severity.WARNING, "")
    cluster.nodes["n2"].report = {
        "alarm": "foreign",
        "findings": (Finding("operator_required", Severity.ALARM, ""), warning),
    }
    cluster.nodes["n3"].report = {"version": "9", "findings": (warning,), "wait_reason": "approve", "waiting_ms": 2999}
    status = await read_status(cluster.client)
    assert [(f.code, f.subject) for f in status.list_findings()] == [
        ("operator_required", "n2"),
        ("disk_low", "n2"),
        ("disk_low", "n3"),
        ("holdfast_versions", ""),
    ]
    assert status.list_findings()[-1].detail.splitlines() == ["0 on n1, n2, proxy p1", "9 on n3"]
    assert "(for 2 s" in str(status.wait_reason)
    assert sorted(status.metrics.values()) == [f"{cluster.url(name)}/metrics" for name in (*cluster.nodes, "p1")]


@pytest.mark.parametrize(
    ("waiting_ms", "expected"), [(None, "approve"), (999, "approve"), (1000, "approve (for 1 s so far)")]
)
@simulated
async def test_reason_for_a_wait_has_its_duration_from_a_second_on(waiting_ms: int | None, expected: str) -> None:
    cluster = add_proxy(ModelCluster())
    assert (await read_status(cluster.client)).wait_reason is None
    cluster.nodes["n3"].report = {"wait_reason": "approve", "waiting_ms": waiting_ms}
    assert (await read_status(cluster.client)).wait_reason == expected


@pytest.mark.parametrize(
    ("changes", "delay_s", "primary", "codes", "is_healthy"),
    [
        ({"durability_opt_outs": ["role batch"]}, 0.4, "n1", ["durability_opt_out"], True),
        ({"dcs_connected": False, "dcs_outage_ms": 1}, 0, "n1", ["proxy_reconnecting"], False),
        ({"serving": False}, 0, "n1", ["proxy_unavailable"], False),
        ({"serving": False}, 0.6, "n2", [], False),
    ],
)
@simulated
async def test_slow_proxy_is_judged_only_by_a_primary_that_has_lasted(
    changes: Any, delay_s: float, primary: str, codes: list[str], is_healthy: bool
) -> None:
    async def answer(*_: object) -> object:
        await asyncio.sleep(delay_s)
        return PROXY_STATUS | changes

    cluster = add_proxy(ModelCluster())
    cluster.hosts[cluster.url("p1")][1].routes["GET /status"] = answer
    await asyncio.sleep(10)
    cluster.later(0.1, cluster.promote, "n2")
    status = await read_status(cluster.client)
    assert (status.primary, [f.code for f in status.list_findings()], status.healthy) == (primary, codes, is_healthy)
