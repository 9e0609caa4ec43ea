"""Simulated hosts and links on the real kernel: faults cause timeouts or resets as intended, and can be repaired."""

import json
import os
import statistics
import subprocess
import sys
from pathlib import Path
from typing import Any

import pytest

from holdfast.core.model.errors import HostEnvironmentError
from holdfast_lab.drill.hosts import namespaces

ROOT = Path(__file__).parents[4]


def run_probe(name: str) -> dict[str, Any]:
    environment = {**os.environ, "PYTHONPATH": f"{ROOT}"}
    trial = [sys.executable, str(ROOT / "tests" / "support" / "drill" / "network_probe.py"), name]
    done = subprocess.run(trial, env=environment, capture_output=True, text=True, timeout=150, check=False)
    if "network namespaces require" in done.stderr:
        pytest.skip("needs the packages iproute2 and util-linux")
    assert done.returncode == 0, done.stderr
    return dict(json.loads(done.stdout))


@pytest.mark.live
def test_network_faults_have_expected_effect_on_connections() -> None:
    result = run_probe("faults")
    assert result["probes"] == {
        "healthy": "connected",
        "cut": "timeout",
        "repaired": "connected",
        "drop in": "timeout",
        "drop out": "timeout",
        "repaired again": "connected",
        "killed": "refused",
        "off": "timeout",
        "on": "refused",
        "booted": "connected",
    }
    assert result["killed"] == len(result["frozen"]) == 1
    assert set(result["frozen"]) <= set("Tt")


@pytest.mark.live
@pytest.mark.skipif(not os.access("/dev/net/tun", os.R_OK | os.W_OK), reason="needs access to /dev/net/tun")
def test_link_delays_connections_by_varying_times() -> None:
    result = run_probe("delay")
    delays_ms = result["round_trips_ms"]
    assert statistics.median(result["quick_ms"]) < statistics.median(delays_ms)
    assert 5 < statistics.median(delays_ms) < statistics.median(result["quick_ms"]) + 200
    assert max(delays_ms) > 1.2 * min(delays_ms)


def test_network_is_not_created_outside_private_namespace() -> None:
    assert not namespaces.is_in_namespace()
    with pytest.raises(HostEnvironmentError, match="private network namespace"):
        namespaces.create_network()


def test_missing_programs_are_reported(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(namespaces, "REQUIRED_PROGRAMS", ("unshare", "no-such-program"))
    with pytest.raises(HostEnvironmentError, match=r"no-such-program.*primary-crash runs without"):
        namespaces.enter_namespace([sys.executable])
