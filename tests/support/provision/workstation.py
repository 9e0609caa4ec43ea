"""The operator's machine in the tutorial without Ansible, with Holdfast installed from a wheel."""

import json
import os
import re
import shlex
import shutil
import subprocess
import sys
import tempfile
import time
import venv
from collections.abc import Iterator, Mapping, Sequence
from contextlib import contextmanager
from dataclasses import dataclass
from importlib.metadata import version
from pathlib import Path
from typing import Any

from holdfast_lab.drill.hosts.bed import Bed, open_bed
from holdfast_lab.drill.hosts.namespaces import private_network
from tests.support.installations import any_bin_dir
from tests.support.project_files import ROOT, read_commands

DEADLINE_S = 300
WORKSTATION = "workstation"
TUTORIAL = (ROOT / "docs/tutorial/by-hand.md").read_text()
(INSTALL_WHEEL,) = read_commands("admin/installation.md", "The wheel")
INSTALL_ON_HOST, INSTALL_ON_WORKSTATION, *STEPS = re.findall(r"```sh\n(.*?)```", TUTORIAL, re.DOTALL)
HOSTS = dict(re.findall(r"^\| `([\w-]+)` \| ([\d.]+) \|", TUTORIAL, re.MULTILINE))
_EXPORTS = "".join(re.findall(r"^export .*\n", "".join(STEPS), re.MULTILINE))
# Unlike the tutorial's connection string, these can be overridden one at a time.
_EXPORTS += "export PGHOST=10.0.1.10,10.0.2.10,10.0.3.10 PGPORT=6432\n"
_EXPORTS += "export PGSSLMODE=verify-full PGSSLROOTCERT=$PWD/cluster/operator/ca.crt\n"
_PROGRAMS = {
    "ssh": 'host=${1#root@}; shift; exec "on-$host" "$*"',
    "scp": '[ "$1" = -r ] && tar -C "$(dirname "$2")" -c "$(basename "$2")" | ssh "${3%:}" tar -x',
}


@dataclass(frozen=True)
class Workstation:
    """A shell with the variables that the tutorial exports."""

    bed: Bed
    name: str = WORKSTATION

    def attempt(self, script: str) -> subprocess.CompletedProcess[str]:
        return self.bed.hosts[self.name].attempt(_EXPORTS + script)

    def run(self, script: str) -> str:
        return self.bed.hosts[self.name].run(_EXPORTS + script)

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
        """Return the results of ``holdfast check setup``, after checking that its only findings concern the test's
        host.
        """
        done = self.attempt(f"holdfast check setup --json {options}")
        assert done.stdout, done.stderr
        results: list[dict[str, str]] = json.loads(done.stdout)["findings"]
        findings = [
            result
            for result in results
            if result["severity"] != "passed"
            and not result["code"].startswith(("open_files", "memory_overcommit", "reserved_capacity", "disk_"))
            and (result["code"], result["severity"]) != ("clock_skew", "unknown")  # the host is too busy to tell
            and result["code"] != "etcd_permissions"  # a defect of the installed etcd release
            and (result["code"], result["severity"]) != ("backup_repository", "warning")  # the hosts share no storage
        ]
        assert (findings, done.returncode) == ([], 0), results
        return results


@contextmanager
def install_holdfast(
    addresses: Mapping[str, str], workstations: Sequence[str] = (WORKSTATION,), bin_dirs: Sequence[Path] = ()
) -> Iterator[Bed]:
    """Boot a host for each address, and print their logs at the end.

    ``ssh`` works on the `workstations`. One installation serves all hosts, because they share /usr/local.
    """
    bin_dir = any_bin_dir()
    assert bin_dir is not None
    with tempfile.TemporaryDirectory() as wheels:
        _build_wheels(Path(wheels))  # needs this machine's network
        with private_network(), open_bed(print, bin_dirs=[bin_dir, *bin_dirs]) as bed:
            shutil.copytree(wheels, bed.shared / "wheels")
            shutil.copy(Path(__file__).with_name("probe.py"), bed.shared)
            (bed.shared / "bin/holdfast").unlink()
            bed.install_script("python3", f'exec {sys.base_prefix}/bin/python3.{sys.version_info.minor} "$@"')
            for name, address in addresses.items():
                bed.add_host(name, address, has_services=name not in workstations)
            install_ssh(bed)
            bed.hosts[WORKSTATION].run(
                f"cd /usr/local/wheels\nexport PIP_NO_INDEX=1 PIP_FIND_LINKS=$PWD\n{INSTALL_WHEEL}"
            )
            try:
                yield bed
            finally:
                print(bed.format_logs(120))


def install_ssh(bed: Bed) -> None:
    """Provide substitutes for ``ssh`` and ``scp``, which reach the current boot of each host from a workstation."""
    for name, script in _PROGRAMS.items():
        bed.install_script(name, script)
    for name, host in bed.hosts.items():
        bed.install_script(f"on-{name}", f'exec {shlex.join(host.build_shell_command())} "$1"')


def _build_wheels(directory: Path) -> None:
    """Build Holdfast's wheel, uncompiled because PATH has no compiler, and download its locked dependencies."""
    with tempfile.TemporaryDirectory() as environment:
        venv.create(environment, symlinks=True, with_pip=True)  # the tests' environment has no pip if uv created it
        pip = [f"{environment}/bin/pip", "--quiet", "--disable-pip-version-check"]
        for requirements in (["-r", str(ROOT / "requirements/run.lock")], [f"pyrage=={version('pyrage')}"]):
            subprocess.run([*pip, "download", "--no-deps", *requirements, "-d", directory], check=True)
        without_compiler = {**os.environ, "PATH": "/none"}
        subprocess.run([*pip, "wheel", "--no-deps", ROOT, "-w", directory], env=without_compiler, check=True)
