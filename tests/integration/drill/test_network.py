"""Hosts and cables on the real kernel: silence is silence, a reset is a reset, and what was cut can be mended."""

from __future__ import annotations

import json
import os
import statistics
import subprocess
import sys
from pathlib import Path

import pytest

from holdfast.drill.hosts import namespaces
from holdfast.model.errors import HostEnvironmentError

ROOT = Path(__file__).parents[3]


@pytest.mark.live
def test_hosts_and_cables() -> None:
    environment = {**os.environ, "PYTHONPATH": f"{ROOT}"}
    trial = [sys.executable, str(Path(__file__).parents[2] / "support" / "drill" / "network_probe.py")]
    done = subprocess.run(trial, env=environment, capture_output=True, text=True, timeout=150, check=False)
    assert done.returncode == 0, done.stderr
    found = json.loads(done.stdout)
    assert found["met"] == {
        "whole": "connected",
        "cut": "timeout",
        "mended": "connected",
        "deaf in": "timeout",
        "deaf out": "timeout",
        "mended again": "connected",
        "killed": "refused",
        "off": "timeout",
        "on": "refused",
        "booted": "connected",
    }
    assert found["killed"] == len(found["frozen"]) == 1
    assert set(found["frozen"]) <= set("Tt")
    delays_ms = found["round_trips_ms"]
    assert statistics.median(found["quick_ms"]) < statistics.median(delays_ms)
    assert 5 < statistics.median(delays_ms) < statistics.median(found["quick_ms"]) + 200
    assert max(delays_ms) > 1.2 * min(delays_ms)


def test_a_network_is_never_laid_among_others() -> None:
    assert not namespaces.is_in_namespace()
    with pytest.raises(HostEnvironmentError, match="private network namespace"):
        namespaces.create_network()


def test_a_machine_without_the_programs_is_told(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(namespaces, "REQUIRED_PROGRAMS", ("unshare", "no-such-program"))
    with pytest.raises(HostEnvironmentError, match=r"no-such-program.*primary-crash runs without"):
        namespaces.enter_namespace([sys.executable])
