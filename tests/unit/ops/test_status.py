"""What status says about losses, in words."""

from __future__ import annotations

import pytest

from holdfast.config.policy import Durability, Policy
from holdfast.ha.failover_forecast import ClusterForecast, FailoverForecast
from holdfast.ha.quorum import FaultTolerance, compute_fault_tolerance
from holdfast.model.cluster_state import Member, Quorum
from holdfast.ops.status import (
    describe_durability,
    describe_lost_primary,
    describe_tolerance,
    describe_tolerance_without_cluster_state,
)

N2 = Member("n2", "00000002")


@pytest.mark.parametrize(
    ("primary", "standbys", "words"),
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
def test_in_words(primary: bool, standbys: int, words: str) -> None:
    assert describe_tolerance(FaultTolerance(primary, standbys), None, serving=True).startswith(words)


def test_a_cluster_that_may_degrade_can_lose_every_standby() -> None:
    last = compute_fault_tolerance(Quorum(frozenset({N2}), 1), [N2], may_degrade=True)
    assert (last.survives_primary_loss, last.tolerated_standby_losses) == (False, 1)
    words = describe_tolerance(
        FaultTolerance(survives_primary_loss=True, tolerated_standby_losses=2), None, serving=True, may_degrade=True
    )
    assert words.startswith("the primary or 2 standbys may fail; with no standby left, writes continue")
    assert "block" not in describe_tolerance(
        FaultTolerance(survives_primary_loss=False, tolerated_standby_losses=0), None, serving=True, may_degrade=True
    )


def test_in_words_when_something_is_missing() -> None:
    nothing = FaultTolerance(survives_primary_loss=False, tolerated_standby_losses=0)
    assert describe_tolerance(nothing, None, serving=False) == "there is no primary: writes are blocked"
    assert describe_tolerance(nothing, None, serving=True, running=False) == "the cluster is stopped"
    assert "failover is impossible" in describe_tolerance(
        FaultTolerance(True, 1), None, serving=True, dcs_reachable=False
    )


def test_a_lost_primary_in_words() -> None:
    found = FailoverForecast("n3", "most log", 0, None, ())
    assert describe_lost_primary(ClusterForecast("n1", found, ())) is None
    assert (
        describe_lost_primary(ClusterForecast("n1", found, (), "dead"))
        == "the primary n1 has failed (dead); n3 can be promoted"
    )
    nobody = FailoverForecast(None, "nobody would be left", None, None, ())
    assert describe_lost_primary(ClusterForecast("n1", nobody, (), "dead")) == (
        "the primary n1 has failed (dead); no standby can be promoted: nobody would be left"
    )
    assert describe_lost_primary(None) is None


def test_a_primary_that_goes_on_without_a_register_in_words() -> None:
    words = "the DCS has no cluster state, so failover is impossible; n1 remains primary; one standby may fail"
    assert (
        describe_tolerance_without_cluster_state(
            FaultTolerance(survives_primary_loss=False, tolerated_standby_losses=1), "n1", dcs_reachable=True
        )
        == words
    )
    away = describe_tolerance_without_cluster_state(
        FaultTolerance(survives_primary_loss=False, tolerated_standby_losses=0), "n1", dcs_reachable=False
    )
    assert away.startswith("the DCS is unavailable")
    assert away.endswith("a standby failure would block writes")


def test_local_commits_in_words() -> None:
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
    words = describe_tolerance(
        FaultTolerance(survives_primary_loss=False, tolerated_standby_losses=2), 1024, serving=True
    )
    assert words == "a primary failure can lose up to 1,024 bytes of WAL; writes continue without standbys"
    alone = describe_tolerance(
        FaultTolerance(survives_primary_loss=False, tolerated_standby_losses=0), 1024, serving=True, has_successor=False
    )
    assert alone == "the primary must not fail: no standby can be promoted; writes continue without standbys"
