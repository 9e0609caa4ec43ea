"""The timing of a node's repairs. tests/sim/test_repairs.py covers the cooperation of the nodes."""

from collections.abc import Callable
from dataclasses import replace
from typing import Any

import pytest

from holdfast.core.model.cluster_state import LeaderConfiguration, NodeChange, NodeOperation, Quorum
from holdfast.core.model.findings import Finding
from holdfast.core.model.lsn import Lsn
from holdfast.core.model.node_health import HeartbeatStats
from holdfast.core.model.node_report import ReplicaReport
from holdfast.core.model.repair import RepairReport
from holdfast.core.model.server_view import ServerStatus, ServerView
from holdfast.ha.health_checks import HealthCondition
from holdfast.ha.observation import ClusterStateProblem, PeerState
from holdfast.ha.repair_ladder import RepairBlocker, RepairEvidence, RepairLadder, RepairStep, reports_removed_wal
from holdfast.ha.slowdown import scale_timeouts
from tests.support.ha.builders import (
    BOTH,
    FRESH_MS,
    N1,
    N2,
    N3,
    NOW_MS,
    PAUSED,
    STOPPED,
    TIMEOUTS,
    any_of,
    make_state,
    observation,
    peer,
    primary,
    standby,
    streaming,
)
from tests.support.ha.tables import cases

LIMIT_MS = TIMEOUTS.rejoin_timeout_ms
STREAMING = standby(1, 100, "n1:1")
DISCONNECTED = replace(STREAMING, streaming=False)
NOTHING = RepairEvidence(is_replay_idle=True, reaches_source=True)
NO_STREAM = replace(NOTHING, lacks_stream=True)
STALL = replace(NOTHING, finding_codes=frozenset({"replay_stalled"}))
NO_LOGIN = replace(NOTHING, login_errors={"app": "bad page."})
NO_COMMIT = replace(NOTHING, heartbeat=HeartbeatStats(error="bad page", sqlstate="XX001"), is_failover_lossless=True)
HANG_MS = TIMEOUTS.hang_timeout_ms
LEADING = primary(1, 100, replicas=(streaming(N3, 100),))
LED_BY_N2 = replace(make_state(), committed=LeaderConfiguration(N2, 1, any_of(1, N1, N3)))


class Standby:
    """The ladder of n2, beside a primary that gives it the turn."""

    def __init__(self) -> None:
        self.ladder = RepairLadder()
        self.now_ms = NOW_MS
        self.primary: RepairReport | None = RepairReport(turn="n2", working_databases=("app",))
        self.other = RepairReport()
        self.other_state = "attached"
        self.slowdown = 1
        self.changes: dict[str, Any] = {}
        self.o = observation()
        """The last result of the ladder."""
        self.observe(DISCONNECTED)  # the first replay position counts as progress

    def observe(self, server: ServerView, evidence: RepairEvidence = NOTHING, after_ms: int = 500) -> RepairStep | None:
        self.now_ms += after_ms
        o = observation(now_ms=self.now_ms, server=server, peers=self.list_peers(), has_streamed_wal=server.streaming)
        o = replace(o, timeouts=scale_timeouts(TIMEOUTS, self.slowdown), slowdown=self.slowdown, **self.changes)
        self.o = self.ladder.observe(o, evidence)
        return self.ladder.step

    def list_peers(self) -> dict[str, PeerState]:
        replicas = (ReplicaReport(N3, "streaming", None),)
        leader = peer(N1, self.now_ms, status=ServerStatus.PRIMARY, replicas=replicas, repair=self.primary)
        return {"n1": leader, "n3": peer(N3, self.now_ms, repair=self.other, observed_state=self.other_state)}

    def run(
        self, server: ServerView, evidence: RepairEvidence = NOTHING, duration_ms: int = LIMIT_MS + 5000
    ) -> RepairStep | None:
        """Observe the same state for ``duration_ms``, or until a step begins."""
        for _ in range(0, duration_ms, 500):
            if self.observe(server, evidence) is not None:
                break
        return self.ladder.step

    def wait(self, server: ServerView, evidence: RepairEvidence, *intervals_ms: int) -> RepairStep | None:
        """Observe the same state now, and after each interval."""
        return [self.observe(server, evidence, after_ms) for after_ms in (0, *intervals_ms)][-1]

    def begin_clone(self) -> None:
        self.restart()
        assert self.wait(DISCONNECTED, NO_STREAM, LIMIT_MS, FRESH_MS) is RepairStep.CLONE

    def describe(self, logged_error: str | None = None) -> list[Finding]:
        return list(self.ladder.describe(self.o, logged_error))

    def restart(self) -> None:
        assert self.wait(DISCONNECTED, NO_STREAM, LIMIT_MS, FRESH_MS) is RepairStep.RESTART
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


def test_primary_without_a_repair_report_does_not_prevent_repairs() -> None:
    node = Standby()
    node.primary = None
    assert node.run(DISCONNECTED, NO_STREAM) is RepairStep.RESTART


def test_standby_gets_the_full_time_once_the_primary_is_reachable_again() -> None:
    node = Standby()
    assert node.run(DISCONNECTED, replace(NO_STREAM, reaches_source=False)) is None
    node.observe(DISCONNECTED, NO_STREAM, LIMIT_MS - 1)
    assert node.ladder.blocker is RepairBlocker.NO_SOURCE
    node.observe(DISCONNECTED, NO_STREAM, 1)
    assert node.observe(DISCONNECTED, NO_STREAM, FRESH_MS) is RepairStep.RESTART


def test_connection_that_works_only_at_times_is_no_evidence_against_the_standby() -> None:
    node = Standby()
    for _ in range(10):
        assert node.run(DISCONNECTED, replace(NO_STREAM, reaches_source=False), 500) is None
        assert node.run(DISCONNECTED, NO_STREAM, LIMIT_MS // 2) is None


def test_nothing_is_done_before_the_first_trial() -> None:
    node = Standby()
    assert node.run(STREAMING, replace(NOTHING, login_errors={"app": "error"}, reaches_source=None)) is None
    assert node.ladder.needs_trials


def test_standby_without_a_library_gets_no_reads_and_no_repair() -> None:
    node = Standby()
    assert node.run(STREAMING, replace(NOTHING, lacks_libraries=True)) is None
    assert (node.ladder.refuses_reads, node.ladder.report.is_unfit) == (True, True)


def test_timeout_after_a_rewind_begins_when_the_server_is_up() -> None:
    node = Standby()
    node.ladder.on_rewound()
    assert node.run(STOPPED) is None
    node.ladder.on_recovery_attempted()
    assert node.run(ServerView(ServerStatus.STARTING), duration_ms=3 * LIMIT_MS) is None
    assert node.run(DISCONNECTED, NO_STREAM, LIMIT_MS) is None
    assert node.run(DISCONNECTED, NO_STREAM) is RepairStep.CLONE


@pytest.mark.parametrize(("is_rewound", "starts", "step"), [(True, 1, "clone"), (False, 3, None), (False, 4, "clone")])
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


@cases(
    "server, evidence, symptom, duration_ms, refuses_reads",
    {
        "login": (STREAMING, NO_LOGIN, "login", 0, True),
        "commit": (STREAMING, NO_COMMIT, "commit", HANG_MS, False),
        "stream": (DISCONNECTED, NO_STREAM, "stream", LIMIT_MS, False),
        "stall": (STREAMING, STALL, "stall", LIMIT_MS, True),
    },
)
def test_symptom_is_reported_after_its_duration(
    server: ServerView, evidence: RepairEvidence, symptom: str, duration_ms: int, refuses_reads: bool
) -> None:
    node = Standby()
    node.observe(server)
    assert (node.ladder.report, node.ladder.needs_trials, node.describe()) == (RepairReport(), False, [])
    if duration_ms:
        node.wait(server, evidence, duration_ms - 1)
        assert (node.ladder.report.symptom, node.ladder.needs_trials) == (None, symptom != "commit")
    node.observe(server, evidence, 1)
    assert (node.ladder.report.symptom, node.ladder.refuses_reads) == (symptom, refuses_reads)
    assert node.ladder.report.is_damaged is (symptom in ("login", "commit"))
    assert node.ladder.report.wants_turn is (symptom != "commit"), "a standby has no commits to repair"


@cases(
    "server, evidence",
    {
        "replays without a stream": (replace(DISCONNECTED, replay_lsn=Lsn(101)), NO_STREAM),
        "replays despite the finding": (replace(STREAMING, replay_lsn=Lsn(101)), STALL),
        "stopped": (STOPPED, NO_STREAM),
        "stalled without a stream": (DISCONNECTED, STALL),
    },
)
def test_symptom_ends_with_its_evidence(server: ServerView, evidence: RepairEvidence) -> None:
    node = Standby()
    node.observe(STREAMING)
    node.wait(STREAMING, evidence, LIMIT_MS)
    node.observe(server, evidence)
    assert node.ladder.report.symptom is None


def test_step_begins_once_the_request_for_the_turn_has_outlasted_older_reports() -> None:
    node = Standby()
    assert node.wait(STREAMING, NO_LOGIN, FRESH_MS - 1) is None
    asking = RepairReport("login", is_damaged=True, is_unfit=True, failing_databases=("app",), wants_turn=True)
    assert (node.ladder.report, node.o.is_unfit, node.o.needs_restart) == (asking, True, False)
    assert node.observe(STREAMING, NO_LOGIN, 1) is RepairStep.RESTART
    assert node.ladder.report == replace(asking, is_repairing=True)
    assert (node.o.needs_restart, node.o.needs_reinit, node.o.is_repairing) == (True, False, True)


@cases(
    "n1, n3, changes",
    {
        "turn of another": (RepairReport(turn="n3"), RepairReport(), {}),
        "another repair": (RepairReport(turn="n2"), RepairReport(is_repairing=True), {}),
        "silent primary": (None, RepairReport(), {"peers": {}}),
        "no data directory": (None, RepairReport(), {"member": None}),
        "no cluster state": (None, RepairReport(), {"cluster_state": None}),
        "invalid cluster state": (None, RepairReport(), {"state_problem": ClusterStateProblem.FOREIGN}),
        "removal": (None, RepairReport(), {"retiring_since_ms": NOW_MS}),
        "election": (None, RepairReport(), {"cluster_state": make_state().open_epoch()}),
        "switchover": (None, RepairReport(), {"cluster_state": make_state().with_switchover_target("n3")}),
        "divergence": (None, RepairReport(), {"server": replace(DISCONNECTED, promoted_externally=True)}),
    },
)
def test_no_step_begins_out_of_turn_or_during_other_work(
    n1: RepairReport | None, n3: RepairReport, changes: dict[str, Any]
) -> None:
    node = Standby()
    node.primary, node.other, node.changes = n1, n3, changes
    assert node.wait(DISCONNECTED, NO_STREAM, LIMIT_MS, FRESH_MS) is None


@pytest.mark.parametrize(("operation", "step"), [(NodeOperation.REINIT, None), (NodeOperation.REMOVE, "clone")])
def test_clone_waits_for_the_reinitialization_of_another_node(operation: NodeOperation, step: str | None) -> None:
    node = Standby()
    node.changes = {"cluster_state": make_state().with_node_change(NodeChange(operation, "n3"))}
    node.restart()
    assert node.wait(DISCONNECTED, NO_STREAM, LIMIT_MS, FRESH_MS) == step


@cases(
    "changes, goes_on",
    {
        "nothing": ({}, True),
        "guard during the copy": ({"cluster_state": make_state().with_quorum(any_of(1, N2))}, True),
        "guard after the copy": (
            {"cluster_state": make_state().with_quorum(any_of(1, N2)), "has_staged_clone": True},
            False,
        ),
        "pause": ({"policy": PAUSED}, False),
        "pause during the installation": ({"policy": PAUSED, "rebuilding": True}, True),
        "failover": ({"cluster_state": make_state().open_epoch()}, False),
        "failover during the installation": ({"cluster_state": make_state().open_epoch(), "rebuilding": True}, True),
        "other rebuild": (
            {"cluster_state": make_state().with_node_change(NodeChange(NodeOperation.REINIT, "n3"))},
            True,
        ),
    },
)
def test_clone_is_given_up_only_while_the_old_files_are_intact(changes: dict[str, Any], goes_on: bool) -> None:
    node = Standby()
    node.begin_clone()
    node.changes = changes
    node.observe(DISCONNECTED, NO_STREAM)
    assert (node.o.needs_reinit, node.o.needs_restart) == (goes_on, False)


@cases(
    "server, changes, limit_ms",
    {
        "works again": (STREAMING, {}, HANG_MS),
        "remains in the quorum": (STOPPED, {}, TIMEOUTS.standby_removal_timeout_ms + LIMIT_MS),
        "has left the quorum": (STOPPED, {"cluster_state": make_state().with_quorum(any_of(1, N3))}, None),
        "installs the copy": (STOPPED, {"rebuilding": True}, None),
        "still copies": (DISCONNECTED, {}, None),
    },
)
def test_clone_ends_if_it_stays_needless_or_impossible(
    server: ServerView, changes: dict[str, Any], limit_ms: int | None
) -> None:
    node = Standby()
    node.begin_clone()
    node.changes = changes
    assert node.wait(server, NOTHING, (limit_ms or 10 * LIMIT_MS) - 1) is RepairStep.CLONE
    assert node.observe(server, NOTHING, 1) is (None if limit_ms else RepairStep.CLONE)


def test_failed_check_of_a_clone_is_repeated_after_pauses_that_double_up_to_a_limit() -> None:
    node = Standby()
    node.begin_clone()
    for factor in (2, 4, 8, 16, 16):
        node.ladder.on_clone_failed("no space")
        node.wait(DISCONNECTED, NO_STREAM, factor * LIMIT_MS - 1)
        (finding,) = node.describe()
        assert "no space" in finding.detail
        assert "reinit n2 --dry-run" in finding.hint
        assert node.observe(DISCONNECTED, NO_STREAM, 1) is None
        assert node.observe(DISCONNECTED, NO_STREAM, FRESH_MS) is RepairStep.CLONE


def test_failed_copy_is_repeated_only_from_a_new_source() -> None:
    node = Standby()
    node.begin_clone()
    node.ladder.on_clone_failed("disk full", has_copied=True)
    assert node.wait(DISCONNECTED, NO_STREAM, 40 * LIMIT_MS, FRESH_MS) is None
    assert node.ladder.blocker is RepairBlocker.CLONE_FAILED
    assert "reinit n2`" in node.describe()[0].hint
    node.changes = {"cluster_state": make_state().open_epoch().with_candidate(N1).with_leader(N1, BOTH)}
    assert node.wait(DISCONNECTED, NO_STREAM, FRESH_MS) is RepairStep.CLONE


@cases(
    "periods_ms, step",
    {
        "too short": ([LIMIT_MS - 1], "clone"),
        "long enough": ([LIMIT_MS], "restart"),
        "relapse": ([LIMIT_MS, 2 * LIMIT_MS - 1], "clone"),
        "twice as long": ([LIMIT_MS, 2 * LIMIT_MS], "restart"),
        "a day": ([TIMEOUTS.repair_memory_ms, LIMIT_MS], "restart"),
    },
)
def test_ladder_is_reset_after_a_time_that_doubles_with_each_relapse(periods_ms: list[int], step: str) -> None:
    node = Standby()
    for period_ms in periods_ms:
        node.restart()
        node.wait(STREAMING, NOTHING, period_ms)
    assert node.wait(DISCONNECTED, NO_STREAM, LIMIT_MS, FRESH_MS) == step


@pytest.mark.parametrize(
    ("server", "evidence", "limit_ms"), [(STREAMING, NOTHING, HANG_MS), (STOPPED, NOTHING, LIMIT_MS)]
)
def test_node_keeps_the_turn_until_it_works_or_is_overdue(
    server: ServerView, evidence: RepairEvidence, limit_ms: int
) -> None:
    node = Standby()
    node.restart()
    node.wait(server, evidence, limit_ms - 1)
    assert node.ladder.report == RepairReport(wants_turn=True, is_repairing=True)
    assert node.o.is_repairing
    node.observe(server, evidence, 1)
    assert node.ladder.report == RepairReport()


@cases(
    "event, step",
    {
        "nothing": (lambda node: None, "clone"),
        "settings ended a start": (lambda node: node.ladder.on_start_prevented(), None),
        "cloned": (lambda node: node.ladder.on_cloned(), None),
        "rewound": (lambda node: node.ladder.on_rewound(), None),
        "started": (lambda node: node.observe(replace(DISCONNECTED, replay_lsn=None)), None),
        "replayed": (lambda node: node.observe(ServerView(ServerStatus.STARTING, replay_lsn=Lsn(101))), None),
    },
)
def test_failed_starts_count_until_something_changes(event: Callable[[Standby], object], step: str | None) -> None:
    node = Standby()
    for _ in range(4):
        node.ladder.on_recovery_attempted()
    event(node)
    assert node.wait(STOPPED, NOTHING, LIMIT_MS, FRESH_MS) == step


def test_standby_that_does_not_start_stays_stopped_for_a_while_to_get_its_turn() -> None:
    node = Standby()
    node.primary = RepairReport(turn="n3")
    node.ladder.on_rewound()
    node.ladder.on_recovery_attempted()
    node.wait(STOPPED, NOTHING, LIMIT_MS, LIMIT_MS - 1)
    assert (node.o.needs_restart, node.describe()) == (True, [])
    node.observe(STOPPED, NOTHING, 1)
    assert not node.o.needs_restart


@cases(
    "server, changes, has_followed",
    {
        "streamed": (STREAMING, {}, True),
        "did not stream": (DISCONNECTED, {}, False),
        "unknown history": (STREAMING, {"peers": {}}, False),
        "paused": (STREAMING, {"policy": PAUSED}, False),
    },
)
def test_step_tells_whether_the_wal_came_from_this_primary(
    server: ServerView, changes: dict[str, Any], has_followed: bool
) -> None:
    node = Standby()
    node.changes = changes
    node.observe(server)
    node.changes = {}
    node.begin_clone()
    assert node.o.has_followed_leader is has_followed


@cases(
    "evidence, changes, cause, command",
    {
        "due": (NO_LOGIN, {}, "its turn", "holdfast incident events"),
        "unresponsive": (
            NO_LOGIN,
            {"server": ServerView(ServerStatus.UNRESPONSIVE)},
            "cannot examine",
            "holdfast check`",
        ),
        "paused": (NO_LOGIN, {"policy": PAUSED}, "holdfast resume", "holdfast node reinit n2"),
        "no source": (replace(NO_STREAM, reaches_source=False, source_error="refused"), {}, "refused", "check setup"),
        "host": (replace(NO_STREAM, could_start=False), {}, "logged error", "check setup"),
        "quorum": (
            STALL,
            {"cluster_state": make_state().with_quorum(any_of(1, N2))},
            "quorum",
            "holdfast node reinit n2",
        ),
        "primary serves": (NO_LOGIN, {"cluster_state": LED_BY_N2, "server": LEADING}, "failover", "switchover --force"),
        "paused primary": (
            NO_LOGIN,
            {"cluster_state": LED_BY_N2, "server": LEADING, "policy": PAUSED},
            "resume",
            "restarts the server.",
        ),
        "no commit": (
            NO_COMMIT,
            {"cluster_state": LED_BY_N2, "server": LEADING, "policy": PAUSED},
            "bad page",
            "holdfast check`",
        ),
    },
)
def test_alarm_names_the_cause_and_the_command(
    evidence: RepairEvidence, changes: dict[str, Any], cause: str, command: str
) -> None:
    node = Standby()
    node.changes = changes
    node.other = RepairReport(working_databases=("app",))
    node.wait(STREAMING, evidence, 0, LIMIT_MS)
    (finding,) = node.describe("logged error")
    assert (finding.code, cause in finding.detail, command in finding.hint) == ("server_failing", True, True)


@pytest.mark.parametrize(
    ("reaches_source", "quorum", "codes"),
    [(None, BOTH, []), (True, BOTH, []), (True, any_of(1, N2), ["rebuild_blocked"])],
)
def test_missing_stream_has_its_own_alarm_only_if_it_is_not_repaired(
    reaches_source: bool | None, quorum: Quorum, codes: list[str]
) -> None:
    node = Standby()
    node.restart()
    node.changes = {"cluster_state": make_state().with_quorum(quorum)}
    node.wait(DISCONNECTED, replace(NO_STREAM, reaches_source=reaches_source), LIMIT_MS)
    assert [finding.code for finding in node.describe()] == codes


def replace_primary(node: Standby) -> RepairStep | None:
    """Let n2 fail to commit as the primary, and then stop."""
    node.changes = {"cluster_state": LED_BY_N2}
    step = node.wait(LEADING, NO_COMMIT, HANG_MS, FRESH_MS)
    assert node.observe(LEADING, NO_COMMIT) is step
    node.observe(STOPPED)
    node.changes = {}
    return step


def test_primary_that_is_elected_again_is_replaced_three_times() -> None:
    node = Standby()
    assert [replace_primary(node) for _ in range(4)] == ["replace", "replace", "replace", None]
    assert node.ladder.report.was_replaced


def test_primary_that_does_not_answer_is_left_to_the_voters() -> None:
    node = Standby()
    node.changes = {"cluster_state": LED_BY_N2}
    assert node.wait(replace(LEADING, status=ServerStatus.UNRESPONSIVE), NO_COMMIT, HANG_MS, FRESH_MS) is None


@cases(
    "successor, step, is_unfit, was_replaced",
    {
        "commits": (RepairReport(turn="n2"), "clone", True, True),
        "cannot commit either": (RepairReport("commit", turn="n2"), None, False, True),
        "is damaged": (RepairReport(is_damaged=True, turn="n2"), None, True, False),
    },
)
def test_former_primary_is_cloned_only_if_its_successor_shows_that_the_fault_was_local(
    successor: RepairReport, step: str | None, is_unfit: bool, was_replaced: bool
) -> None:
    node = Standby()
    replace_primary(node)
    node.primary = successor
    node.wait(STREAMING, NOTHING, HANG_MS, LIMIT_MS)
    assert node.observe(STREAMING, NOTHING, FRESH_MS) == step
    assert (node.ladder.report.is_unfit, node.ladder.report.was_replaced) == (is_unfit, was_replaced)


def test_former_primary_is_fit_again_once_it_has_committed() -> None:
    node = Standby()
    replace_primary(node)
    node.changes = {"cluster_state": LED_BY_N2}
    for age_ms, is_unfit in ((None, True), (0, False)):
        node.observe(LEADING, replace(NOTHING, heartbeat=HeartbeatStats(age_ms)))
        assert node.ladder.report.is_unfit is is_unfit


def test_primary_gives_the_turn_to_one_node_for_as_long_as_that_asks_for_it() -> None:
    asks = RepairReport(wants_turn=True, working_databases=("app",))
    ladder = RepairLadder()

    def assign(
        n1: RepairReport | None, n3: RepairReport, age_ms: int = 0, evidence: RepairEvidence = NOTHING
    ) -> str | None:
        peers = {"n1": peer(N1, NOW_MS - age_ms, repair=n1), "n3": peer(N3, repair=n3)}
        ladder.observe(observation(cluster_state=LED_BY_N2, server=LEADING, peers=peers), evidence)
        return ladder.report.turn

    assert assign(None, RepairReport()) is None
    assert assign(asks, replace(asks, is_repairing=True)) == "n3", "that repair began under another primary"
    assert assign(asks, asks) == "n3"
    assert assign(asks, RepairReport(), LIMIT_MS) == "n1"
    assert assign(asks, RepairReport(), LIMIT_MS + 1) is None
    assert assign(asks, asks, evidence=replace(NO_LOGIN, is_failover_lossless=True)) == "n2"


def test_failed_login_needs_only_the_latest_trial() -> None:
    node = Standby()
    node.observe(STREAMING, replace(NO_LOGIN, reaches_source=False))
    assert node.wait(STREAMING, NO_LOGIN, FRESH_MS) is RepairStep.RESTART


def test_trials_begin_with_the_first_unfinished_start() -> None:
    ladder = RepairLadder()
    needs_trials = [ladder.needs_trials]
    attempt = ladder.on_recovery_attempted
    events: list[Callable[[], None]] = [lambda: None, attempt, ladder.on_start_prevented, attempt]
    for event in events:
        event()
        assert not ladder.observe(observation(server=STOPPED), NOTHING).is_repairing
        needs_trials.append(ladder.needs_trials)
    assert needs_trials == [False, False, True, False, True]


@pytest.mark.parametrize(("further_starts", "step"), [(2, None), (3, "clone")])
def test_start_that_replays_counts_as_the_first(further_starts: int, step: str | None) -> None:
    node = Standby()
    for _ in range(3):
        node.ladder.on_recovery_attempted()
    node.observe(ServerView(ServerStatus.STARTING, replay_lsn=Lsn(101)))
    for _ in range(further_starts):
        node.ladder.on_recovery_attempted()
    assert node.wait(STOPPED, NOTHING, LIMIT_MS, FRESH_MS) == step


def test_standby_that_does_not_start_has_its_own_alarm_once_a_clone_has_failed() -> None:
    node = Standby()
    node.ladder.on_rewound()
    node.ladder.on_recovery_attempted()
    assert node.wait(STOPPED, NOTHING, LIMIT_MS, FRESH_MS) is RepairStep.CLONE
    node.ladder.on_clone_failed("no space")
    node.observe(STOPPED)
    assert "no space" in node.describe()[0].detail


def test_guard_that_ends_a_step_gives_up_the_turn() -> None:
    node = Standby()
    node.begin_clone()
    node.changes = {"policy": PAUSED}
    node.observe(DISCONNECTED, NO_STREAM)
    assert node.ladder.report == RepairReport("stream")


def test_clone_for_another_reason_returns_the_ladder_to_its_first_step() -> None:
    node = Standby()
    node.ladder.on_rewound()
    node.ladder.on_cloned()
    assert node.run(DISCONNECTED, NO_STREAM) is RepairStep.RESTART
