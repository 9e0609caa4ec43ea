"""A sample of the drill `latent-faults`, with one fault of each kind."""

import json
from pathlib import Path

import pytest

from lab.tests.extended.drill.test_hosts import start

pytestmark = [pytest.mark.live, pytest.mark.timeout(1300)]


def test_status_reports_a_stopped_service_a_blocked_port_and_a_wrong_password(tmp_path: Path) -> None:
    result_file = tmp_path / "result.json"
    faults = "holdfast-vip standby|5432 standby/other|replication standby"
    drill = start(tmp_path, "latent-faults", "--faults", faults, "--output", str(result_file))
    try:
        output, errors = drill.communicate(timeout=1200)
    finally:
        drill.kill()
    assert drill.returncode == 0, output + errors
    assert [outcome["result"] for outcome in json.loads(result_file.read_text())["outcomes"]] == ["reported"] * 3
