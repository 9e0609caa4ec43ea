"""Status and evidence of the steps of an incident."""

from typing import Any

import pytest

from holdfast.core.model.event import Event
from holdfast.features.incident.analysis import build_incidents
from holdfast.features.incident.commands.playbook import WIDTH, render_steps
from holdfast.features.incident.playbook import (
    PROXY_REPORT_TIMEOUT_MS,
    STEPS,
    CaptureEvidence,
    FailoverEvidence,
    HoldEvidence,
    IsolationEvidence,
    LoadShedEvidence,
    RampEvidence,
    ReportEvidence,
    SkipReason,
    SnapshotEvidence,
    StepState,
    StepStatus,
    VerificationEvidence,
)
from tests.support.ha.event_histories import CREATED, SERVING, T0, event, failover, switchover
from tests.support.project_files import ROOT

BEFORE = [CREATED, SERVING]
PROXY = "proxy 127.0.0.1:6432"
COMPLETE = [
    *failover(0, "n1", "n2", 2),
    event(55, "n1", "postgres.killed", 2, "fence.kill"),
    event(210, PROXY, "ramp.started", 2, None, percent=10, limit=5, baseline=50),
    event(
        700,
        "n1",
        "capture.done",
        2,
        "follow.rewind",
        files=40,
        bytes=9000,
        duration_ms=500,
        directory="/c/1",
        missing="",
    ),
    event(800, "n1", "wal.analyzed", 2, None, transactions=0, lost_bytes=400, divergence_lsn="0/5000"),
    event(1300, PROXY, "clients.held", 2, None, held=9, longest_ms=240, refused=0, unknown=1, rolled_back=0),
    event(5200, PROXY, "ramp.step", 2, "ramp.healthy", percent=50, limit=25, baseline=50, waited=0),
    event(9200, PROXY, "ramp.ended", 2, "ramp.full", duration_ms=8990),
    event(30_000, "commands", "incident.reported", 2, None, incident=2, files=["a.html"], author="eve", address="db1"),
]
ORDERED = sorted(COMPLETE, key=lambda e: e.at_ms)


def steps(events: list[Event], after_ms: float | None = None) -> dict[str, StepStatus]:
    (incident,) = build_incidents([*BEFORE, *events], now_ms=None if after_ms is None else T0 + after_ms)
    assert [s.step for s in incident.steps] == list(STEPS)
    return {s.step.letter: s for s in incident.steps}


def test_every_step_of_complete_incident_has_evidence() -> None:
    result = steps(COMPLETE)
    assert {s.state for s in result.values()} == {StepState.DONE}
    assert {letter: s.evidence for letter, s in result.items()} == {
        "F": FailoverEvidence("n2", 2, 190),
        "A": HoldEvidence((PROXY,), 9, 1, 240),
        "I": IsolationEvidence(("n2",), True, False, None),
        "L": LoadShedEvidence((PROXY,), 5, 10),
        "O": CaptureEvidence("/c/1", 40, 9000, ""),
        "V": VerificationEvidence(True, 0, 400, "0/5000", 0),
        "E": RampEvidence(1, 8990),
        "R": ReportEvidence("eve", ("a.html",)),
    }
    assert {letter: (s.began_ms, s.ended_ms) for letter, s in result.items()} == {
        "F": (0, 190),
        "A": (50, 1300),
        "I": (50, 90),
        "L": (190, 210),
        "O": (200, 700),
        "V": (700, 900),
        "E": (210, 9200),
        "R": (30_000, 30_000),
    }


def test_isolation_step_reports_measures_failures_and_lifting() -> None:
    measures = "pg_hba, nftables"
    events = [
        *COMPLETE,
        event(200, "n1", "isolation.started", 2, None, measures="pg_hba", blocked="clients", resumed=False),
        event(
            210, "n1", "isolation.failed", 2, None, measure="nftables", operation="begin", reason="nft exit status 1"
        ),
        event(220, "n2", "isolation.command", 2, None, node="n1", operation="begin", ok=True, outcome="exit status 0"),
        event(230, "n2", "isolation.command", 2, None, node="n3", operation="begin", ok=True, outcome="about another"),
        event(240, "n1", "isolation.started", 2, None, measures="nftables", blocked="clients and peers", resumed=False),
    ]
    started = steps(events)["I"]
    blocked = f"clients and peers (by {measures})"
    failed = ("nftables (nft exit status 1)",)
    assert started.evidence == IsolationEvidence(("n2",), True, False, None, blocked, "exit status 0", failed, None)
    events += [
        event(890, "n1", "isolation.lifted", 2, None, measures=measures, reason="it streams from n2", duration_ms=690),
        event(910, "n2", "isolation.command", 2, None, node="n1", operation="lift", ok=True, outcome="exit status 0"),
    ]
    assert steps(events)["I"].message == (
        "n2 stopped streaming from it; it was stopped; blocked: clients and peers (by pg_hba, nftables); network "
        "isolation: exit status 0; failed: nftables (nft exit status 1); lifted: it streams from n2, "
        "network isolation, exit status 0"
    )


def test_step_state_never_regresses_as_events_arrive() -> None:
    order = [StepState.WAITING, StepState.RUNNING, StepState.DONE]
    seen = dict.fromkeys([s.letter for s in STEPS], StepState.WAITING)
    first = next(i for i, e in enumerate(ORDERED) if e.kind == "epoch.opened") + 1
    for end in range(first, len(ORDERED) + 1):
        for letter, status in steps(ORDERED[:end]).items():
            if letter == "R" and status.skip_reason is SkipReason.NO_REPORT:
                continue
            assert order.index(status.state) >= order.index(seen[letter]), (letter, ORDERED[end - 1])
            seen[letter] = status.state
    assert set(seen.values()) == {StepState.DONE}


def test_waiting_step_names_its_prerequisites() -> None:
    result = steps(ORDERED[:4])  # the election is in progress
    assert [result[letter].state for letter in "FAI"] == [StepState.RUNNING] * 3
    assert {letter: result[letter].waits_for for letter in "LOVER"} == {
        "L": ("F",),
        "O": ("I",),
        "V": ("F", "O"),
        "E": ("L",),
        "R": ("F", "A", "V", "E"),
    }
    assert result["V"].message == "waits for F and O"


def test_blocked_failover_reports_reason() -> None:
    stuck = event(60, "n3", "waiting", 2, None, reason="2 of 3 members do not answer")
    assert steps([*ORDERED[:3], stuck])["F"].message == "2 of 3 members do not answer"


@pytest.mark.parametrize(
    ("events", "letter", "reason", "message"),
    [
        ([event(700, "n1", "capture.failed", 2, None, reason="no space")], "O", SkipReason.FAILED, "failed: no space"),
        ([], "O", SkipReason.REJOINED_WITHOUT_CAPTURE, "rejoined without a capture"),
        (
            [event(800, "n1", "wal.analysis_failed", 2, None, reason="no waldump")],
            "V",
            SkipReason.FAILED,
            "failed: no waldump",
        ),
    ],
)
def test_skipped_step_reports_reason(events: list[Event], letter: str, reason: SkipReason, message: str) -> None:
    result = steps([*failover(0, "n1", "n2", 2), *events])[letter]
    assert (result.state, result.skip_reason) == (StepState.NOT_DONE, reason)
    assert message in result.message


def test_missing_proxy_reports_time_out() -> None:
    plain = failover(0, "n1", "n2", 2)
    early, late = steps(plain, 1000), steps(plain, 190 + PROXY_REPORT_TIMEOUT_MS + 1)
    assert {letter: early[letter].state for letter in "ALE"} == {
        "A": StepState.RUNNING,
        "L": StepState.RUNNING,
        "E": StepState.WAITING,
    }
    assert {letter: late[letter].skip_reason for letter in "ALER"} == {
        "A": SkipReason.NO_PROXY_REPORT,
        "L": SkipReason.NO_RAMP,
        "E": SkipReason.NO_RAMP,
        "R": SkipReason.NO_REPORT,
    }


def test_switchover_skips_capture() -> None:
    started = event(0, "n1", "switchover.started", 1, None, target="n2")
    rest = switchover(500, "n1", "n2", 2)
    result = steps([started, *rest])
    assert (result["O"].skip_reason, result["V"].state) == (SkipReason.PLANNED, StepState.DONE)


def test_reelected_primary_skips_capture_and_verification() -> None:
    again = [e for e in failover(0, "n1", "n1", 2) if e.kind != "node.rejoined"]
    result = steps(again)
    assert (result["O"].skip_reason, result["V"].skip_reason) == (SkipReason.SAME_LEADER, SkipReason.SAME_LEADER)


def test_capture_and_verification_wait_for_absent_node() -> None:
    result = steps(failover(0, "n1", "n2", 2)[:-1], 3_600_000)
    assert (result["O"].state, result["V"].state) == (StepState.WAITING, StepState.WAITING)
    assert result["O"].message == "no events from n1 since the failure"


def test_late_report_is_assigned_to_its_incident() -> None:
    report = event(99_000, "commands", "incident.reported", 3, None, incident=2, files=["a.html"], author="eve")
    first, second = build_incidents([*BEFORE, *failover(0, "n1", "n2", 2), *failover(90_000, "n2", "n1", 3), report])
    assert [i.steps[-1].state for i in (first, second)] == [StepState.DONE, StepState.WAITING]


def find_prerequisites(letter: str) -> frozenset[str]:
    (direct,) = (step.depends_on for step in STEPS if step.letter == letter)
    return frozenset(direct).union(*map(find_prerequisites, direct))


def find_concurrent_steps(letter: str) -> tuple[str, ...]:
    before = find_prerequisites(letter)
    others = (step.letter for step in STEPS if step.letter != letter)
    return tuple(other for other in others if other not in before and letter not in find_prerequisites(other))


def test_step_dependencies_are_consistent() -> None:
    letters = [step.letter for step in STEPS]
    assert sorted(letters) == sorted("FAILOVER")
    for n, step in enumerate(STEPS):
        assert set(step.depends_on) <= set(letters[:n])  # rules out cycles
    assert find_prerequisites("R") == set(letters) - {"R"}
    assert find_concurrent_steps("F") == ("A", "I", "O")
    assert find_concurrent_steps("R") == ()
    assert all(one in find_concurrent_steps(other) for one in letters for other in find_concurrent_steps(one))


def test_documentation_lists_every_step() -> None:
    page = (ROOT / "docs" / "internals" / "incident-analysis.md").read_text()
    for step in STEPS:
        needs, others = (", ".join(letters) or "–" for letters in (step.depends_on, find_concurrent_steps(step.letter)))
        assert f"| {step.letter} {step.name} | {step.description} | {needs} | {others} | {step.proves} |" in page


def test_timeline_renders_running_waiting_and_done_steps() -> None:
    (incident,) = build_incidents([*BEFORE, *ORDERED[:4]], now_ms=T0 + 75)
    early = list(render_steps(incident.steps, 75))
    assert early[0].startswith("▸ F failover          " + "▒" * WIDTH)
    assert early[5].startswith("· V verify data        " + " " * WIDTH)
    assert early[5].endswith("waiting: waits for F and O")
    (incident,) = build_incidents([*BEFORE, *COMPLETE])
    late = list(render_steps(incident.steps, 1_000_000))
    assert all(line[0] == "✓" for line in late)
    assert late[6].count("█") > WIDTH * 0.9
    assert {len(line.split("done: ")[0]) for line in late} == {len(late[0].split("done: ")[0])}


def test_no_step_of_past_incident_is_unfinished() -> None:
    served = next(n for n, e in enumerate(ORDERED) if e.kind == "epoch.serving")
    for count in range(served + 1, len(ORDERED)):
        past, latest = build_incidents([*BEFORE, *ORDERED[:count], *failover(25_000, "n2", "n3", 3)])
        assert all(status.is_finished for status in past.steps)
        assert not all(status.is_finished for status in latest.steps)
        if past.history.rejoined_ms is None:
            assert past.steps[5].skip_reason is SkipReason.SUPERSEDED
            assert not past.losses.nothing_lost


def test_shedding_without_a_ramp_is_evidence_only_of_the_shed_load() -> None:
    events = [
        *(e for e in ORDERED if not e.kind.startswith("ramp.")),
        event(210, PROXY, "shed.started", 2, None, classes="background", min_duration_s=300, failover_epoch=2),
        event(300_210, PROXY, "shed.ended", 2, None, duration_ms=300_000, rejected=7, failover_epoch=2),
    ]
    statuses = steps(events, 600_000)
    assert statuses["L"].message == "shed background for 5 min 0 s (7 statements)"
    assert statuses["E"].skip_reason is SkipReason.NO_RAMP


def test_ramp_of_silent_proxy_is_not_running_unless_operator_holds_it() -> None:
    events = [e for e in ORDERED if e.kind != "ramp.ended"]
    assert steps(events, 600_000)["E"].skip_reason is SkipReason.NO_RAMP_END
    hold = event(6000, "n2", "ramp.requested", 2, None, action="hold")
    assert steps([*events, hold], 600_000)["E"].state is StepState.RUNNING


def test_ramp_is_not_needed_if_every_proxy_with_clients_says_so() -> None:
    events = [e for e in ORDERED if not e.kind.startswith("ramp.")]
    events.append(event(210, "proxy idle", "ramp.skipped", 2, None, baseline=0, reason="idle"))
    assert [steps(events, 600_000)[letter].state for letter in "LE"] == [StepState.NOT_DONE] * 2
    events.append(event(210, PROXY, "ramp.skipped", 2, None, baseline=5, reason="light load"))
    for letter in "LE":
        status = steps(events, 31_000)[letter]
        assert (status.state, status.message) == (StepState.NOT_NEEDED, "no ramp was needed: light load")


@pytest.mark.parametrize(
    ("kind", "detail", "expected"),
    [
        ("snapshot.done", {"ok": True, "outcome": "s1"}, (StepState.DONE, 200, 700, SnapshotEvidence("s1"))),
        ("snapshot.done", {"ok": False}, (StepState.NOT_DONE, None, None, None)),
        ("capture.failed", {"reason": "full"}, (StepState.NOT_DONE, None, 700, None)),
    ],
)
def test_volume_snapshot_stands_in_for_a_capture(kind: str, detail: dict[str, Any], expected: object) -> None:
    status = steps([*failover(0, "n1", "n2", 2), event(700, "n1", kind, 2, None, duration_ms=500, **detail)])["O"]
    assert (status.state, status.began_ms, status.ended_ms, status.evidence) == expected
