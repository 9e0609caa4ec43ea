"""Bare Debian hosts with SSH and Python, and the machine on which the guide's playbook runs."""

import json
import os
import re
import shlex
import shutil
import signal
import subprocess
import time
from collections.abc import Iterator, Sequence
from contextlib import contextmanager, suppress
from dataclasses import dataclass
from pathlib import Path
from typing import Any

import yaml

from holdfast_lab.drill.hosts.bed import Bed
from holdfast_lab.drill.hosts.host import Host
from tests.support.project_files import ROOT, read_commands
from tests.support.provision.debian import boot_debian
from tests.support.provision.load import wait_until
from tests.support.provision.workstation import DEADLINE_S, WORKSTATION

_PAGE = "guide.md"
(FILE,) = re.findall(r"```yaml\n(.*?)```", (ROOT / "docs" / _PAGE).read_text(), re.DOTALL)
_INSTALL, _EXPORTS, *_ = read_commands(_PAGE)
BUILD, INSTALL_LOCALLY, PLAY = _INSTALL.splitlines()
DECLARED = yaml.safe_load(FILE)
ADDRESSES = {name: host["address"] for name, host in DECLARED["hosts"].items()}
_AVAILABLE = ("ansible-core", "iproute2", "keepalived", "nftables", "postgresql", "postgresql-client", "sudo")


@dataclass(frozen=True)
class PlaybookRun:
    """The result of ``ansible-playbook``."""

    exit_status: int
    output: str

    @property
    def changed_hosts(self) -> set[str]:
        counts = re.findall(r"^(\S+) +: ok=\d+ +changed=(\d+)", self.output, re.MULTILINE)
        assert counts
        return {name for name, count in counts if count != "0"}


@dataclass(frozen=True)
class ControlNode:
    """The operator's machine. Root's home directory stands for the clone."""

    bed: Bed

    @property
    def machine(self) -> Host:
        return self.bed.hosts[WORKSTATION]

    @property
    def clone(self) -> Path:
        return self.machine.path("/root")

    @property
    def hosts(self) -> list[Host]:
        return [self.bed.hosts[name] for name in ADDRESSES]

    def attempt(self, script: str) -> subprocess.CompletedProcess[str]:
        return self.machine.attempt(_EXPORTS + script)

    def run(self, script: str) -> str:
        return self.machine.run(_EXPORTS + script)

    def run_on_hosts(self, script: str) -> list[str]:
        return [host.run(script) for host in self.hosts]

    def write_file(self, text: str) -> None:
        (self.clone / "cluster.yml").write_text(text)

    def install_packages(self, packages: Sequence[Path]) -> None:
        """Put the result of a build in place, and run the guide's second command."""
        self.machine.run("rm -rf dist; mkdir dist")
        for package in packages:
            shutil.copy(package, self.clone / "dist")
        self.machine.run(INSTALL_LOCALLY)

    def attempt_play(self, options: str = "", *, command: str = PLAY, kill_at: str | None = None) -> PlaybookRun:
        """Run the playbook, and kill all its local processes once its output matches the pattern `kill_at`."""
        output = ""
        with subprocess.Popen(
            [*self.machine.build_shell_command(), f"{command} {options}"],
            stdin=subprocess.DEVNULL,
            stdout=subprocess.PIPE,
            stderr=subprocess.STDOUT,
            text=True,
            env={"HOME": "/root", "LANG": "C.UTF-8", "PATH": "/usr/sbin:/usr/bin"},
            start_new_session=True,
        ) as process:
            assert process.stdout is not None
            try:
                for line in process.stdout:
                    print(time.strftime("%X"), line, end="")
                    output += line
                    if kill_at is not None and re.search(kill_at, output, re.DOTALL):
                        break
                else:
                    process.wait()
            finally:
                with suppress(ProcessLookupError):
                    os.killpg(process.pid, signal.SIGKILL)
                # Newer workers have sessions of their own, as do SSH's shared connections.
                for child in self.machine.list_processes():
                    with suppress(OSError):
                        if b"infinity" not in Path(f"/proc/{child.pid}/cmdline").read_bytes():
                            child.send_signal(signal.SIGKILL)
        return PlaybookRun(process.returncode, output)

    def play(self, options: str = "", *, command: str = PLAY) -> PlaybookRun:
        run = self.attempt_play(options, command=command)
        assert run.exit_status == 0, run.output[-4000:]
        assert "DEPRECATION" not in run.output
        return run

    def build_dsn(self, address: str) -> str:
        """Return the connection string with which this process logs in as the guide's role."""
        password = (self.clone / "app.password").read_text().strip()
        tls = f"sslmode=verify-full sslrootcert={self.clone}/cluster/operator/ca.crt"
        timeouts = "connect_timeout=30 keepalives_idle=1 keepalives_interval=1 keepalives_count=30"
        return f"host={address} port=6432 user=app password={password} {tls} {timeouts}"

    def wait_until_healthy(self) -> Any:
        """Return the output of ``holdfast status --json`` once it reports a healthy cluster."""
        deadline = time.monotonic() + DEADLINE_S
        while (done := self.attempt("holdfast status --json")).returncode != 0:
            assert time.monotonic() < deadline, self.attempt("holdfast status 2>&1").stdout
        return json.loads(done.stdout)

    def power_on(self, host: Host) -> None:
        """Boot a host unless it runs, and wait until it accepts logins."""
        host.power_on()
        wait_until(lambda: self.machine.attempt(f"ssh {host.address} true").returncode == 0)


@contextmanager
def boot_bare_hosts(suite: str, packages: Sequence[Path], published: Sequence[Path] = ()) -> Iterator[ControlNode]:
    """Provide the machines as the guide's section "Before you begin" describes them."""
    available: list[str | Path] = [*_AVAILABLE, *packages]
    installed = ["openssh-server", "python3"]
    with boot_debian(suite, ADDRESSES, installed=installed, available=available, published=published) as bed:
        control = ControlNode(bed)
        key = control.machine.run("ssh-keygen -q -t ed25519 -N '' -f ~/.ssh/id_ed25519; cat .ssh/id_ed25519.pub")
        repository = DECLARED["backup"]["repository"]
        (bed.shared / "backups").mkdir()
        for host in control.hosts:
            host.run(f"""
                install -D -m 600 <(echo {shlex.quote(key)}) .ssh/authorized_keys
                echo /usr/local/backups {repository} none bind >> /etc/fstab
                mount --mkdir {repository}""")
            host_key = host.run("cat /etc/ssh/ssh_host_ed25519_key.pub").strip()
            control.machine.run(f"echo {host.address} {shlex.quote(host_key)} >> .ssh/known_hosts")
            control.power_on(host)
        yield control
