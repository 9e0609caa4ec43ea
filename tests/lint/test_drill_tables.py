"""The generated tables of drills and of missed targets."""

import json
from dataclasses import asdict
from pathlib import Path

import pytest

from holdfast_lab.drill.results.measurement import make_target
from tools import drills


def test_tables_are_current() -> None:
    for path, expected in drills.render_pages().items():
        assert path.read_text() == expected, "run python -m tools.drills"


def test_recorded_miss_stays_until_the_same_machine_meets_the_target(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(drills, "MISSED_TARGETS", tmp_path / "stored")
    drills.MISSED_TARGETS.touch()

    def record(stall_s: float, machine: str) -> str:
        target = make_target("stall", stall_s, "s", at_most=3, control=20)
        file = tmp_path / "result.json"
        file.write_text(json.dumps({"drill": "zone-loss", "targets": [asdict(target)]}))
        drills.record_missed_targets([file], machine)
        return drills.format_missed_targets()

    table = record(9, "slow")
    assert "| `zone-loss` | stall | 9 s | 20 s | ≤ 3 s |" in table
    assert record(1, "fast") == table
    assert "zone-loss" not in record(1, "slow")
