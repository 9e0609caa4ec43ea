"""The drills of two regions, which hold the scenarios and their checks."""

import json
from pathlib import Path

import pytest

from holdfast_lab.drill.region.scenarios import REGION_DRILLS
from lab.tests.extended.drill.test_hosts import start

pytestmark = [pytest.mark.live, pytest.mark.exclusive, pytest.mark.timeout(1000)]


@pytest.mark.parametrize("name", REGION_DRILLS)
def test_drill_passes(name: str, tmp_path: Path) -> None:
    result_file = tmp_path / "result.json"
    drill = start(tmp_path, name, "--output", str(result_file))
    try:
        output, errors = drill.communicate(timeout=900)
    finally:
        drill.kill()
    assert drill.returncode == 0, output + errors
    result = json.loads(result_file.read_text())
    assert result["acknowledged"] > 0
    assert "lag_p99_ms" in [target["name"] for target in result["targets"]]
    if name in ("region-loss", "region-partition"):
        assert result["lost_transactions"]["matched"] >= result["lost"] > 0
    else:
        assert result["lost"] == 0
