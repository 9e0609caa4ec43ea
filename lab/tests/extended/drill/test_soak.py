"""The drill `soak`, which holds the scenario and its checks."""

import json
import os
import venv
from pathlib import Path

import pytest

from holdfast_lab.drill.soak import synapse
from holdfast_lab.drill.soak.schedule import ALL_KINDS
from lab.tests.extended.drill.test_hosts import start
from tests.support.packages import install_packages

pytestmark = [pytest.mark.live, pytest.mark.exclusive, pytest.mark.timeout(2400)]


def test_every_kind_of_event_overlaps_with_others(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    environment = tmp_path / "synapse"
    venv.create(environment, symlinks=True)
    install_packages(f"{environment}/bin/python", *synapse.REQUIREMENTS)
    monkeypatch.setenv("PATH", f"{os.environ['PATH']}:{environment}/bin")
    result_file = tmp_path / "result.json"
    drill = start(tmp_path, "soak", "--seed=1", "--minutes=7", f"--output={result_file}")
    try:
        output, errors = drill.communicate(timeout=2000)
    finally:
        drill.kill()
    assert drill.returncode == 0, output + errors
    assert json.loads(result_file.read_text())["completed_events"] == len(ALL_KINDS)
