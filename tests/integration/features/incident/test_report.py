"""The incident report: self-contained, consistent with the event log, and safe against markup injection."""

import re
from pathlib import Path

import pytest
from pydantic import JsonValue

from holdfast.core.model.cluster_state import Member
from holdfast.core.model.errors import HostEnvironmentError
from holdfast.core.model.event import Event
from holdfast.core.model.lost_transactions import LostTransaction, LostTransactionReport, TupleCounts
from holdfast.core.model.lsn import Lsn
from holdfast.features.incident.analysis import Incident, build_incidents
from holdfast.features.incident.report import MAX_LISTED, render_incident_html, render_incident_markdown
from holdfast.features.incident.slo_impact import ServiceObjectives
from holdfast.system.html.page import write_report_file
from tests.support.browser import dump_dom, require_browser, take_screenshot
from tests.support.ha.event_histories import CREATED, SERVING, event, failover

ASYNCHRONOUS = "ANY 0 (n2_00000002, n3_00000003)"
HOSTILE = "<script>alert(1)</script> | pipe"


def make_incident(*more: Event, quorum: str = "ANY 1 (n2_00000002, n3_00000003)") -> Incident:
    return build_incidents([CREATED, SERVING, *failover(0, "n1", "n2", 2, quorum=quorum), *more])[-1]


def make_lost_report(transactions: int) -> LostTransactionReport:
    listed = tuple(
        LostTransaction(700 + n, Lsn(n), "2026-01-01 00:00:00", relations={"app.public.pay": TupleCounts(2, 0, 1)})
        for n in range(transactions)
    )
    return LostTransactionReport(Member("n1", "00000001"), 2, 1, Lsn(5), Lsn(9), "/evidence", listed)


HELD = event(
    230, "proxy 127.0.0.1:6432", "clients.held", 2, None, held=12, longest_ms=870, refused=1, unknown=0, rolled_back=0
)


def test_page_contains_incident_summary() -> None:
    page = render_incident_html(make_incident(HELD), "shop", objectives=ServiceObjectives(500, 99.95))
    for fragment in (
        "n1 failed, and n2 took over.",
        "12 statements had to wait, the longest for 870 ms; 1 statement was refused.",
        "RTO missed: the outage was 870 ms, the objective is 500 ms.",
        "host, network or power failure",
        "holdfast lab drill run power-loss",
        "passed the barrier and accepts writes",
        "health.unreachable",
    ):
        assert fragment in page, fragment
    assert "shop" in page


def test_per_class_impact_appears_in_html_and_markdown() -> None:
    figures: JsonValue = {"held": 12, "refused": 1, "unknown": 2, "rolled_back": 3, "longest_ms": 870}
    recorded = event(230, "p1", "clients.held", 2, None, held=12, longest_ms=870, classes={"critical": figures})
    objectives = ServiceObjectives(500, 99.95, 0)
    page = render_incident_html(make_incident(recorded), "shop", objectives=objectives)
    assert "<tr><td>critical</td><td>12</td><td>1</td><td>5</td><td>870 ms (missed)</td><td>0.1 %</td></tr>" in page
    assert "RPO met: no acknowledged commit was lost, the objective is no loss." in page
    markdown = render_incident_markdown(make_incident(recorded), "shop", (), objectives)
    assert "| critical | 12 | 1 | 5 | 870 ms (missed) | 0.1 % |" in markdown
    assert "by class" not in render_incident_markdown(make_incident(HELD), "shop", (), objectives)


def test_report_counts_continued_transactions_and_gives_reasons_for_the_others() -> None:
    incident = make_incident(
        event(230, "p1", "clients.held", 2, None, transactions={"continued": 5, "lock": 1}),
        event(240, "p2", "clients.held", 2, None, transactions={"continued": 2, "mismatched": 3}),
    )
    expected = (
        "7 interrupted transactions continued; of the others, 3 gave different results when replayed, "
        "1 may have held an explicit lock."
    )
    assert expected in render_incident_html(incident, "shop")
    assert expected in render_incident_markdown(incident, "shop", (), ServiceObjectives())


def counts(*values: int) -> list[JsonValue]:
    return [*values]


TRAFFIC: JsonValue = {
    "since_ms": round(HELD.at_ms) - 2230,
    "step_ms": 100,
    "done": counts(*[40] * 20, *[0] * 9, 25, 180, 90, *[41] * 8),
    "held": counts(*[0] * 20, 4, 8, 12, 16, 20, 24, 28, 32, 36, 12, *[0] * 10),
    "failed": counts(*[0] * 29, 1, *[0] * 10),
}


def incident_with_traffic(traffic: JsonValue) -> Incident:
    recorded = event(230, "p1", "clients.held", 2, None, held=36, longest_ms=870, traffic=traffic)
    return make_incident(recorded)


def test_traffic_charts_are_drawn_with_text_alternatives() -> None:
    page = render_incident_html(incident_with_traffic(TRAFFIC), "shop")
    assert "Completed transactions <span>at most 1,800 per second; zero in 9 of 39 intervals" in page
    assert "Held statements <span>at most 36 at a time; zero in 29 of 39 intervals" in page
    assert '<tr><td class="n">+0.90</td><td class="n">250</td><td class="n">12</td><td class="n">10</td></tr>' in page
    assert not re.search(r"<[^>]*\s(src|href)=|@import", page)
    assert "Client traffic" not in render_incident_html(make_incident(HELD), "shop")
    assert "Client traffic" not in render_incident_html(incident_with_traffic({"since_ms": 0, "step_ms": 1}), "shop")


def test_page_has_no_external_resources_or_scripts() -> None:
    page = render_incident_html(make_incident(event(300, "n2", "alarm", 2, None, reason=HOSTILE)), HOSTILE)
    assert "<script" not in page
    assert not re.search(r"""(src|href)\s*=|url\(|@import""", page)
    assert "default-src 'none'" in page


def test_lost_transaction_list_is_truncated() -> None:
    report = make_lost_report(MAX_LISTED + 3)
    incident = build_incidents([CREATED, SERVING, *failover(0, "n1", "n2", 2, quorum=ASYNCHRONOUS)], [report])[-1]
    page = render_incident_html(incident, "shop", [report])
    assert page.count("app.public.pay: 2 inserted 1 deleted") == MAX_LISTED
    assert "3 more are not shown" in page
    assert "up to 203" in page


def test_report_says_unknown_when_divergent_wal_has_client_transactions() -> None:
    report = make_lost_report(2)
    synchronous = build_incidents([CREATED, SERVING, *failover(0, "n1", "n2", 2)], [report])[-1]
    doubted = build_incidents([CREATED, SERVING, *failover(0, "n1", "n2", 2, quorum=ASYNCHRONOUS)], [report])[-1]
    for render in (render_incident_html, render_incident_markdown):
        assert "It is unknown whether acknowledged commits were lost" in render(synchronous, "shop", [report])
        assert "did not wait for the quorum" in render(synchronous, "shop", [report])
        assert "did not wait for the quorum" not in render(doubted, "shop", [report])


def test_markdown_tables_escape_event_text() -> None:
    text = render_incident_markdown(make_incident(HELD, event(300, "n2", "alarm", 2, None, reason=HOSTILE)), "shop")
    rows = [line for line in text.splitlines() if line.startswith("|")]
    assert {len(re.findall(r"(?<!\\)\|", row)) for row in rows} == {4, 5, 6}
    assert "- n1 failed, and n2 took over." in text
    assert "`holdfast lab drill run power-loss`" in text


def test_playbook_steps_are_shown_with_evidence() -> None:
    for render in (render_incident_html, render_incident_markdown):
        text = render(make_incident(HELD), "shop")
        assert "n2 is the primary in epoch 2, 190 ms into the incident" in text
        assert "12 statements waited, at most 870 ms; 1 failed" in text
        assert "waits for F" not in text
        assert "this report" in text
        assert "no report has been written" not in text
    (early,) = build_incidents([CREATED, SERVING, *failover(0, "n1", "n2", 2)[:4]])
    assert "waits for F and O" in render_incident_html(early, "shop")


def test_ongoing_incident_is_rendered() -> None:
    (incident,) = build_incidents([CREATED, SERVING, *failover(0, "n1", "n2", 2)[:4]])
    assert "Ongoing" in render_incident_html(incident, "shop")
    assert "no standby has been promoted yet" in render_incident_markdown(incident, "shop")


def test_failed_write_leaves_no_temporary_file(tmp_path: Path) -> None:
    (tmp_path / "taken").mkdir()
    with pytest.raises(HostEnvironmentError, match="could not write report"):
        write_report_file(tmp_path / "taken", "text")
    assert [p.name for p in tmp_path.iterdir()] == ["taken"]


@pytest.mark.live
def test_page_renders_in_browser(tmp_path: Path) -> None:
    browser = require_browser()
    page = tmp_path / "incident.html"
    page.write_text(
        render_incident_html(incident_with_traffic(TRAFFIC), "shop", objectives=ServiceObjectives(500, 99.95))
    )
    dom = dump_dom(browser, page, tmp_path)
    assert "n1 failed, and n2 took over." in dom
    assert dom.count("<canvas") == 3
    assert take_screenshot(browser, page, tmp_path).stat().st_size > 20_000


def test_clients_with_interrupted_transactions_are_listed() -> None:
    client: dict[str, JsonValue] = {
        "user": "shop",
        "database": "app",
        "application": HOSTILE,
        "address": "10.0.0.7:51234",
        "node": "n1",
        "epoch": 1,
        "at_ms": 1_700_000_000_000,
        "outcome": "unknown",
    }
    recorded = event(
        240, "proxy p", "outcomes.unknown", 2, None, unknown=4, rolled_back=0, omitted_count=3, clients=[client]
    )
    incident = make_incident(recorded)
    for text in (render_incident_html(incident, "shop"), render_incident_markdown(incident, "shop")):
        assert "Interrupted transactions" in text
        assert "10.0.0.7:51234" in text
        assert "outcome unknown" in text
        assert "3 more are not shown" in text
    assert "<script" not in render_incident_html(incident, "shop")
    assert "Interrupted transactions" not in render_incident_html(make_incident(), "shop")
    assert "Interrupted transactions" not in render_incident_markdown(make_incident(), "shop")
