"""Simulation of 3,000 seeds. Use `holdfast lab sim run --seeds N` for more."""

import json
from pathlib import Path

import pytest

from tests.support.cli.runner import holdfast

SEEDS, CHUNK = 3000, 100
FIRST_SEEDS = [0, *(pytest.param(first, marks=pytest.mark.extended) for first in range(CHUNK, SEEDS, CHUNK))]


@pytest.mark.parametrize("first", FIRST_SEEDS, ids=lambda first: f"seeds{first}")
def test_no_property_is_violated(first: int, tmp_path: Path) -> None:
    file = tmp_path / "tally.json"
    done = holdfast("lab", "sim", "run", "--first", first, "--seeds", CHUNK, "--jobs", 1, "--output", file)
    assert done.returncode == 0, done.stdout + done.stderr
    stats = json.loads(file.read_text())
    assert stats["seeds"] == CHUNK
    assert stats["failovers"] > CHUNK // 5, "the faults cause too few failovers for a meaningful test"
    assert stats["acknowledged"] > CHUNK * 5
    assert stats["recovered"] > CHUNK // 2
