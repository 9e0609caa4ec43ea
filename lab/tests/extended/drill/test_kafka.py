"""The drill ``cdc-kafka``, which holds the scenario and its checks."""

import json
from pathlib import Path

import pytest

from lab.tests.extended.drill.test_hosts import start

pytestmark = [pytest.mark.live, pytest.mark.exclusive, pytest.mark.timeout(1900)]


def test_orders_reach_the_topic_unless_the_slot_is_not_copied(tmp_path: Path) -> None:
    result_file = tmp_path / "result.json"
    drill = start(tmp_path, "cdc-kafka", f"--output={result_file}")
    try:
        print("".join(drill.communicate(timeout=1800)))
    finally:
        drill.kill()
    result = json.loads(result_file.read_text())
    assert result["problems"] == []
    assert len(result["delays_s"]) == 7
    assert result["control_lost"] > 0
