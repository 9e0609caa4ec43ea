"""The figures and tables of an incident report."""

from dataclasses import replace
from typing import Any

import pytest

from holdfast.accounting.attribution import Attribution, InterruptedTransaction
from holdfast.core.model.client_identity import ClientIdentity, InterruptedOutcome
from holdfast.core.model.client_response import ClientResponse
from holdfast.core.model.cluster_state import Member
from holdfast.core.model.lost_transactions import LostTransaction, LostTransactionReport, TupleCounts
from holdfast.core.model.lsn import Lsn
from holdfast.core.model.traffic_series import TrafficSeries
from holdfast.features.incident import report
from holdfast.features.incident.analysis import ClientImpact, build_incidents
from holdfast.features.incident.causes import Recommendation
from holdfast.features.incident.changes import RecentChange
from holdfast.features.incident.outage import Outage, OutageBasis
from holdfast.features.incident.playbook import StepState, StepStatus
from holdfast.features.incident.slo_impact import DataLoss, ServiceObjectives
from holdfast.features.incident.types import ReportSection
from tests.support.agent.context import fake
from tests.support.ha.event_histories import CREATED, SERVING, T0, failover

(INCIDENT,) = build_incidents([CREATED, SERVING, *failover(0, "n1", "n2", 2)])
IMPACT = ClientImpact(("p1",), held=5, longest_ms=9, refused=1, unknown=20, rolled_back=300)
OUTAGE = Outage(750, OutageBasis.COMMITS, -250, 140, 750)


@pytest.fixture(autouse=True)
def return_variables_of_template(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(report, "compile_template", lambda source: fake(render=dict))


def render(*arguments: Any, **changes: Any) -> tuple[Any, list[str]]:
    """Return the variables of the HTML template, and the lines of the Markdown report."""
    incident = replace(INCIDENT, **changes)
    markdown = report.render_incident_markdown(incident, "main", *arguments)
    return report.render_incident_html(incident, "main", *arguments), markdown.splitlines()


@pytest.mark.parametrize(
    ("changes", "values"),
    [
        ({}, ["190 ms", "0", "unknown", "unknown"]),
        ({"outage": OUTAGE, "impact": IMPACT}, ["750 ms", "0", "5", "321"]),
        ({"outage": None, "losses": DataLoss(False, 0, ("why",))}, ["ongoing", "unknown", "unknown", "unknown"]),
        (
            {
                "outage": replace(OUTAGE, basis=OutageBasis.OTHER_REGION, max_ms=None),
                "losses": DataLoss(False, 7, ("why",), responses={ClientResponse.ROLLED_BACK: 3}),
            },
            ["unknown", "up to 4", "unknown", "unknown"],
        ),
    ],
)
def test_tiles_show_outage_loss_held_and_failed_statements(changes: dict[str, Any], values: list[str]) -> None:
    tiles = render(**changes)[0]["tiles"]
    assert [tile.value for tile in tiles] == values
    assert (tiles[0].note == "estimated") == (values[0] in ("190 ms", "unknown"))
    assert (tiles[1].note == "proved") == (values[1] == "0")


@pytest.mark.parametrize(
    ("times_ms", "bars"),
    [
        ([(0, 50), (100, 200), (None, None)], [(0, 25, "50 ms"), (50, 50, "100 ms"), (0, 0, "")]),
        ([(20, 20), (400, 400), (100, None)], [(5, 1, "0 ms"), (99, 1, "0 ms"), (25, 75, "")]),
        ([(None, 80), (20, 40), (40, 900)], [(0, 0, ""), (25, 25, "20 ms"), (50, 50, "860 ms")]),
        ([(None, None), (0, None), (None, None)], [(0, 0, ""), (0, 100, ""), (0, 0, "")]),
    ],
)
def test_bars_span_the_steps_other_than_the_report(times_ms: list[Any], bars: list[Any]) -> None:
    by_letter = {status.step.letter: status.step for status in INCIDENT.steps}
    report_step = by_letter.pop("R")
    chosen = [*list(by_letter.values())[:2], report_step]
    steps = [StepStatus(step, StepState.NOT_DONE, *times) for step, times in zip(chosen, times_ms, strict=True)]
    rows = render(steps=tuple(steps))[0]["steps"]
    assert [(row.left, row.width, row.elapsed) for row in rows] == bars
    assert [row.css_class for row in rows] == ["not-done", "not-done", "done"]


def test_chart_has_rates_of_complete_intervals_in_seconds_since_the_start() -> None:
    series = TrafficSeries(T0 - 501, 300, done=(100, 0, 7), failed=(0, 3, 9), held=(0, 4, 8))
    chart = render(impact=replace(IMPACT, traffic=series), outage=OUTAGE)[0]["chart"]
    assert chart["at_s"] == [-0.501, -0.201, 0.099]
    assert [panel["values"] for panel in chart["panels"]] == [[333.3, 0], (0, 4), [0, 10]]
    assert [mark["at_s"] for mark in chart["marks"]] == [0.05, 0.19]
    assert chart["shaded"] == (-0.25, 0.5)


def test_chart_omits_what_is_unknown_or_zero() -> None:
    impact = replace(IMPACT, traffic=TrafficSeries(T0, 100, (1, 1), (0, 1), (0, 0)))
    variables, _ = render(impact=impact, outage=None, history=replace(INCIDENT.history, serving_ms=None))
    chart = variables["chart"]
    assert (len(chart["panels"]), len(chart["marks"]), chart["shaded"], variables["ended"]) == (2, 1, None, False)
    assert render(impact=replace(IMPACT, traffic=TrafficSeries(T0, 100, (1,), (0,), (0,))))[0]["chart"] is None


@pytest.mark.parametrize(("count", "unlisted", "more"), [(1, 0, 0), (200, 0, 0), (201, 0, 1), (1, 5, 5), (203, 5, 8)])
def test_interrupted_transactions_beyond_the_limit_are_counted(count: int, unlisted: int, more: int) -> None:
    client = InterruptedTransaction(ClientIdentity("u|", "d\ne", "a", "h"), InterruptedOutcome.UNKNOWN, "n1", 1, 0, "p")
    variables, lines = render(attribution=Attribution((client,) * count, unlisted))
    assert (len(variables["clients"]), variables["clients_left_out"]) == (min(count, 200), more)
    assert lines.count("| 00:00:00 | outcome unknown | u\\| | d e | a | h | n1, epoch 1 |") == min(count, 200)
    assert [int(line.split()[0]) for line in lines if line[:1].isdigit()] == ([more] if more else [])


def test_optional_parts_appear_in_both_formats() -> None:
    variables, lines = render(
        (),
        ServiceObjectives(rto_ms=100),
        [ReportSection("<b>", ("extra",))],
        changes=(RecentChange(1000, "policy", None, "a"), RecentChange(0, "index", "alice", "b")),
        evidence=("captured",),
        recommendations=(Recommendation("Do", "run"), Recommendation("Think", "")),
    )
    (objective,) = variables["slo_lines"]
    assert variables["changes"] == [
        ("1970-01-01 00:00:01", "policy", "a", "–"),
        ("1970-01-01 00:00:00", "index", "b", "alice"),
    ]
    assert [part.number for part in variables["parts"]] == [1, 2, 3, 4, 5]
    assert (variables["total_ms"], variables["ended"]) == (190, True)
    assert {f"- {objective}", "extra", "- captured", "- Do. `run`", "- Think.", INCIDENT.summary[3]} <= set(lines)
    assert "| 1970-01-01 00:00:00 | index | b | alice |" in lines
    assert any(line.endswith("| epoch.leader-failed |") for line in lines)


def test_markdown_has_no_empty_sections() -> None:
    def list_headings(**changes: Any) -> set[str]:
        return {line.removeprefix("## ") for line in render(**changes)[1] if line.startswith("## ")}

    usual = list_headings()
    assert list_headings(evidence=("captured",)) - usual == {"Captured evidence"}
    assert usual - list_headings(causes=(), history=replace(INCIDENT.history, switchover=True)) == {"Possible causes"}
    assert not usual & {"Interrupted transactions", "Client impact by traffic class"}
    assert any(INCIDENT.causes[0].message in line for line in render()[1])


@pytest.mark.parametrize(("count", "more"), [(0, 0), (200, 0), (203, 3)])
def test_lost_transactions_beyond_the_limit_are_counted(count: int, more: int) -> None:
    relations = {"app.public.a": TupleCounts(1, 0, 3), "app.public.b": TupleCounts(updated=2)}
    lost = tuple(LostTransaction(xid, Lsn(xid), "then", relations=relations) for xid in range(count))
    variables, lines = render([LostTransactionReport(Member("n1", "00000001"), 2, 1, Lsn(0), Lsn(900), "", lost)])
    assert ([row.xid for row in variables["lost"]], variables["left_out"]) == (list(range(count - more)), more)
    changes = "| then | app.public.a: 1 inserted 3 deleted, app.public.b: 2 updated |"
    assert sum(changes in line for line in lines) == count - more
    assert any("| xid |" in line for line in lines) == bool(count)
    assert [int(line.split()[0]) for line in lines if line[:1].isdigit()] == ([more] if more else [])
