"""The drill ``applications``, which holds the scenario and its checks."""

import json
from pathlib import Path

import pytest

from lab.tests.extended.drill.test_hosts import start

pytestmark = [pytest.mark.live, pytest.mark.exclusive, pytest.mark.timeout(1800)]


def test_frameworks_see_no_error_in_planned_work_and_lose_nothing_in_crashes(tmp_path: Path) -> None:
    result_file = tmp_path / "result.json"
    drill = start(tmp_path, "applications", f"--output={result_file}")
    try:
        output, errors = drill.communicate(timeout=1700)
    finally:
        drill.kill()
    assert drill.returncode == 0, output + errors
    result = json.loads(result_file.read_text())
    assert (result["switchovers"], result["rolling_restarts"], result["crashes"]) == (10, 1, 10)
    assert len(result["frameworks"]) == 7
