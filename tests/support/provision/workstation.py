"""The operator's machine in the three-host tutorial, with Holdfast installed from a wheel."""

from __future__ import annotations

import json
import os
import re
import shlex
import shutil
import subprocess
import sys
import tempfile
import time
from collections.abc import Iterator, Mapping, Sequence
from contextlib import contextmanager
from dataclasses import dataclass
from importlib.metadata import version
from pathlib import Path
from typing import Any

from tests.support.project_files import ROOT
from tests.support.provision.machines import DEADLINE_S, Machines, create_machines

WORKSTATION = "workstation"
TUTORIAL = (ROOT / "docs/tutorial/three-hosts.md").read_text()
INSTALL, *STEPS = re.findall(r"```sh\n(.*?)```", TUTORIAL, re.DOTALL)
_EXPORTS = "".join(re.findall(r"^export .*\n", "".join(STEPS), re.MULTILINE))


@dataclass(frozen=True)
class Workstation:
    """A shell with the variables that the tutorial exports."""

    machines: Machines
    name: str = WORKSTATION

    def attempt(self, script: str) -> subprocess.CompletedProcess[str]:
        return self.machines.attempt(self.name, _EXPORTS + script)

    def run(self, script: str) -> str:
        return self.machines.run(self.name, _EXPORTS + script)

    def send(self, *requests: Sequence[object]) -> list[tuple[int, str]]:
        """Send HTTP requests; see `tests.support.provision.probe.send`."""
        results = json.loads(self.run(f"python3 -I /usr/local/probe.py {shlex.quote(json.dumps(requests))}"))
        return [(status, text) for status, text in results]

    def wait_until_healthy(self) -> Any:
        """Return the output of ``holdfast status --json`` once it reports a healthy cluster."""
        deadline = time.monotonic() + DEADLINE_S / 2
        while (done := self.attempt("holdfast status --json")).returncode != 0:
            assert time.monotonic() < deadline, f"the cluster is not healthy:\n{done.stdout}\n{done.stderr}"
        return json.loads(done.stdout)

    def run_doctor(self, options: str = "") -> list[dict[str, str]]:
        """Return the results of ``holdfast doctor``, after checking that its only findings concern the test's host."""
        done = self.attempt(f"holdfast doctor --json {options}")
        assert done.stdout, done.stderr
        results: list[dict[str, str]] = json.loads(done.stdout)["results"]
        findings = [
            result
            for result in results
            if result["status"] != "passed"
            and (result["area"] not in ("limits", "disks") or result["code"] == "not_checked")
            and (result["code"], result["status"]) != ("clock_skew", "unknown")  # the host is too busy to tell
            and (result["code"], result["status"]) != ("backup_repository", "warning")  # the hosts share no storage
        ]
        assert (findings, done.returncode) == ([], 0), results
        return results


@contextmanager
def install_holdfast(addresses: Mapping[str, str]) -> Iterator[Machines]:
    """Start the machines, which include `WORKSTATION`. One installation serves all, because they share /usr/local."""
    shared = Path(tempfile.mkdtemp(prefix="holdfast-test-"))
    try:
        _build_wheels(shared / "wheels")
        with create_machines(shared, addresses) as machines:
            machines.run(WORKSTATION, f"cd /usr/local/wheels\nexport PIP_NO_INDEX=1 PIP_FIND_LINKS=$PWD\n{INSTALL}")
            yield machines
    finally:
        shutil.rmtree(shared)


def _build_wheels(directory: Path) -> None:
    """Build Holdfast's wheel, uncompiled because PATH has no compiler, and download its locked dependencies."""
    pip = [sys.executable, "-m", "pip", "--quiet", "--disable-pip-version-check"]
    for requirements in (["-r", str(ROOT / "requirements.lock")], [f"pyrage=={version('pyrage')}"]):
        subprocess.run([*pip, "download", "--no-deps", *requirements, "-d", directory], check=True)
    subprocess.run([*pip, "wheel", "--no-deps", ROOT, "-w", directory], env={**os.environ, "PATH": "/none"}, check=True)
