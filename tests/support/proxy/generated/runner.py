"""The tests' interface to the generator, which needs a process of its own."""

import json
import subprocess
import sys
from collections import Counter
from pathlib import Path

from tests.support.project_files import ROOT

COMMON_EVENTS = (
    *("session pooling", "transaction pooling", "commit", "state check", "wait_for", "pool wait", "hold"),
    *("fault crash", "fault cut", "fault terminate"),
    *("routed read", "routed transaction", "read retry", "replay replayed", "admission wait", "burst wait"),
    *("ERROR 08007", "FATAL 08007", "ERROR 57P01", "FATAL 57P01", "ERROR 57014"),
)
"""Events that a few hundred sessions nearly always have."""
RARE_EVENTS = (
    *("fault switchover", "fault pause", "fault hold", "fault restrict"),
    *("requeue", "moved transaction", "throttle wait", "quarantine wait", "wait for a standby", "hold timeout"),
    *("resolved as committed", "resolved as aborted", "replay abandoned", "routed read repeated on the primary"),
    *("forwarded cancel", "orphaned statement", "ERROR 40P01", "ERROR 53100", "ERROR 53400", "ERROR VC001"),
    "replay mismatched",
)


def run_generator(*arguments: str, root: Path = ROOT) -> subprocess.CompletedProcess[str]:
    command = [sys.executable, "-m", "tests.support.proxy.generated", *arguments]
    return subprocess.run(command, cwd=root, capture_output=True, text=True, check=False)


def run_sessions(count: int, first_seed: int = 0) -> Counter[str]:
    """Require that the sessions pass, and return how often each event has occurred."""
    result = run_generator(f"--sessions={count}", f"--seed={first_seed}")
    assert result.returncode == 0, result.stdout + result.stderr
    return Counter(json.loads(result.stdout.splitlines()[-1]))
