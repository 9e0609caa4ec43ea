"""Archive of drill results, its summaries, and resumable campaigns."""

from datetime import UTC, datetime
from pathlib import Path

import pytest

from holdfast.core.model.errors import ConfigurationError
from holdfast_lab.drill.campaign import Campaign, plan_runs
from holdfast_lab.drill.catalogue import CATALOGUE
from holdfast_lab.drill.results.archive import ArchiveEntry, DrillArchive, format_phase_table, format_table, summarize
from holdfast_lab.drill.results.result import (
    DrillClusterInfo,
    DrillConnectionStats,
    DrillResult,
    PhaseDurations,
    WriteStats,
)

AT = "2026-01-02T03:04:05Z"


def result(rto_ms: float, *, drill: str = "host-loss", settings: str = "sha256:a", lost: int | None = 0) -> DrillResult:
    return DrillResult(
        drill=drill,
        seed=1,
        passed=lost == 0,
        settings=settings,
        cluster=DrillClusterInfo(nodes=3, durability="ANY 1", postgresql="17.1", etcd="3.5.1"),
        rto_ms=rto_ms,
        phases_ms=PhaseDurations(detect=rto_ms / 2),
        writes=WriteStats(acknowledged=10, lost=lost, duplicated=0, unknown=1, errors=2),
        connections=DrillConnectionStats(clients=8, idle=200, dropped=3),
        old_primary="n1",
        new_primary="n2",
        rejoined=True,
        rejoin_ms=10,
        report=None,
        started_at=datetime.now(UTC),
        fault_at=datetime.now(UTC),
        stale_reads=0,
    )


def entry(drill_result: DrillResult | None, drill: str = "host-loss") -> ArchiveEntry:
    return ArchiveEntry(drill, 1, AT, drill_result, None if drill_result else "no fsfreeze here")


def test_added_entries_are_read_back(tmp_path: Path) -> None:
    archive = DrillArchive(tmp_path / "deeper" / "history.jsonl")
    assert archive.read_entries() == []
    entries = [entry(result(100)), entry(None, "disk-full")]
    for each in entries:
        archive.add(each)
    assert archive.read_entries() == entries
    assert entries[1].to_run_dict() == {
        "drill": "disk-full",
        "seed": 1,
        "passed": False,
        "injected": False,
        "not_run": "no fsfreeze here",
    }


def test_unrecognized_file_is_rejected_with_hint(tmp_path: Path) -> None:
    path = tmp_path / "history.jsonl"
    path.write_text('{"something": 1}\n')
    with pytest.raises(ConfigurationError, match="Move the file"):
        DrillArchive(path).read_entries()


def test_summary_groups_runs_by_drill_and_settings() -> None:
    entries = [
        *(entry(result(ms)) for ms in (900, 100, 300)),
        entry(result(5000, settings="sha256:b")),
        entry(result(50, drill="agent-crash", lost=None), "agent-crash"),
        entry(None, "agent-crash"),
        entry(None, "disk-full"),
    ]
    first, second, third, fourth = summarize(entries)
    assert (first.runs, first.median_stall_ms, first.worst_stall_ms, first.errors, first.dropped) == (3, 300, 900, 9, 9)
    assert (second.settings, second.median_stall_ms) == ("sha256:b", 5000)
    assert (third.runs, third.not_run, third.lost, third.passed) == (1, 1, None, 0)
    assert (fourth.runs, fourth.not_run) == (0, 1)
    lines = format_table([first, second, third, fourth])
    assert "not run" in lines[-1]
    assert "?" in lines[-2]
    assert len(format_phase_table([first, second, third, fourth])) == 4


def test_campaign_resumes_after_last_finished_run(tmp_path: Path) -> None:
    drills = list(CATALOGUE.values())[:2]
    runs = plan_runs(drills, runs=2, seed=5)
    assert [(run.drill.name, run.seed) for run in runs] == [(d.name, seed) for seed in (5, 6) for d in drills]
    path = tmp_path / "unfinished.json"
    campaign = Campaign.resume(path, runs, start_over=False)
    campaign.mark_finished(runs[0])
    again = Campaign.resume(path, runs, start_over=False)
    assert again.remaining == runs[1:]
    assert Campaign.resume(path, runs, start_over=True).remaining == runs
    assert Campaign.resume(path, plan_runs(drills, runs=3, seed=5), start_over=False).done == []
    for run in runs[1:]:
        again.mark_finished(run)
    assert not path.exists()


def test_estimate_uses_measured_durations(tmp_path: Path) -> None:
    runs = plan_runs([CATALOGUE["host-loss"]], runs=1, seed=1)
    campaign = Campaign.resume(tmp_path / "unfinished.json", runs, start_over=False)
    long_run = result(100).model_copy(update={"duration_ms": 300_000.0})
    assert campaign.estimate_s([]) < 120 < campaign.estimate_s([entry(long_run)])


def test_archive_in_previous_format_is_rejected_with_hint(tmp_path: Path) -> None:
    path = tmp_path / "history.jsonl"
    path.write_text(entry(result(100)).to_json().replace('"started_at"', '"at"', 1) + "\n")
    with pytest.raises(ConfigurationError, match=r"earlier version of Holdfast\. Move the file"):
        DrillArchive(path).read_entries()
