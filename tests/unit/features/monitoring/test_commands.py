"""The options, the output and the exit status of ``holdfast check`` and ``holdfast traffic``."""

from dataclasses import replace
from datetime import datetime

import pytest

from holdfast.core.model.findings import Finding, Severity
from holdfast.core.model.health_report import CLUSTER_CREATING, HealthReport
from holdfast.features.monitoring.activity import operations as activity
from holdfast.features.monitoring.activity.types import (
    ActivityReport,
    CurrentSessions,
    LoadShare,
    LoadSlice,
    LockQueue,
    SampledSession,
    SampleGap,
    StopRequest,
)
from holdfast.features.monitoring.advisor import advice
from holdfast.features.monitoring.advisor import operations as advisor
from holdfast.features.monitoring.advisor.types import IndexProposal
from holdfast.features.monitoring.checks import operations as checks
from holdfast.features.monitoring.commands import check
from holdfast.features.monitoring.doctor import operations as doctor
from holdfast.features.monitoring.doctor import rules as doctor_rules
from tests.support.cli.cluster import START_MS, SimulatedCluster, sim

__all__ = ["sim"]

NOW_S = START_MS // 1000
LONG = f"SELECT {'a, ' * 30}middle, {'b, ' * 30}last"


@pytest.mark.parametrize(
    ("code", "severity", "statuses"),
    [
        ("lock_holder", Severity.ALARM, (1, 1, 1, 1)),
        ("lock_holder", Severity.WARNING, (1, 1, 0, 1)),
        ("lock_holder", Severity.UNKNOWN, (2, 1, 0, 2)),
        ("table_bloat", Severity.ERROR, (1, 1, 1, 1)),
        ("table_bloat", Severity.WARNING, (1, 0, 0, 1)),
        ("table_bloat", Severity.PASSED, (0, 0, 0, 0)),
        (CLUSTER_CREATING, Severity.UNKNOWN, (1, 1, 0, 1)),
    ],
)
def test_exit_status_of_each_check(
    sim: SimulatedCluster, monkeypatch: pytest.MonkeyPatch, code: str, severity: Severity, statuses: tuple[int, ...]
) -> None:
    findings = (Finding(code, severity, "message"),)
    sim.stub(checks, "check_cluster", HealthReport(True, findings))
    sim.stub(checks, "collect_findings", (None, HealthReport(True, findings)))
    sim.stub(advice, "advise", findings)
    sim.stub(doctor, "collect_cluster_facts")
    monkeypatch.setattr(check, "read_voter_settings", lambda: None)
    monkeypatch.setattr(doctor_rules, "run_checks", lambda facts: findings)
    for command, status in zip(("", "now", "setup", "tuning"), statuses, strict=True):
        codes = [finding["code"] for finding in sim.run(f"check {command} --json", status).json["findings"]]
        assert codes == ([] if (command, status) == ("now", 0) else [code])
    assert (code in sim.run("check", statuses[0]).text) is (severity is not Severity.PASSED)
    sim.run("check setup --all", statuses[2]).shows(code, "...", "total 1")


def test_skipped_check_does_not_count(sim: SimulatedCluster, monkeypatch: pytest.MonkeyPatch) -> None:
    sim.stub(advice, "advise", [Finding("table_bloat", Severity.ERROR, "")])
    sim.run("check tuning --skip table_bloat").shows("no problem")
    monkeypatch.setattr(check, "read_voter_settings", lambda: None)
    sim.refuses("check setup --local", "--config")


def test_suggested_indexes_are_listed_and_become_migrations(sim: SimulatedCluster) -> None:
    sim.run("check index list").shows("no suggestions")
    proposal = IndexProposal("shop", "public", "orders", ("day",), 100, 3, 500 * 1024**2)
    loaded = advisor.IndexSuggestion("a1", "select", "app", 0, START_MS, proposal)
    canceled = replace(loaded, id="b2", cancel_count=3, index=replace(proposal, is_verified=True))
    sim.stub(advisor, "read_indexes", [loaded, canceled])
    sim.run("check index list").shows(
        *(f"a1 unknown {datetime.fromtimestamp(NOW_S)} select", "shop 33 times hypopg", "load 500 MB"),
        *("b2", "confirmed", "canceled 3 times"),
    )
    assert [item["cost_ratio"] for item in sim.run("check index list --json").json["suggestions"]] == [33.3, 33.3]
    sim.stub(advisor, "find_missing_index", proposal)
    script = sim.run("check index migration a1").text
    assert "CREATE INDEX" in script
    assert sim.run("check index migration a1 --json").json == {"database": "shop", "sql": script}


EMPTY = ActivityReport(NOW_S, NOW_S + 40, 10, (None,) * 4, (), (), (), ())
BLOCKER = SampledSession("n1:7:ab", 7, "app", "shop", "psql", "idle in transaction", "", "LOCK", 5000)
WAITER = SampledSession("n1:8:cd", 8, "app", "shop", "", "active", "", LONG, 0, None, "orders", 300, 1, 2)
QUEUE = LockQueue("n1", NOW_S, NOW_S + 10, 9, (BLOCKER, WAITER))


@pytest.mark.parametrize(
    ("options", "since_s", "until_s", "is_current"),
    [
        ("", -900, 0, True),
        ("--since 1h", -3600, 0, True),
        ("--until 1h", -4500, -3600, False),
        ("--at 1h", -3900, -3300, False),
    ],
)
def test_period_of_the_activity(
    sim: SimulatedCluster, options: str, since_s: int, until_s: int, is_current: bool
) -> None:
    history = sim.stub(activity, "read_activity", EMPTY)
    sim.stub(activity, "read_current_sessions", CurrentSessions())
    assert (sim.run(f"traffic activity {options} --node n2 --json").json["current"] is not None) is is_current
    assert (history["since_s"] - NOW_S, history["until_s"] - NOW_S, history["node"]) == (since_s, until_s, "n2")


def test_activity_shows_the_load_its_gaps_and_the_lock_queues(sim: SimulatedCluster) -> None:
    gaps = SampleGap("n2", NOW_S, NOW_S + 10, 4), SampleGap("n2", NOW_S + 20, NOW_S + 30, 10)
    series = {"CPU": 1.0}, {"CPU": 6.0, "IO": 2.0}, None, dict[str, float]()
    slices = {"user": LoadSlice((LoadShare("", 1, 25),), ()), "database": LoadSlice((), ())}
    shares = (LoadShare("CPU", 2.5, 80),), (LoadShare("SELECT", 2, 60, "app", "shop", "IO:Read"),)
    sim.stub(
        activity, "read_activity", ActivityReport(NOW_S, NOW_S + 40, 10, series, *shares, (QUEUE,), gaps, slices=slices)
    )
    done = sim.run("traffic activity --until 0s").shows(
        *("2026-01-01 00:00:00 to 00:00:40", "n2 10 s 00:00:20 00:00:30 1 shorter", "8.0 00:00:10 10 s", "▁█?_", "n2"),
        *("WAIT", "2.50 80 % CPU", "USER", "1.00 25 % none", "STATEMENT", "2.00 60 % SELECT", "app shop IO:Read"),
        *("n1 00:00:00 00:00:10 9 sessions", "PID 7 idle 5.00 s app shop psql !└─", "last LOCK"),
        *("└─ PID 8 and 2 more 300 ms orders", "SELECT !middle !statement", "and 6 more"),
    )
    assert "\n  ▁█?_\n  ? ?   " in done.text


def test_activity_names_the_current_sessions_and_fails_if_a_node_is_missing(sim: SimulatedCluster) -> None:
    for options in ("--since 1h", "--until 1h"):
        sim.refuses(f"traffic activity --at 1h {options}", "--at")
    sim.stub(activity, "read_activity", EMPTY)
    hints = "holdfast traffic cancel", "--terminate"
    sim.stub(activity, "read_current_sessions", CurrentSessions((replace(QUEUE, waiting=3),)))
    sim.run("traffic activity --full").shows("", "no samples", "n1 3", "n1:7:ab", "LOCK", "n1:8:cd", "middle", *hints)
    sim.stub(activity, "read_current_sessions", CurrentSessions(oldest=(replace(BLOCKER, wait="CPU", statement=""),)))
    sim.run("traffic activity").shows("", "no samples", "Oldest", "n1:7:ab CPU", *hints)
    sim.stub(activity, "read_current_sessions", CurrentSessions(problems={"n2": "off"}))
    sim.run("traffic activity", 1).shows("", "no samples", "n2 off")
    sim.stub(activity, "read_activity", replace(EMPTY, problems={"n3": "full"}))
    sim.run("traffic activity --until 0s", 1).shows("", "n3 full", "no samples")


def test_session_is_stopped_only_after_a_confirmation(sim: SimulatedCluster) -> None:
    arguments = sim.stub(activity, "stop_session", "message")
    sim.refuses("traffic cancel n1:7:ab", "--yes")
    sim.run("traffic cancel n1:7:ab --json", 2, answer="y")
    assert not arguments
    sim.run("traffic cancel n1:7:ab --terminate", 1, answer="n").shows("message", "Terminate")
    assert arguments["request"] == StopRequest("n1:7:ab", "terminate", dry_run=True)
    sim.run("traffic cancel n1:7:ab", answer="y").shows("message", "Cancel", "message")
    assert arguments["request"] == StopRequest("n1:7:ab", "cancel")
    assert sim.run("traffic cancel n1:7:ab --yes --json").json == {"ok": True, "message": "message"}
