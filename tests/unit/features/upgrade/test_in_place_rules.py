from dataclasses import replace
from pathlib import Path

import pytest
from click.testing import CliRunner

from holdfast import __version__
from holdfast.core.config.policy import DEFAULT_POLICY
from holdfast.core.model.cluster_state import NO_QUORUM, ClusterState, EpochPhase, NodeChange, NodeOperation
from holdfast.core.model.node_report import HealthState, NodeReport
from holdfast.core.model.server_view import ServerStatus, ServerView
from holdfast.features.backup.settings import BackupSettings
from holdfast.features.upgrade.commands.upgrade import major
from holdfast.features.upgrade.in_place.rules import (
    describe_durability,
    find_interruption,
    list_blockers,
    list_missing_nodes,
)
from holdfast.features.upgrade.local.checks import check_programs
from holdfast.ha.actions import PersistPromisedEpoch, PersistStateVersion, StartPostgres
from holdfast.ha.election import CoordinationTrigger, detect_trigger
from holdfast.ha.health_checks import HealthCondition
from holdfast.ha.observation import ClusterStateProblem
from holdfast.ha.state_table import decide
from holdfast.postgres.installation import Installation
from tests.support.ha.builders import N1, N2, N3, NOW_MS, at, make_health, make_state, observation, peer, report

STARTED = make_state().start_upgrade(18)
HEALTHY = report(N3, version=__version__)


def find_blockers(state: ClusterState, third: NodeReport | None) -> list[str]:
    primary = report(N1, observed_state="writable", version=__version__)
    reports = {"n1": primary, "n2": report(N2, version=__version__), "n3": third}
    return list(list_blockers(state, DEFAULT_POLICY, reports))


@pytest.mark.parametrize(
    ("state", "third", "text"),
    [
        (make_state(), None, "n3 does not respond"),
        (make_state(), replace(HEALTHY, streaming=False), "n3 neither"),
        (make_state(), replace(HEALTHY, pending_restart=("max_connections",)), "pending restart"),
        (make_state(phase=EpochPhase.STANDBY), HEALTHY, "paired with region other"),
        (STARTED, HEALTHY, "no primary is serving"),
        (make_state(2, EpochPhase.ELECTING), HEALTHY, "no primary is serving"),
        (make_state().with_node_change(NodeChange(NodeOperation.ADD, "n4")), HEALTHY, "node add` of n4"),
        (make_state(), replace(HEALTHY, findings=(HealthCondition.WAL_RECEIVE_STALLED.describe(),)), "alarm"),
        (make_state(), replace(HEALTHY, dcs_connected=False), "n3 cannot reach etcd"),
        (make_state(), replace(HEALTHY, is_wal_verified=False), "n3 neither"),
        (make_state(), replace(HEALTHY, observed_state="detached"), "n3 neither"),
    ],
)
def test_unfit_cluster_is_refused(state: ClusterState, third: NodeReport | None, text: str) -> None:
    (blocker,) = find_blockers(state, third)
    assert text in blocker


def test_node_with_the_old_data_directory_is_missing() -> None:
    reports = {"n1": None, "n2": report(N2, system_identifier="old"), "n3": report(N3, system_identifier="sys")}
    assert list_missing_nodes(make_state(), reports) == ["n1", "n2"]


@pytest.mark.parametrize(
    ("state", "fact"),
    [
        (make_state(), "commits wait"),
        (make_state().with_quorum(NO_QUORUM), "asynchronous"),
        (replace(make_state(), voters=("n1",)), "no standby"),
    ],
)
def test_durability_after_the_upgrade_is_that_before_it(state: ClusterState, fact: str) -> None:
    assert fact in describe_durability(state)


def test_finished_upgrade_leaves_no_field_in_the_state() -> None:
    assert ClusterState.from_json(STARTED.to_json()) == STARTED
    assert b"upgrade" not in STARTED.commit_upgrade("new").with_switchover_target(None).to_json()


@pytest.mark.parametrize("ended", [STARTED.abandon_upgrade(), STARTED.open_epoch(), STARTED.commit_upgrade("new")])
def test_ended_conversion_cannot_be_committed(ended: ClusterState) -> None:
    with pytest.raises(ValueError, match="no upgrade"):
        ended.commit_upgrade("new")
    assert find_interruption(observation(cluster_state=ended), STARTED.version) is not None


def test_node_stores_the_start_of_a_conversion() -> None:
    o = observation(cluster_state=STARTED, persisted_version=(1, 0))
    assert decide(o).actions == (PersistStateVersion(STARTED.version),)


@pytest.mark.parametrize("target", ["n1", None])
def test_primary_promises_the_new_epoch_before_it_starts(target: str | None) -> None:
    state = STARTED.commit_upgrade("new").with_switchover_target(target)
    o = observation(N1, cluster_state=state, server=ServerView(ServerStatus.STOPPED), stopped_end_of_wal=at(2, 200))
    assert decide(o).actions == (PersistPromisedEpoch(2), StartPostgres(standby=False))


def test_voters_let_a_conversion_expire_before_they_fail_over() -> None:
    dead = make_health(HealthState.UNREACHABLE)
    o = observation(cluster_state=STARTED, health_status=dead, peers={"n3": peer(N3, health_status=dead)})
    assert detect_trigger(replace(o, progress_ms=NOW_MS), STARTED) is CoordinationTrigger.IDLE
    assert detect_trigger(o, STARTED) is CoordinationTrigger.STALLED
    assert detect_trigger(o, STARTED.with_switchover_target(None)) is CoordinationTrigger.LEADER_FAILED


@pytest.mark.parametrize(("silent_ms", "reason"), [(10_999, None), (11_000, "the agent of n3 does not respond")])
def test_primary_gives_up_only_for_a_lost_standby(silent_ms: int, reason: str | None) -> None:
    o = observation(N1, cluster_state=STARTED, peers={"n2": peer(N2), "n3": peer(N3, NOW_MS - silent_ms)})
    assert find_interruption(o, STARTED.version) == reason
    assert find_interruption(replace(o, member=N2, node="n2"), STARTED.version) is None
    assert "not valid" in str(find_interruption(replace(o, state_problem=ClusterStateProblem.FOREIGN), STARTED.version))


@pytest.mark.parametrize("words", ["--dry-run cutover", "--in-place", "--to 18", "--in-place --to 18 --bin-dir /x"])
def test_ambiguous_command_is_refused(words: str) -> None:
    result = CliRunner().invoke(major, words.split())
    assert result.exit_code == 2
    assert "Usage:" in result.output


@pytest.mark.parametrize(
    ("old", "new", "limit", "is_refused"),
    [
        ((17, 5), (18, 0), "4096", True),
        ((16, 4), (17, 0), "4096", True),
        ((17, 5), (18, 0), "-1", False),
        ((17, 6), (18, 0), "4096", False),
    ],
)
def test_releases_that_cannot_start_with_a_slot_limit_are_refused(
    tmp_path: Path, old: tuple[int, int], new: tuple[int, int], limit: str, is_refused: bool
) -> None:
    source, target = (Installation(tmp_path, version, "system") for version in (old, new))
    refusals = check_programs(source, target, BackupSettings(), {"max_slot_wal_keep_size": limit})
    assert any("max_slot_wal_keep_size" in refusal.problem for refusal in refusals) == is_refused
