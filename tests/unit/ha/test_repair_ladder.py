"""The timing of a standby's repairs. tests/sim/test_repairs.py covers the cooperation of the nodes."""

from dataclasses import replace

import pytest

from holdfast.core.model.node_report import ReplicaReport
from holdfast.core.model.repair import RepairReport
from holdfast.core.model.server_view import ServerStatus, ServerView
from holdfast.ha.health_checks import HealthCondition
from holdfast.ha.repair_ladder import RepairBlocker, RepairEvidence, RepairLadder, RepairStep, reports_removed_wal
from holdfast.ha.slowdown import scale_timeouts
from tests.support.ha.builders import N1, N3, NOW_MS, TIMEOUTS, at, observation, peer, standby

LIMIT_MS = TIMEOUTS.rejoin_timeout_ms
STREAMING = standby(1, 100, "n1:1")
DISCONNECTED = replace(STREAMING, streaming=False)
STOPPED = ServerView(ServerStatus.STOPPED)
NOTHING = RepairEvidence(is_replay_idle=True, reaches_source=True)
NO_STREAM = replace(NOTHING, lacks_stream=True)
STALL = replace(NOTHING, finding_codes=frozenset({"replay_stalled"}))


class Standby:
    """The ladder of n2, beside a primary that gives it the turn."""

    def __init__(self) -> None:
        self.ladder = RepairLadder()
        self.now_ms = NOW_MS
        self.primary: RepairReport | None = RepairReport(turn="n2")
        self.other = RepairReport()
        self.other_state = "attached"
        self.slowdown = 1

    def run(
        self, server: ServerView, evidence: RepairEvidence = NOTHING, duration_ms: int = LIMIT_MS + 5000
    ) -> RepairStep | None:
        """Observe the same state for ``duration_ms``, or until a step begins."""
        replicas = (ReplicaReport(N3, "streaming", None),)
        for _ in range(0, duration_ms, 500):
            self.now_ms += 500
            primary = peer(
                N1,
                self.now_ms,
                status=ServerStatus.PRIMARY,
                position=at(1, 200),
                replicas=replicas,
                repair=self.primary,
            )
            peers = {"n1": primary, "n3": peer(N3, self.now_ms, repair=self.other, observed_state=self.other_state)}
            o = observation(now_ms=self.now_ms, server=server, peers=peers, has_streamed_wal=server.streaming)
            o = replace(o, timeouts=scale_timeouts(TIMEOUTS, self.slowdown), slowdown=self.slowdown)
            self.ladder.observe(o, evidence)
            if self.ladder.step is not None:
                break
        return self.ladder.step

    def restart(self) -> None:
        assert self.run(DISCONNECTED, NO_STREAM) is RepairStep.RESTART
        assert self.run(STOPPED, duration_ms=1) is None


@pytest.mark.parametrize(("server", "evidence"), [(DISCONNECTED, NO_STREAM), (STREAMING, STALL)])
def test_standby_without_progress_is_restarted_then_cloned_once(server: ServerView, evidence: RepairEvidence) -> None:
    node = Standby()
    assert node.run(server, evidence, LIMIT_MS) is None
    assert node.run(server, evidence) is RepairStep.RESTART
    node.run(STOPPED, duration_ms=1)
    assert node.run(server, evidence, LIMIT_MS) is None
    assert node.run(server, evidence) is RepairStep.CLONE
    node.ladder.on_cloned()
    assert node.run(server, evidence, 5 * LIMIT_MS) is None
    assert node.ladder.blocker is RepairBlocker.EXHAUSTED


@pytest.mark.parametrize("evidence", [replace(STALL, is_replay_idle=False), replace(STALL, could_start=False)])
def test_standby_that_is_busy_or_would_not_start_again_keeps_running(evidence: RepairEvidence) -> None:
    assert Standby().run(STREAMING, evidence) is None


@pytest.mark.parametrize(
    ("error", "step"),
    [("requested WAL segment 00000003000000000000002D has already been removed", "clone"), ("timeout expired", None)],
)
def test_removed_wal_needs_a_clone_at_once_even_under_cpu_starvation(error: str, step: str | None) -> None:
    finding = HealthCondition.WAL_RECEIVE_STALLED.describe(f"Last logged error: {error}.")
    node = Standby()
    node.slowdown = 8
    node.run(DISCONNECTED, replace(NO_STREAM, is_wal_removed=reports_removed_wal(finding)), 1000)
    assert node.run(DISCONNECTED, NO_STREAM, 3 * LIMIT_MS) == step


def test_stall_of_all_standbys_is_not_repaired() -> None:
    node = Standby()
    node.other = RepairReport(symptom="stall")
    assert node.run(STREAMING, STALL) is None
    assert not node.ladder.refuses_reads


def test_damaged_primary_is_not_cloned() -> None:
    node = Standby()
    node.restart()
    node.primary = RepairReport(turn="n2", is_damaged=True)
    assert node.run(DISCONNECTED, NO_STREAM) is None


def test_primary_without_a_repair_report_does_not_prevent_repairs() -> None:
    node = Standby()
    node.primary = None
    assert node.run(DISCONNECTED, NO_STREAM) is RepairStep.RESTART


def test_standby_gets_the_full_time_once_the_primary_is_reachable_again() -> None:
    node = Standby()
    assert node.run(DISCONNECTED, replace(NO_STREAM, reaches_source=False)) is None
    assert node.run(DISCONNECTED, NO_STREAM, LIMIT_MS) is None
    assert node.run(DISCONNECTED, NO_STREAM) is RepairStep.RESTART


def test_connection_that_works_only_at_times_is_no_evidence_against_the_standby() -> None:
    node = Standby()
    for _ in range(10):
        assert node.run(DISCONNECTED, replace(NO_STREAM, reaches_source=False), 500) is None
        assert node.run(DISCONNECTED, NO_STREAM, LIMIT_MS // 2) is None


def test_nothing_is_done_before_the_first_trial() -> None:
    node = Standby()
    assert node.run(STREAMING, replace(NOTHING, login_errors={"app": "error"}, reaches_source=None)) is None
    assert node.ladder.needs_trials


def test_failed_copy_is_not_repeated() -> None:
    node = Standby()
    node.restart()
    assert node.run(DISCONNECTED, NO_STREAM) is RepairStep.CLONE
    node.ladder.on_clone_failed("disk full", has_copied=True)
    assert node.run(DISCONNECTED, NO_STREAM, 40 * LIMIT_MS) is None
    assert node.ladder.blocker is RepairBlocker.CLONE_FAILED


def test_standby_without_a_library_gets_no_reads_and_no_repair() -> None:
    node = Standby()
    assert node.run(STREAMING, replace(NOTHING, lacks_libraries=True)) is None
    assert (node.ladder.refuses_reads, node.ladder.report.is_unfit) == (True, True)


def test_failed_check_of_a_clone_is_repeated_after_growing_pauses() -> None:
    node = Standby()
    node.restart()
    for factor in (2, 4):
        assert node.run(DISCONNECTED, NO_STREAM) is RepairStep.CLONE
        node.ladder.on_clone_failed("no space")
        assert node.run(DISCONNECTED, NO_STREAM, factor * LIMIT_MS) is None


def test_periodic_fault_does_not_cause_restarts_forever() -> None:
    node = Standby()
    for _ in range(2):
        node.restart()
        node.run(STREAMING)
    assert node.run(DISCONNECTED, NO_STREAM) is RepairStep.CLONE


def test_timeout_after_a_rewind_begins_when_the_server_is_up() -> None:
    node = Standby()
    node.ladder.on_rewound()
    assert node.run(STOPPED) is None
    node.ladder.on_recovery_attempted()
    assert node.run(ServerView(ServerStatus.STARTING), duration_ms=3 * LIMIT_MS) is None
    assert node.run(DISCONNECTED, NO_STREAM, LIMIT_MS) is None
    assert node.run(DISCONNECTED, NO_STREAM) is RepairStep.CLONE


@pytest.mark.parametrize(("is_rewound", "starts", "step"), [(True, 1, "clone"), (False, 1, None), (False, 4, "clone")])
def test_standby_whose_recovery_keeps_failing_is_cloned(is_rewound: bool, starts: int, step: str | None) -> None:
    node = Standby()
    for _ in range(starts):
        node.ladder.on_recovery_attempted()
    assert node.run(replace(STOPPED, is_rewound=is_rewound)) == step


def test_clone_waits_for_a_rebuild_outside_the_ladder_without_keeping_the_turn() -> None:
    node = Standby()
    node.other_state = "rebuilding"
    node.restart()
    assert node.run(DISCONNECTED, NO_STREAM) is None
    assert not node.ladder.report.wants_turn
    node.other_state = "attached"
    assert node.run(DISCONNECTED, NO_STREAM) is RepairStep.CLONE


def test_standby_whose_replay_is_held_or_busy_is_kept() -> None:
    assert Standby().run(DISCONNECTED, replace(NO_STREAM, is_replay_idle=False), 5 * LIMIT_MS) is None
