"""Rebuilding the cluster state from the agents' reports."""

from dataclasses import replace
from typing import Any

import pytest

from holdfast.core.config.policy import DEFAULT_POLICY, Policy
from holdfast.core.model.cluster_state import ClusterState, EpochPhase, LeaderConfiguration, Member, Membership, Region
from holdfast.core.model.lsn import Lsn
from holdfast.core.model.node_report import NodeReport
from holdfast.core.model.server_view import ServerStatus, ServerView
from holdfast.ha.actions import PersistStateVersion, RaiseAlarm
from holdfast.ha.candidate_selection import SelectionCriteria, choose_candidate
from holdfast.ha.dcs_rebuild import PolicyCopy, RebuildInput, RebuildPlan, RebuildRefusal, plan_rebuild, select_region
from holdfast.ha.observation import ClusterStateProblem
from holdfast.ha.quorum import has_enough_participants
from holdfast.ha.state_table import decide
from tests.support.ha.builders import BOTH, N1, N2, N3, PAUSED, any_of, at, make_state, observation, participant, report
from tests.support.ha.tables import cases
from tests.support.messages import assert_facts

ALARM = "there is no cluster state although this node has promised an epoch"


def node(member: object, **changes: object) -> NodeReport:
    return report(member, **{"alarm": ALARM, "promised_epoch": 4, "system_identifier": "sys", **changes})  # type: ignore[arg-type]


LEADING = node(
    N1, status=ServerStatus.PRIMARY, position=at(4, 500), synchronous_standby_names=str(BOTH), streaming=False
)
ALL: dict[str, NodeReport | None] = {
    "n1": LEADING,
    "n2": node(N2, position=at(4, 520)),
    "n3": node(N3, position=at(4, 480)),
}


def plan(
    reports: dict[str, NodeReport | None], stored: ClusterState | None = None, *ignored: str
) -> RebuildPlan | RebuildRefusal:
    return plan_rebuild(RebuildInput("main", ("n1", "n2", "n3"), ("w1",), reports, frozenset(ignored), stored))


def expect_plan(
    reports: dict[str, NodeReport | None], stored: ClusterState | None = None, *ignored: str
) -> RebuildPlan:
    result = plan(reports, stored, *ignored)
    assert isinstance(result, RebuildPlan), result
    return result


def expect_refusal(reports: dict[str, NodeReport | None], stored: ClusterState | None = None, *ignored: str) -> str:
    result = plan(reports, stored, *ignored)
    assert isinstance(result, RebuildRefusal), result
    return "; ".join(result.reasons)


def test_new_epoch_exceeds_all_promised_epochs_and_timelines() -> None:
    new = expect_plan({**ALL, "n3": node(N3, promised_epoch=7, position=at(4, 480))}).cluster_state
    assert (new.epoch, new.phase, new.candidate) == (8, EpochPhase.ELECTING, None)
    assert (new.cluster_id, new.system_identifier, new.voters, new.witnesses) == (
        "id",
        "sys",
        ("n1", "n2", "n3", "w1"),
        ("w1",),
    )
    later = expect_plan({**ALL, "n2": node(N2, position=at(9, 10))}).cluster_state
    assert later.epoch == 10
    assert later.committed.leader == N2, "the newest timeline identifies the last leader"


def test_running_primary_is_assumed_ahead_of_its_report() -> None:
    assert expect_plan(ALL).cluster_state.committed.leader == N1


def test_candidate_after_rebuild_needs_all_wal_of_newest_node() -> None:
    committed = expect_plan(ALL).cluster_state.committed
    standbys = [participant(N2, 5, 4, 520), participant(N3, 5, 4, 480)]
    assert not has_enough_participants(committed, [N2, N3])
    assert choose_candidate(committed, standbys, SelectionCriteria(allow_former_leader=True)) is None
    choice = choose_candidate(committed, [*standbys, participant(N1, 5, 4, 530)], SelectionCriteria())
    assert choice is not None
    assert choice.candidate == N1
    choice = choose_candidate(committed, [*standbys, participant(N1, 5, 4, 520)], SelectionCriteria())
    assert choice is not None
    assert choice.candidate == N2


def test_unreachable_agent_blocks_rebuild_unless_ignored() -> None:
    unreachable = {**ALL, "n3": None}
    assert "n3: its agent does not answer" in expect_refusal(unreachable)
    assert "--ignore n3" in expect_refusal(unreachable)
    assert "no acknowledged commit is lost" in expect_plan(unreachable, None, "n3").risks[0]
    both = {**ALL, "n2": None, "n3": None}
    assert "acknowledged commits are lost" in expect_plan(both, None, "n2", "n3").risks[0]
    without_leader = {**ALL, "n1": None}
    assert "acknowledged commits are lost" in expect_plan(without_leader, None, "n1").risks[0]
    assert expect_plan(ALL).risks == ()


def test_incomplete_or_inconsistent_reports_are_refused() -> None:
    assert "its end of WAL is not known yet" in expect_refusal({**ALL, "n2": node(N2, position=None)})
    assert "copying 40%" in expect_refusal({**ALL, "n2": node(N2, progress="copying 40%")})
    assert "disagree on the cluster_id" in expect_refusal({**ALL, "n2": node(N2, cluster_id="another")})
    assert "there is no such node" in expect_refusal(ALL, None, "n9")
    empty = replace(node(N1, position=None), member=None)
    assert "no responding agent has a data directory" in expect_refusal({"n1": empty, "n2": empty, "n3": empty})


def test_valid_state_is_kept_and_outdated_state_is_replaced() -> None:
    no_alarms = {name: replace(r, alarm=None) for name, r in ALL.items() if r is not None}
    assert "epoch 4 is valid" in expect_refusal({**no_alarms}, make_state(4, EpochPhase.ELECTING))
    old = expect_plan(ALL, make_state(2, EpochPhase.ELECTING))
    assert old.cluster_state.epoch == 5
    assert_facts(old.reasons[0], "etcd", "epoch 2")
    ahead = expect_plan(ALL, make_state(9, EpochPhase.ELECTING))
    assert ahead.cluster_state.epoch == 10


PRIMARY_REGION = Region(0, 2, "dr", "dr-id", ("http://dr",))


def remembering(*memberships: tuple[tuple[int, int], Region | None]) -> dict[str, NodeReport | None]:
    """Return the reports of three standbys that remember these versions and regions; the last one repeats."""
    seen = [Membership(version, ("n1", "n2", "n3"), (), region) for version, region in memberships]
    return {
        member.node: node(member, position=at(4, 500 + i), membership=seen[min(i, len(seen) - 1)])
        for i, member in enumerate((N1, N2, N3))
    }


def test_primary_region_stays_paired_and_opens_one_of_its_own_epochs() -> None:
    result = expect_plan(remembering(((4, 1), replace(PRIMARY_REGION, is_switching=True))))
    new = result.cluster_state
    assert (new.epoch, new.phase, new.region, new.opened_epochs) == (6, EpochPhase.ELECTING, PRIMARY_REGION, 1)
    assert "both regions accept writes" in result.risks[0]


@pytest.mark.parametrize("is_fenced", [False, True])
def test_standby_or_fenced_region_is_not_rebuilt_into_a_writable_one(is_fenced: bool) -> None:
    demoted = replace(PRIMARY_REGION, term=3, is_fenced=is_fenced)
    backup = replace(make_state(), region=PRIMARY_REGION)
    reports = remembering(
        ((4, 1), PRIMARY_REGION), ((7, 9), replace(demoted, may_rewind=True)), ((4, 1), PRIMARY_REGION)
    )
    new = expect_plan(reports, backup).cluster_state
    assert (new.phase, new.region, new.relay, new.committed.epoch) == (EpochPhase.STANDBY, demoted, "n3", 4)
    assert new.version > (7, 9)
    assert expect_plan(reports, backup, "n2").cluster_state.region == demoted, "only the ignored node knows the term"


def test_report_of_later_epoch_does_not_lower_the_region_term() -> None:
    demoted = replace(PRIMARY_REGION, term=3)
    assert expect_plan(remembering(((8, 0), PRIMARY_REGION), ((4, 2), demoted))).cluster_state.region == demoted


def test_removed_region_is_not_paired_again() -> None:
    assert expect_plan(remembering(((4, 1), PRIMARY_REGION), ((4, 2), None))).cluster_state.region is None


def test_fenced_node_raises_an_alarm_on_a_restored_cluster_state() -> None:
    fenced = Membership((1, 5), ("n1", "n2", "n3"), (), replace(PRIMARY_REGION, term=3, is_fenced=True))
    o = observation(server=ServerView(ServerStatus.STOPPED), stopped_end_of_wal=at(1, 100), membership=fenced)
    decision = decide(replace(o, state_problem=ClusterStateProblem.OLDER_THAN_SEEN))
    assert (decision.goal_state, [type(action) for action in decision.actions]) == ("region_fenced", [RaiseAlarm])


def test_paused_standby_region_stores_its_role() -> None:
    state = make_state().demote_region(replace(PRIMARY_REGION, term=3))
    o = observation(cluster_state=state, policy=Policy(paused=True), persisted_version=(1, 0))
    assert decide(o).actions == (PersistStateVersion(state.version),)


def test_node_that_remembers_no_other_serves_alone_only_if_the_declared_ones_respond_or_are_ignored() -> None:
    alone = replace(LEADING, synchronous_standby_names="", membership=Membership((4, 1), ("n1",), ()))
    reports: dict[str, NodeReport | None] = {"n1": alone, "n2": None, "n3": None}
    assert "--ignore n2" in expect_refusal(reports)
    accepted = expect_plan(reports, None, "n2", "n3")
    assert accepted.cluster_state.has_sole_copy
    assert "commits are lost" in accepted.risks[0]
    waiting = {name: replace(alone, node=name, member=None) for name in ("n2", "n3")}
    assert expect_plan({**reports, **waiting}).cluster_state.has_sole_copy


@cases(
    "changes, is_newer",
    {
        "lost change": ({}, True),
        "same policy": ({"policy": DEFAULT_POLICY.to_json().decode()}, False),
        "unreadable": ({"policy": "{"}, True),
        "same revision": ({"revision": 7}, False),
        "other epoch": ({"epoch": 2}, False),
        "other cluster": ({"cluster_id": "other"}, False),
    },
)
def test_copy_of_the_policy_reveals_a_change_that_etcd_has_lost(changes: dict[str, Any], is_newer: bool) -> None:
    copy = replace(PolicyCopy(1, 8, PAUSED.to_json().decode(), "id"), **changes)
    assert copy.supersedes(make_state(), 7, DEFAULT_POLICY) is is_newer


@pytest.mark.parametrize(
    ("remembered", "epoch", "forced_epoch"),
    [(None, 5, 0), (Membership((130, 9), ("n1", "n2", "n3"), ("w1",), None, 120), 131, 120)],
)
def test_rebuilt_state_names_the_newest_node_as_an_asynchronous_primary(
    remembered: Membership | None, epoch: int, forced_epoch: int
) -> None:
    empty = replace(node(N3, position=None), member=None)
    result = expect_plan({**ALL, "n1": replace(LEADING, membership=remembered), "n3": empty})
    assert result.cluster_state == replace(
        make_state(epoch, EpochPhase.ELECTING),
        voters=("n1", "n2", "n3", "w1"),
        witnesses=("w1",),
        committed=LeaderConfiguration(N1, epoch - 1, any_of(0, N2)),
        forced_epoch=forced_epoch,
    )
    assert all(fact in result.reasons[1] for fact in ("n1", "a primary", f"{Lsn(500)} of timeline 4"))


def test_single_node_that_remembers_nothing_does_not_serve_alone() -> None:
    result = plan_rebuild(RebuildInput("main", ("n1",), (), {"n1": LEADING}))
    assert isinstance(result, RebuildPlan)
    assert not result.cluster_state.may_serve_alone


def test_members_that_an_agent_of_another_cluster_remembers_are_ignored() -> None:
    foreign = replace(node(N3, cluster_id="other", membership=Membership((9, 0), ("n3", "n4"), ())), member=None)
    assert expect_plan({**ALL, "n3": foreign}).cluster_state.data_nodes == ("n1", "n2", "n3")


@cases(
    "term, own, other, status, leader",
    {
        "has followed a lower timeline": (3, 6, 3, ServerStatus.STANDBY, N2),
        "the others do not run": (3, 6, 3, ServerStatus.STOPPED, N1),
        "both of this region": (3, 6, 4, ServerStatus.STANDBY, N1),
        "both of the other region": (3, 5, 3, ServerStatus.STANDBY, N1),
        "primary region": (2, 6, 3, ServerStatus.STANDBY, N1),
    },
)
def test_highest_timeline_wins_unless_the_region_has_left_it(
    term: int, own: int, other: int, status: ServerStatus, leader: Member
) -> None:
    membership = Membership((7, 4), ("n1", "n2"), (), replace(PRIMARY_REGION, term=term))
    reports = {
        "n1": node(N1, position=at(own, 501), membership=membership),
        "n2": node(N2, position=at(other, 501), status=status),
    }
    new = expect_plan({**reports}).cluster_state
    assert (new.committed.leader, new.epoch) == (leader, 8)


@pytest.mark.parametrize(
    ("term", "is_fenced", "fact", "risks"),
    [(2, False, "is promoted;", 2), (3, False, "relay", 0), (3, True, "fenced", 0)],
)
def test_plan_states_the_role_of_the_region(term: int, is_fenced: bool, fact: str, risks: int) -> None:
    result = expect_plan(remembering(((4, 1), replace(PRIMARY_REGION, term=term, is_fenced=is_fenced))), None, "n1")
    assert (fact in result.reasons[-1], len(result.risks)) == (True, risks)


def test_newest_version_of_a_term_describes_the_region() -> None:
    fenced = replace(PRIMARY_REGION, term=3, is_fenced=True)
    assert select_region([Membership((4, n), (), (), replace(fenced, is_fenced=n == 1)) for n in (1, 2)]) == replace(
        fenced, is_fenced=False
    )
