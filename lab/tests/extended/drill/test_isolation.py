"""The drill `isolation`, which holds the scenario and its checks."""

import json
from pathlib import Path

import pytest

from lab.tests.extended.drill.test_hosts import start

pytestmark = [pytest.mark.live, pytest.mark.exclusive, pytest.mark.timeout(1200)]


def test_no_forbidden_anomaly_occurs_under_faults(tmp_path: Path) -> None:
    result_file = tmp_path / "result.json"
    drill = start(tmp_path, "isolation", "--crashes=6", f"--output={result_file}")
    try:
        output, errors = drill.communicate(timeout=1000)
    finally:
        drill.kill()
    assert drill.returncode == 0, output + errors
    assert json.loads(result_file.read_text())["counts"]["committed"] >= 20_000
