"""Why a cluster does not serve, in words that name who is missing."""

from __future__ import annotations

from dataclasses import replace

import pytest

from holdfast.config.policy import DEFAULT_POLICY, Durability, NodeTags, Policy, PromotionMode
from holdfast.ha.failover_blockers import FailoverBlocker
from holdfast.ha.failover_forecast import ClusterSnapshot
from holdfast.ha.outage_diagnosis import find_bootstrap_blocker, find_cluster_blocker
from holdfast.model.cluster_state import ClusterState, EpochPhase, LeaderConfiguration, Member, Quorum
from holdfast.model.node_report import HealthState, NodeReport, ReplicaReport
from holdfast.model.server_view import ServerStatus
from tests.support.ha.builders import BARRIER, BOTH, N1, N2, N3, at, new_register, register, report, verdict

LOST = verdict(HealthState.UNREACHABLE)


def without_data(node: Member) -> NodeReport:
    gone = report(node, status=ServerStatus.ABSENT, streaming=False, position=None, health_status=LOST)
    return replace(gone, member=None)


WELL: dict[str, NodeReport | None] = {"n2": report(N2, health_status=LOST), "n3": report(N3, health_status=LOST)}
DEGRADING = Policy(durability=Durability.DEGRADING)


def look(
    reports: dict[str, NodeReport | None], of: ClusterState | None = None, policy: Policy = DEFAULT_POLICY
) -> FailoverBlocker | None:
    return find_cluster_blocker(ClusterSnapshot(of or register(), {"n1": None, **reports}, policy))


def leading(*streaming: Member, names: str = str(BOTH)) -> NodeReport:
    replicas = tuple(ReplicaReport(member, "streaming", None) for member in streaming)
    return report(N1, status=ServerStatus.PRIMARY, streaming=False, synchronous_standby_names=names, replicas=replicas)


def test_what_passes_by_itself_is_no_impasse() -> None:
    assert look({**WELL, "n1": leading(N2)}) is None
    assert look(dict(WELL)) is None, "a failover is on its way"
    assert look({"n2": report(N2), "n3": report(N3)}) is None, "the agent alone is silent: nobody holds n1 for lost"
    assert look(dict(WELL), register(2, EpochPhase.ELECTING)) is None


@pytest.mark.parametrize(
    ("reports", "away", "words"),
    [
        ({"n2": without_data(N2), "n3": WELL["n3"]}, ("n1", "n2"), "n2 has lost its data directory"),
        ({"n2": report(replace(N2, incarnation="0000000a"), health_status=LOST), "n3": WELL["n3"]},
         ("n1", "n2"), "n2 has a different data directory"),
        ({"n2": WELL["n2"], "n3": report(N3, alarm="x", health_status=LOST)}, ("n1", "n3"), "n3 cannot join"),
        ({"n2": WELL["n2"], "n3": None}, ("n1", "n3"), "2 of 3 voters must agree that n1 has failed, and 1 can vote"),
    ],
)  # fmt: skip
def test_who_is_missing_for_a_failover(
    reports: dict[str, NodeReport | None], away: tuple[str, ...], words: str
) -> None:
    found = look(reports)
    assert found is not None
    assert found.missing_nodes == away
    assert words in str(found)
    assert "restart with its existing data: n1" in found.hint


def test_a_directory_that_was_replaced_cannot_come_back() -> None:
    """Both are counted on for a moment: the node that has the new one is not missing."""
    former = replace(N3, incarnation="0000000a")
    three = replace(register(), committed=LeaderConfiguration(N1, 1, Quorum(frozenset({N2, N3, former}), 1)))
    found = look({"n1": without_data(N1), **WELL}, three)
    assert found is not None
    assert found.missing_nodes == ("n1",)


def test_votes_and_data_may_be_missing_at_once() -> None:
    pair = replace(register(), voters=("n1", "n2"), committed=LeaderConfiguration(N1, 1, Quorum(frozenset({N2}), 1)))
    beside = without_data(N1)
    found = look({"n1": beside, "n2": None}, pair)
    assert found is not None
    assert found.missing_nodes == ("n2", "n1")


def test_a_candidate_whom_nobody_could_confirm() -> None:
    pair = replace(register(), voters=("n1", "n2"), committed=LeaderConfiguration(N1, 1, Quorum(frozenset({N2}), 1)))
    beside = without_data(N1)
    found = look({"n1": beside, "n2": WELL["n2"]}, pair)
    assert found is not None
    assert "n2 could be promoted, but another node must confirm" in found.message
    assert "durability=degrading" in found.hint
    assert look({"n1": beside, "n2": WELL["n2"]}, pair, DEGRADING) is None


def test_a_candidate_that_is_promoted_and_alone_is_not_called_unfit() -> None:
    alone = LeaderConfiguration(N1, 1, Quorum(frozenset({N2}), 1))
    pair = replace(register(2, EpochPhase.PROMOTING, N2), voters=("n1", "n2"), committed=alone)
    promoted = report(N2, status=ServerStatus.PRIMARY, streaming=False, position=at(2, 120), promised_epoch=2)
    found = look({"n2": promoted}, pair)
    assert found is not None
    assert found.missing_nodes == ("n1",)
    assert "n2 could be promoted, but another node must confirm" in found.message


def test_a_witness_is_started_again_and_has_no_data() -> None:
    alone = LeaderConfiguration(N1, 1, Quorum(frozenset({N2}), 1))
    pair = replace(register(), voters=("n1", "n2", "w1"), witnesses=("w1",), committed=alone)
    found = look({"n1": None, "n2": WELL["n2"], "w1": None}, pair, DEGRADING)
    assert found is not None
    assert found.missing_nodes == ("n1", "w1")
    assert found.hint == "restart with its existing data: n1, or start the witness w1 again"


def test_it_says_how_many_of_the_voters_will_do() -> None:
    found = look({"n1": None, "n2": WELL["n2"], "n3": None})
    assert found is not None
    assert found.hint == "restart with its existing data: n1, n3 (at least 1 of them)"


def test_writes_that_wait_for_standbys() -> None:
    found = look({"n1": leading(), "n2": report(N2, streaming=False), "n3": None})
    assert found is not None
    assert "1 of n2, n3 must confirm each commit: n2 does not stream, n3 does not answer" in found.message
    assert "durability=degrading" in found.hint
    closed = look({"n1": leading(names=BARRIER), "n2": None, "n3": None})
    assert closed is not None
    assert "degrading" in closed.hint, "a closed primary can be let go on alone as well"


def test_people_have_to_decide() -> None:
    for policy, word in (
        (Policy(paused=True), "resume"),
        (Policy(promotion=PromotionMode.APPROVED), "approve"),
        (Policy(nodes={"n2": NodeTags(promotable=False), "n3": NodeTags(promotable=False)}), "promotable"),
    ):
        found = look(dict(WELL), policy=policy)
        assert found is not None
        assert word in found.hint


def test_local_commits_that_nobody_is_near_to() -> None:
    alone = replace(register(), committed=LeaderConfiguration(N1, 1, Quorum(BOTH.members, 0)))
    found = look(dict(WELL), alone, Policy(durability=Durability.ASYNCHRONOUS))
    assert found is not None
    assert "max_failover_lag_bytes" in found.hint


def test_a_cluster_that_was_never_created() -> None:
    fresh = replace(without_data(N2), promised_epoch=0)
    found = find_bootstrap_blocker({"n1": None, "n2": fresh})
    assert found is not None
    assert found.missing_nodes == ("n1",)
    assert find_bootstrap_blocker({"n1": None, "n2": report(N2)}) is None, "its alarm says more"
    assert find_bootstrap_blocker({"n1": fresh, "n2": fresh}) is None
    found = look({"n2": fresh, "n3": None}, new_register())
    assert found is not None
    assert found.missing_nodes == ("n1",)
