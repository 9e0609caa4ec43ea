"""Descriptions of fault tolerance and durability in the cluster status."""

from dataclasses import replace
from types import SimpleNamespace
from typing import Any

import pytest

from holdfast.cluster.status import (
    _build_node_status,
    _describe_connection,
    describe_durability,
    describe_lost_primary,
    describe_tolerance,
    describe_tolerance_without_cluster_state,
)
from holdfast.core.config.policy import Durability, Policy
from holdfast.core.model.cluster_state import Member, Quorum
from holdfast.core.model.server_view import ServerStatus, ServerView
from holdfast.core.model.topology import ClusterTopology, ProxyRecord
from holdfast.ha.failover_forecast import ClusterForecast, FailoverForecast
from holdfast.ha.quorum import FaultTolerance, compute_fault_tolerance
from holdfast.ha.repair_backoff import find_external_changes
from tests.support.ha.builders import make_state, observation, report

N2 = Member("n2", "00000002")


@pytest.mark.parametrize(
    ("primary", "standbys", "text"),
    [
        (True, 1, "the primary or one standby may fail"),
        (True, 2, "the primary or 2 standbys may fail"),
        (True, 0, "the primary may fail; a standby failure would block writes"),
        (False, 1, "the primary must not fail: no standby can be promoted safely; one standby may fail"),
        (
            False,
            0,
            "the primary must not fail: no standby can be promoted safely; a standby failure would block writes",
        ),
    ],
)
def test_tolerance_description_names_allowed_failures(primary: bool, standbys: int, text: str) -> None:
    assert describe_tolerance(FaultTolerance(primary, standbys), None, serving=True).startswith(text)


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
    assert describe_tolerance(nothing, None, serving=False) == "there is no primary: writes are blocked"
    assert describe_tolerance(nothing, None, serving=True, running=False) == "the cluster is stopped"
    assert "failover is impossible" in describe_tolerance(
        FaultTolerance(True, 1), None, serving=True, dcs_reachable=False
    )


def test_lost_primary_description_names_candidate_or_blocker() -> None:
    failover = FailoverForecast("n3", "most WAL", 0, None, ())
    assert describe_lost_primary(ClusterForecast("n1", failover, ())) is None
    assert (
        describe_lost_primary(ClusterForecast("n1", failover, (), "dead"))
        == "the primary n1 has failed (dead); n3 can be promoted"
    )
    blocked = FailoverForecast(None, "no standby remains", None, None, ())
    assert describe_lost_primary(ClusterForecast("n1", blocked, (), "dead")) == (
        "the primary n1 has failed (dead); no standby can be promoted: no standby remains"
    )
    assert describe_lost_primary(None) is None


def test_tolerance_description_without_cluster_state() -> None:
    text = "the DCS has no cluster state, so failover is impossible; n1 remains primary; one standby may fail"
    assert (
        describe_tolerance_without_cluster_state(
            FaultTolerance(survives_primary_loss=False, tolerated_standby_losses=1), "n1", dcs_reachable=True
        )
        == text
    )
    unreachable = describe_tolerance_without_cluster_state(
        FaultTolerance(survives_primary_loss=False, tolerated_standby_losses=0), "n1", dcs_reachable=False
    )
    assert unreachable.startswith("the DCS is unavailable")
    assert unreachable.endswith("a standby failure would block writes")


def test_descriptions_of_asynchronous_and_degraded_replication() -> None:
    both = Quorum(frozenset({Member("n2", "00000002"), Member("n3", "00000003")}), 1)
    local = Quorum(both.members, 0)
    assert describe_durability(Policy(), both) == "strict: each commit is confirmed by 1 of n2, n3"
    asynchronous = Policy(durability=Durability.ASYNCHRONOUS)
    assert (
        describe_durability(asynchronous, local)
        == "asynchronous: commits are on the primary only; replicating to n2, n3"
    )
    degrading = Policy(durability=Durability.DEGRADING)
    assert describe_durability(degrading, local).endswith("on the primary only until a standby is back")
    text = describe_tolerance(
        FaultTolerance(survives_primary_loss=False, tolerated_standby_losses=2), 1024, serving=True
    )
    assert text == "a primary failure can lose up to 1,024 bytes of WAL; writes continue without standbys"
    alone = describe_tolerance(
        FaultTolerance(survives_primary_loss=False, tolerated_standby_losses=0), 1024, serving=True, has_successor=False
    )
    assert alone == "the primary must not fail: no standby can be promoted; writes continue without standbys"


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
