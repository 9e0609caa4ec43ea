"""The drill ``peak-hour``, which holds the scenario and its checks."""

import json
import os
from pathlib import Path

import pytest

from lab.tests.extended.drill.test_hosts import start

pytestmark = [
    pytest.mark.live,
    pytest.mark.exclusive,
    pytest.mark.timeout(1300),
    pytest.mark.skipif(os.geteuid() != 0, reason="systemd and loop devices need root"),
]


@pytest.mark.parametrize("without", [None, "isolation", "shedding", "snapshot", "ramp"])
def test_only_a_disabled_response_fails_its_check(tmp_path: Path, without: str | None) -> None:
    disabled = [without] if without else []
    result_file = tmp_path / "result.json"
    drill = start(tmp_path, "peak-hour", f"--output={result_file}", *(f"--without={name}" for name in disabled))
    try:
        output = "".join(drill.communicate(timeout=1200))
    finally:
        drill.kill()
    print(output)
    assert drill.returncode == len(disabled)
    responses = json.loads(result_file.read_text())["responses"]
    assert len(responses) == 8
    assert [response["name"] for response in responses if not response["passed"]] == disabled
