"""The drills `cpu-starvation` and `saturated-primary`, which hold the scenarios and their checks."""

import json
from pathlib import Path

import pytest

from lab.tests.extended.drill.test_hosts import start
from tests.support.browser import require_browser

pytestmark = [pytest.mark.live, pytest.mark.exclusive, pytest.mark.timeout(1900)]


def test_starved_cluster_forms_commits_and_fails_over(tmp_path: Path) -> None:
    result_file = tmp_path / "result.json"
    drill = start(tmp_path, "cpu-starvation", "--output", str(result_file))
    try:
        output, errors = drill.communicate(timeout=1800)
    finally:
        drill.kill()
    assert drill.returncode == 0, output + errors
    assert json.loads(result_file.read_text())["commands_checked"] > 0


def test_saturated_primary_is_diagnosed_and_replaced_only_after_its_loss(tmp_path: Path) -> None:
    require_browser()
    result_file = tmp_path / "result.json"
    drill = start(tmp_path, "saturated-primary", "--output", str(result_file))
    try:
        output, errors = drill.communicate(timeout=900)
    finally:
        drill.kill()
    assert drill.returncode == 0, output + errors
    assert json.loads(result_file.read_text())["measurements"]["status_runs"] > 1
