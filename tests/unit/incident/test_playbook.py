"""The steps of an incident: each leaves evidence, or says why not, and none goes back to where it was."""

from __future__ import annotations

from pathlib import Path

import pytest

from holdfast.cli.playbook import WIDTH, render_steps
from holdfast.incident.analysis import build_incidents
from holdfast.incident.playbook import (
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
    StepState,
    StepStatus,
    VerificationEvidence,
    find_concurrent_steps,
    find_prerequisites,
)
from holdfast.model.event import Event
from tests.support.ha.event_histories import CREATED, SERVING, T0, event, failover

BEFORE = [CREATED, SERVING]
PROXY = "proxy 127.0.0.1:6432"
WHOLE = [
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
    event(
        20_000,
        "commands",
        "consistency.checked",
        2,
        None,
        outcome="n1 has what n2 has",
        holds=True,
        author="eve",
        address="db1",
    ),
    event(30_000, "commands", "incident.reported", 2, None, incident=2, files=["a.html"], author="eve", address="db1"),
]
ORDERED = sorted(WHOLE, key=lambda e: e.at_ms)


def steps(events: list[Event], after_ms: float | None = None) -> dict[str, StepStatus]:
    (incident,) = build_incidents([*BEFORE, *events], now_ms=None if after_ms is None else T0 + after_ms)
    assert [s.step for s in incident.steps] == list(STEPS)
    return {s.step.letter: s for s in incident.steps}


def test_every_step_of_a_whole_incident_has_its_evidence() -> None:
    found = steps(WHOLE)
    assert {s.state for s in found.values()} == {StepState.DONE}
    assert {letter: s.evidence for letter, s in found.items()} == {
        "F": FailoverEvidence("n2", 2, 190),
        "A": HoldEvidence((PROXY,), 9, 1, 240),
        "I": IsolationEvidence(("n2",), True, False, None),
        "L": LoadShedEvidence((PROXY,), 5, 10),
        "O": CaptureEvidence("/c/1", 40, 9000, ""),
        "V": VerificationEvidence(True, 0, 400, "0/5000", 0, ("n1 has what n2 has",)),
        "E": RampEvidence(1, 8990),
        "R": ReportEvidence("eve", ("a.html",)),
    }
    assert {letter: (s.began_ms, s.ended_ms) for letter, s in found.items()} == {
        "F": (0, 190), "A": (50, 1300), "I": (50, 90), "L": (190, 210), "O": (200, 700), "V": (700, 20_000),
        "E": (210, 9200), "R": (30_000, 30_000),
    }  # fmt: skip


def test_isolation_says_what_was_done_what_failed_and_when_it_ended() -> None:
    measures = "pg_hba, nftables"
    events = [
        *WHOLE,
        event(200, "n1", "isolation.started", 2, None, measures="pg_hba", blocked="clients", resumed=False),
        event(
            210, "n1", "isolation.failed", 2, None, measure="nftables", operation="begin", reason="nft exit status 1"
        ),
        event(220, "n2", "isolation.command", 2, None, node="n1", operation="begin", ok=True, outcome="exit status 0"),
        event(230, "n2", "isolation.command", 2, None, node="n3", operation="begin", ok=True, outcome="about another"),
        event(240, "n1", "isolation.started", 2, None, measures="nftables", blocked="clients and peers", resumed=False),
    ]
    begun = steps(events)["I"]
    kept_out = f"clients and peers (by {measures})"
    failed = ("nftables (nft exit status 1)",)
    assert begun.evidence == IsolationEvidence(("n2",), True, False, None, kept_out, "exit status 0", failed, None)
    events += [
        event(890, "n1", "isolation.lifted", 2, None, measures=measures, reason="it streams from n2", duration_ms=690),
        event(910, "n2", "isolation.command", 2, None, node="n1", operation="lift", ok=True, outcome="exit status 0"),
    ]
    assert steps(events)["I"].message == (
        "n2 stopped streaming from it; it was stopped; blocked: clients and peers (by pg_hba, nftables); network "
        "isolation: exit status 0; failed: nftables (nft exit status 1); lifted: it streams from n2, "
        "network isolation, exit status 0"
    )


def test_no_step_goes_back_while_the_journal_grows() -> None:
    order = [StepState.WAITING, StepState.RUNNING, StepState.DONE]
    seen = dict.fromkeys([s.letter for s in STEPS], StepState.WAITING)
    first = next(i for i, e in enumerate(ORDERED) if e.kind == "epoch.opened") + 1
    for end in range(first, len(ORDERED) + 1):
        for letter, standing in steps(ORDERED[:end]).items():
            if letter == "R" and standing.skip_reason is SkipReason.NO_REPORT:
                continue
            assert order.index(standing.state) >= order.index(seen[letter]), (letter, ORDERED[end - 1])
            seen[letter] = standing.state
    assert set(seen.values()) == {StepState.DONE}


def test_what_has_not_begun_says_what_it_waits_for() -> None:
    found = steps(ORDERED[:4])  # an epoch is open, a recruit has joined
    assert [found[letter].state for letter in "FAI"] == [StepState.RUNNING] * 3
    assert {letter: found[letter].waits_for for letter in "LOVER"} == {
        "L": ("F",), "O": ("I",), "V": ("F", "O"), "E": ("L",), "R": ("F", "A", "V", "E"),
    }  # fmt: skip
    assert found["V"].message == "waits for F and O"


def test_a_failover_that_is_stuck_says_on_what() -> None:
    stuck = event(60, "n3", "waiting", 2, "epoch.recruit", reason="2 of 3 members do not answer")
    assert steps([*ORDERED[:3], stuck])["F"].message == "2 of 3 members do not answer"


@pytest.mark.parametrize(
    ("events", "letter", "why", "words"),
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
def test_what_was_not_done_says_why(events: list[Event], letter: str, why: SkipReason, words: str) -> None:
    found = steps([*failover(0, "n1", "n2", 2), *events])[letter]
    assert (found.state, found.skip_reason) == (StepState.NOT_DONE, why)
    assert words in found.message


def test_proxies_that_have_nothing_to_tell_are_not_waited_for_for_ever() -> None:
    plain = failover(0, "n1", "n2", 2)
    early, late = steps(plain, 1000), steps(plain, 190 + PROXY_REPORT_TIMEOUT_MS + 1)
    assert {letter: early[letter].state for letter in "ALE"} == {
        "A": StepState.RUNNING, "L": StepState.RUNNING, "E": StepState.WAITING,
    }  # fmt: skip
    assert {letter: late[letter].skip_reason for letter in "ALER"} == {
        "A": SkipReason.NO_PROXY_REPORT, "L": SkipReason.NO_RAMP, "E": SkipReason.NO_RAMP, "R": SkipReason.NO_REPORT,
    }  # fmt: skip


def test_a_planned_hand_over_has_nothing_to_capture() -> None:
    begun = event(0, "n1", "switchover.started", 1, None, target="n2")
    rest = [e for e in failover(500, "n1", "n2", 2) if e.kind != "health_status.changed"]
    found = steps([begun, *rest])
    assert (found["O"].skip_reason, found["V"].state) == (SkipReason.PLANNED, StepState.DONE)


def test_a_node_that_leads_again_has_nothing_to_compare() -> None:
    again = [e for e in failover(0, "n1", "n1", 2) if e.kind != "node.rejoined"]
    found = steps(again)
    assert (found["O"].skip_reason, found["V"].skip_reason) == (SkipReason.SAME_LEADER, SkipReason.SAME_LEADER)


def test_a_node_that_does_not_come_back_is_waited_for() -> None:
    found = steps(failover(0, "n1", "n2", 2)[:-1], 3_600_000)
    assert (found["O"].state, found["V"].state) == (StepState.WAITING, StepState.WAITING)
    assert found["O"].message == "no events from n1 since the failure"


def test_a_report_belongs_to_its_incident_also_if_another_has_begun() -> None:
    report = event(99_000, "commands", "incident.reported", 3, None, incident=2, files=["a.html"], author="eve")
    first, second = build_incidents([*BEFORE, *failover(0, "n1", "n2", 2), *failover(90_000, "n2", "n1", 3), report])
    assert [i.steps[-1].state for i in (first, second)] == [StepState.DONE, StepState.WAITING]


def test_the_table_can_be_walked() -> None:
    letters = [step.letter for step in STEPS]
    assert sorted(letters) == sorted("FAILOVER")
    for n, step in enumerate(STEPS):
        assert set(step.depends_on) <= set(letters[:n])  # so that none waits for itself
    assert find_prerequisites("R") == set(letters) - {"R"}
    assert find_concurrent_steps("F") == ("A", "I", "O")
    assert find_concurrent_steps("R") == ()
    assert all(one in find_concurrent_steps(other) for one in letters for other in find_concurrent_steps(one))


def test_the_page_has_the_table() -> None:
    page = (Path(__file__).parents[3] / "docs" / "admin" / "incidents.md").read_text()
    for step in STEPS:
        needs, others = (", ".join(letters) or "–" for letters in (step.depends_on, find_concurrent_steps(step.letter)))
        assert f"| {step.letter} {step.name} | {step.description} | {needs} | {others} | {step.proves} |" in page


def test_the_timeline_fills() -> None:
    (incident,) = build_incidents([*BEFORE, *ORDERED[:4]], now_ms=T0 + 75)
    early = list(render_steps(incident.steps, 75))
    assert early[0].startswith("▸ F failover          " + "▒" * WIDTH)
    assert early[5].startswith("· V verify data        " + " " * WIDTH)
    assert early[5].endswith("waiting: waits for F and O")
    (incident,) = build_incidents([*BEFORE, *WHOLE])
    late = list(render_steps(incident.steps, 1_000_000))
    assert all(line[0] == "✓" for line in late)
    assert late[5].count("█") > WIDTH * 0.9
    assert {len(line.split("done: ")[0]) for line in late} == {len(late[0].split("done: ")[0])}
