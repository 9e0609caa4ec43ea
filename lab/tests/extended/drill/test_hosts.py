"""Drills on simulated hosts, run through the command line."""

import json
import os
import signal
import subprocess
import sys
import tempfile
from pathlib import Path
from typing import Any

import pytest

from holdfast_lab.drill.hosts.cleanup import DIRECTORY_PREFIX, LOCK_FILE, find_processes_under
from tests.support.browser import dump_dom, find_browser, take_screenshot


def directories_of(pid: int) -> list[Path]:
    return sorted(Path(tempfile.gettempdir()).glob(f"{DIRECTORY_PREFIX}{pid}-*"))


IN_FLIGHT = "only to sessions that did not wait for the quorum"
"""The only acceptable doubt: whether commits are in flight at the crash is a matter of chance."""


def start(report: Path, *arguments: str) -> subprocess.Popen[str]:
    return subprocess.Popen(
        [sys.executable, "-m", "holdfast.cli", "lab", "drill", "run", *arguments, "--plain", "--report", str(report)],
        stdout=subprocess.PIPE,
        stderr=subprocess.PIPE,
        stdin=subprocess.DEVNULL,
        text=True,
    )


def check_incident_report(result: dict[str, Any], scratch: Path) -> None:
    """Check that the incident report is written next to the drill report and renders in a browser."""
    page = scratch / "report-incident-2.html"
    assert result["incident_reports"] == [str(page)]
    assert page.name in Path(result["report"]).read_text()
    headline = f"{result['old_primary']} failed, and {result['new_primary']} took over."
    assert headline in page.read_text()
    if (browser := find_browser()) is not None:
        document = dump_dom(browser, page, scratch)
        assert headline in document
        assert ("was lost: proved" if result["no_loss_proven"] else IN_FLIGHT) in document
        assert take_screenshot(browser, page, scratch).stat().st_size > 20_000


@pytest.mark.live
@pytest.mark.exclusive
def test_host_loss_drill_loses_nothing_and_cleans_up(tmp_path: Path) -> None:
    result_file = tmp_path / "found.json"
    drill = start(tmp_path, "host-loss", "--seed", "3", "--output", str(result_file))
    try:
        output, errors = drill.communicate(timeout=350)
    finally:
        drill.kill()  # the next drill removes any leftovers
    assert drill.returncode == 0, output + errors
    result = json.loads(result_file.read_text())
    assert (result["drill"], result["passed"], result["injected"]) == ("host-loss", True, True)
    assert (result["writes"]["lost"], result["writes"]["duplicated"], result["stale_reads"]) == (0, 0, 0)
    assert (result["split_brain_writes"], result["failovers"]) == (0, 1)
    doubts = [line for line in result["evidence"] if "cannot prove zero data loss" in line]
    assert (result["no_loss_proven"], result["lost_transactions"]) == (not doubts, None)
    assert all(IN_FLIGHT in doubt for doubt in doubts), doubts
    assert any("refused" in line for line in result["evidence"])
    assert directories_of(drill.pid) == []
    check_incident_report(result, tmp_path)
    listed = subprocess.run(
        [sys.executable, "-m", "holdfast.cli", "lab", "drill", "history", "--report", str(tmp_path)],
        capture_output=True,
        text=True,
        check=True,
    )
    assert "host-loss" in listed.stdout
    assert result["settings"][:19] in listed.stdout


@pytest.mark.live
@pytest.mark.exclusive
def test_asynchronous_crash_drill_reports_and_restores_lost_rows(tmp_path: Path) -> None:
    result_file = tmp_path / "found.json"
    drill = start(tmp_path, "asynchronous-crash", "--seed", "4", "--output", str(result_file))
    try:
        output, errors = drill.communicate(timeout=350)
    finally:
        drill.kill()
    assert drill.returncode == 0, output + errors
    result = json.loads(result_file.read_text())
    lost = result["lost_transactions"]
    assert lost["matched"] == lost["known"] >= result["writes"]["lost"] > 0
    assert lost["salvaged_rows"] >= lost["listed"] >= lost["known"]
    assert sum(lost["kinds"].values()) > 0
    assert (lost["wrong_rows"], lost["unexpected"], lost["unrestored_rows"]) == (0, 0, 0)
    assert result["no_loss_proven"] is False
    assert "all of them reported and restored by the salvage script" in output


@pytest.mark.live
@pytest.mark.exclusive
@pytest.mark.timeout(900)
@pytest.mark.parametrize(
    "name",
    [
        "parameter-change",
        "membership",
        "zone-loss",
        "certificate-rotation",
        "host-reboot",
        "snapshot-rollback",
        "needless-repair",
        "proxy-upgrade",
        "proxy-workers",
    ],
)
def test_operational_drill_passes(name: str, tmp_path: Path) -> None:
    result_file = tmp_path / "found.json"
    drill = start(tmp_path, name, "--seed", "5", "--output", str(result_file))
    try:
        output, errors = drill.communicate(timeout=850)
    finally:
        drill.kill()
    assert drill.returncode == 0, output + errors
    result = json.loads(result_file.read_text())
    assert (result["drill"], result["passed"], result["injected"]) == (name, True, True)
    assert (result["writes"]["lost"], result["writes"]["duplicated"], result["split_brain_writes"]) == (0, 0, 0)
    assert any(result["phases_ms"].values()) is (name in ("membership", "zone-loss"))


@pytest.mark.live
@pytest.mark.exclusive
@pytest.mark.timeout(900)
def test_majority_loss_drill_passes(tmp_path: Path) -> None:
    drill = start(tmp_path, "majority-loss")
    try:
        output, errors = drill.communicate(timeout=850)
    finally:
        drill.kill()
    assert drill.returncode == 0, output + errors
    assert "100 of 100 writes that only the old hosts had are listed" in output + errors


HOLDER = """
import fcntl, sys, time
lock = open(sys.argv[1], "w")
fcntl.flock(lock, fcntl.LOCK_EX)
print("held")
time.sleep(600)
"""


def remove_leftovers(below: Path) -> str:
    """Run the cleanup with which every drill begins."""
    clean = "from holdfast_lab.drill.hosts.cleanup import remove_leftovers; remove_leftovers(print)"
    environment = {**os.environ, "TMPDIR": str(below)}
    done = subprocess.run([sys.executable, "-c", clean], env=environment, capture_output=True, text=True, check=True)
    return done.stdout


def test_cleanup_removes_leftovers_of_killed_drill_only(tmp_path: Path) -> None:
    root = tmp_path / f"{DIRECTORY_PREFIX}1-00"
    root.mkdir()
    # One frozen process with the directory in its arguments, and one with it as its working directory.
    frozen = subprocess.Popen([sys.executable, "-c", "import time; time.sleep(600)", str(root / "n1" / "node.toml")])
    inside = subprocess.Popen([sys.executable, "-c", "import time; time.sleep(600)"], cwd=root)
    drill = subprocess.Popen([sys.executable, "-u", "-c", HOLDER, str(root / LOCK_FILE)], stdout=subprocess.PIPE)
    try:
        frozen.send_signal(signal.SIGSTOP)
        assert drill.stdout is not None
        drill.stdout.readline()
        assert remove_leftovers(tmp_path) == ""
        assert root.exists()
        assert frozen.poll() is inside.poll() is None
        drill.kill()
        drill.wait()
        assert str(root) in remove_leftovers(tmp_path)
        assert not root.exists()
        assert (frozen.wait(60), inside.wait(60)) == (-signal.SIGKILL, -signal.SIGKILL)
        assert find_processes_under(root) == ()
    finally:
        for process in (drill, frozen, inside):
            process.kill()
            process.wait()
            if process.stdout is not None:
                process.stdout.close()
