"""HTML report of a drill."""

import json
import re
from datetime import UTC, datetime
from html.parser import HTMLParser
from pathlib import Path

import pytest

from holdfast.core.model.client_response import ClientResponse
from holdfast.core.model.errors import HostEnvironmentError
from holdfast.core.model.event import Event
from holdfast.core.model.formatting import format_duration
from holdfast_lab.drill.load.history import ClientHistory, WriteAttempt, WriteOutcome
from holdfast_lab.drill.report import render_report, write_report
from holdfast_lab.drill.results.result import (
    DrillClusterInfo,
    DrillConnectionStats,
    DrillReadStats,
    DrillResult,
    LostTransactionStats,
    PhaseDurations,
    WriteStats,
)
from holdfast_lab.drill.results.series import DrillChartData
from holdfast_lab.drill.results.summary import format_figures, format_headline
from tests.support.messages import assert_facts

FAULT_MS = 1_700_000_000_000.0
AT = datetime.fromtimestamp(FAULT_MS / 1000, UTC)


def make_result(**changes: object) -> DrillResult:
    result = DrillResult(
        drill="primary-crash",
        seed=7,
        passed=True,
        settings="sha256:5e77135e",
        cluster=DrillClusterInfo(nodes=3, durability="ANY 1", postgresql="17.10", etcd="3.5.1"),
        rto_ms=431.5,
        phases_ms=PhaseDurations(detect=12, elect=120, choose=3, promote=210, barrier=60, reroute=26.5),
        writes=WriteStats(acknowledged=12_345, lost=0, duplicated=0, unknown=5, errors=2, sqlstates={"08007": 7}),
        connections=DrillConnectionStats(clients=8, idle=100, dropped=0),
        old_primary="n1",
        new_primary="n2",
        rejoined=True,
        rejoin_ms=3210.0,
        report="report.html",
        reads=DrillReadStats(answered=999, errors=0),
        started_at=AT,
        fault_at=AT,
    )
    return result.model_copy(update=changes)


def make_samples() -> DrillChartData:
    history = ClientHistory()
    for n in range(600):
        at_ms = FAULT_MS - 2000 + 5 * n + (430 if n > 400 else 0)
        history.record(WriteAttempt(0, n, WriteOutcome.ACKNOWLEDGED, at_ms - 2, at_ms))
        history.record_read(at_ms - 1, at_ms, (0, n))
    history.record(WriteAttempt(1, 1, WriteOutcome.UNKNOWN, FAULT_MS - 1, FAULT_MS + 4))
    return DrillChartData.from_history(history, fault_at_ms=FAULT_MS, stopped_at_ms=FAULT_MS + 1430)


def make_events() -> list[Event]:
    return [
        Event(FAULT_MS + 12, "n2", "epoch.opened", 2, "suspect.postmaster-died"),
        Event(FAULT_MS + 345, "n2", "something.new", 2, None, {"reason": "<script>alert(1)</script>", "n": [1, 2]}),
    ]


class ExternalReferenceParser(HTMLParser):
    """Parser that collects references to external resources."""

    def __init__(self) -> None:
        super().__init__()
        self.references: list[str] = []

    def handle_starttag(self, tag: str, attrs: list[tuple[str, str | None]]) -> None:
        if tag in ("link", "img", "iframe", "object", "embed", "audio", "video", "source", "base", "form", "image"):
            self.references.append(tag)
        self.references += [f"{tag} {name}" for name, _ in attrs if name in ("src", "href", "srcset", "action", "data")]


def test_report_is_self_contained() -> None:
    page = render_report(make_result(), make_samples(), make_events())
    parser = ExternalReferenceParser()
    parser.feed(page)
    assert parser.references == []
    for loader in ("@import", "url(", "fetch(", "XMLHttpRequest", "importScripts", "import("):
        assert loader not in page, loader
    # The only URL is in a comment of the chart library.
    assert re.findall(r"(?:https?:)?//[a-z][\w.-]+\.[a-z]{2,}[^\s\"')]*", page) == ["https://github.com/leeoniya/uPlot"]
    assert "default-src 'none'" in page
    assert "Permission is hereby granted, free of charge" in page


def test_report_shows_results_and_escapes_markup() -> None:
    page = render_report(make_result(), make_samples(), make_events())
    assert "<h1>Writes stalled for 432 ms. No acknowledged writes were lost.</h1>" in page
    assert f"The primary n1 was killed at {AT:%H:%M:%S} UTC, while 8 clients were writing." in page
    for text in ("12,345", "3.21 s", "sha256:5e77135e", "17.10", "suspect.postmaster-died", "08007: 7", "All 100 idle"):
        assert text in page, text
    for name in ("detect", "elect", "choose", "promote", "barrier", "reroute"):
        assert f"<span>{name}</span>" in page
    assert "<script>alert" not in page
    actual = re.search(r'<script type="application/json" id="data">(.*?)</script>', page, re.DOTALL)
    assert actual is not None
    data = json.loads(actual[1])
    assert data["phases"][0]["name"] == "detect"
    assert data["phases"][-1]["to_s"] == pytest.approx(0.4315)
    assert sum(data["detail"]["failed"]) == 1
    assert min(data["detail"]["writes_per_s"]) == 0
    assert data["shaded"] == pytest.approx([0.0, 0.435])


def test_headline_of_failed_run_states_failure() -> None:
    lost = make_result().writes.model_copy(update={"lost": 3})
    failed = make_result(passed=False, writes=lost, problems=("3 acknowledged writes are lost",))
    page = render_report(failed, make_samples(), [])
    assert "<h1>Writes stalled for 432 ms. 3 acknowledged writes are lost.</h1>" in page
    assert "Failed" in page
    assert "are present exactly once" not in page
    no_primary = make_result(passed=False, new_primary=None, rejoined=False, rejoin_ms=None, phases_ms=PhaseDurations())
    assert_facts(format_headline(no_primary), "No primary", "no writes")
    assert "No primary is available" in render_report(no_primary, make_samples(), [])


def test_headline_distinguishes_restored_losses() -> None:
    writes = make_result().writes.model_copy(update={"lost": 3})
    complete = LostTransactionStats(known=3, listed=4, matched=3, salvaged_rows=9, wrong_rows=0)
    responses = {ClientResponse.POSSIBLY_COMMITTED: 3, ClientResponse.ROLLED_BACK: 1}
    restored = make_result(writes=writes, lost_transactions=complete, no_loss_proven=False, client_responses=responses)
    assert_facts(format_headline(restored), 3, "lost", "restored")
    rows = dict(format_figures(restored))
    assert rows["  lost transactions / reported"] == "3 / 3, 4 including in-flight"
    assert rows["  salvaged rows"] == "9, 0 wrong, 0 not restored"
    assert "  zero data loss" not in rows
    assert_facts(rows["  commits only on a failed node"], 4, 3, "committed", 1, "rolled back")
    for name, value in (("matched", 2), ("wrong_rows", 1), ("unrestored_rows", 1)):
        actual = complete.model_copy(update={name: value})
        assert format_headline(make_result(writes=writes, lost_transactions=actual)).endswith(
            "3 acknowledged writes are lost."
        )


def test_report_renders_for_empty_history() -> None:
    samples = DrillChartData.from_history(ClientHistory(), fault_at_ms=FAULT_MS, stopped_at_ms=FAULT_MS + 1)
    assert "<h1>" in render_report(make_result(phases_ms=PhaseDurations()), samples, [])


def test_report_is_written_atomically(tmp_path: Path) -> None:
    path = tmp_path / "new" / "report.html"
    write_report(path, make_result(), make_samples(), make_events())
    assert path.read_text().startswith("<!doctype html>")
    assert [p.name for p in path.parent.iterdir()] == ["report.html"]
    (tmp_path / "file").write_text("")
    with pytest.raises(HostEnvironmentError, match="could not write report"):
        write_report(tmp_path / "file" / "report.html", make_result(), make_samples(), [])


@pytest.mark.parametrize(
    ("ms", "text"),
    [
        (0, "0 ms"),
        (0.01, "<0.1 ms"),
        (1.04, "1.0 ms"),
        (9.97, "10 ms"),
        (999.4, "999 ms"),
        (999.6, "1.00 s"),
        (59_990, "59.99 s"),
        (59_999, "1 min 0 s"),
        (125_000, "2 min 5 s"),
    ],
)
def test_format_duration_chooses_unit_and_precision(ms: float, text: str) -> None:
    assert format_duration(ms) == text
