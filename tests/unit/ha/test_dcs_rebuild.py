"""Rebuilding the cluster state from the agents' reports."""

from __future__ import annotations

from dataclasses import replace

from holdfast.ha.candidate_selection import SelectionCriteria, choose_candidate
from holdfast.ha.dcs_rebuild import RebuildInput, RebuildPlan, RebuildRefusal, plan_rebuild
from holdfast.ha.quorum import has_enough_participants
from holdfast.model.cluster_state import ClusterState, EpochPhase
from holdfast.model.node_report import NodeReport
from holdfast.model.server_view import ServerStatus
from tests.support.ha.builders import BOTH, N1, N2, N3, at, make_state, participant, report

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
        "id", "sys", ("n1", "n2", "n3", "w1"), ("w1",),
    )  # fmt: skip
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
    assert "wait until it completes" in expect_refusal({**ALL, "n2": node(N2, progress="copying 40%")})
    assert "disagree on the cluster_id" in expect_refusal({**ALL, "n2": node(N2, cluster_id="another")})
    assert "there is no such node" in expect_refusal(ALL, None, "n9")
    empty = replace(node(N1, position=None), member=None)
    assert "no responding agent has a data directory" in expect_refusal({"n1": empty, "n2": empty, "n3": empty})


def test_valid_state_is_kept_and_outdated_state_is_replaced() -> None:
    no_alarms = {name: replace(r, alarm=None) for name, r in ALL.items() if r is not None}
    assert "is valid: nothing to do" in expect_refusal({**no_alarms}, make_state(4, EpochPhase.ELECTING))
    old = expect_plan(ALL, make_state(2, EpochPhase.ELECTING))
    assert old.cluster_state.epoch == 5
    assert old.reasons[0] == "the cluster state in etcd has epoch 2"
    ahead = expect_plan(ALL, make_state(9, EpochPhase.ELECTING))
    assert ahead.cluster_state.epoch == 10
