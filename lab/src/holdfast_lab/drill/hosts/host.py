"""A host that boots from its own disk, with its own processes, users, boot ID and network."""

import contextlib
import os
import shlex
import signal
import subprocess
import sys
import time
from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from enum import StrEnum
from pathlib import Path

from holdfast.core.model.errors import HostEnvironmentError
from holdfast.system.overlap import ENABLING_VARIABLE
from holdfast_lab.drill.hosts.cleanup import list_cgroups
from holdfast_lab.drill.hosts.cpu_groups import build_entry_script, list_version_1_groups
from holdfast_lab.drill.hosts.disk import SHARED_DIR
from holdfast_lab.drill.hosts.namespaces import NamespaceHost
from holdfast_lab.sandbox.processes import ProcessHandle
from holdfast_lab.timeouts import DrillTimeouts

SUBSTITUTE_COMMAND = (sys.executable, "-IS", str(Path(__file__).with_name("service_manager.py")))
_POWER_OFF_SIGNAL = signal.SIGRTMIN + 4
"""Request for an orderly shutdown (systemd(1))."""
_TIMEOUT_S = DrillTimeouts().host_command_timeout_s
_POLL_INTERVAL_S = 0.05

_PREPARE_ROOT = """
mount --rbind /dev dev
mount --rbind /sys sys
mount -t tmpfs tmpfs dev/shm
mount -t tmpfs -o mode=755 tmpfs run
mount -t proc proc proc
cat proc/sys/kernel/random/uuid > run/boot_id
mount --bind run/boot_id proc/sys/kernel/random/boot_id
"""


class ServiceManager(StrEnum):
    """The first process of a host."""

    SYSTEMD = "systemd"
    SUBSTITUTE = "substitute"
    """The module `service_manager`, which runs the same unit files."""
    NONE = "none"
    """For an operator's machine. It runs no service, and sees the processes of other hosts, so it can enter them."""


@dataclass(frozen=True, slots=True)
class BootOptions:
    """Settings that the hosts of a test bed share."""

    manager: ServiceManager
    root: Path
    """The test bed's directory."""
    shared: Path
    programs: Sequence[Path]
    environment: Mapping[str, str]
    mounts_usr: bool = True
    """True if the host uses /usr of this machine."""
    cpu_group: Path | None = None
    """The parent of the hosts' CPU control groups, if they have any."""
    link_delay_ms: float = 0


class Host(NamespaceHost):
    """A host of a test bed. All methods block, and raise `HostEnvironmentError` if they fail."""

    def __init__(self, options: BootOptions, name: str, number: int, address: str, *, region: int) -> None:
        super().__init__(name, number, address, region=region, delay_ms=options.link_delay_ms)
        self.disk = options.root / "disks" / name
        self._options = options
        self._console = options.root / f"{name}.console"
        self._launcher: subprocess.Popen[bytes] | None = None
        self._init: ProcessHandle | None = None
        self._found: dict[int | None, ProcessHandle] = {}
        """The result of the last scan of /proc, which is too slow to repeat while clients are measured."""

    def path(self, path: str | Path) -> Path:
        """Return where this process finds a file of the host's disk, also while the host has no power."""
        return self.disk / Path(path).relative_to("/")

    @property
    def init_process(self) -> ProcessHandle | None:
        """The host's first process, if it is running. While it is suspended, no service is restarted."""
        return self._init if self._init is not None and self._init.is_alive() else None

    def power_on(self) -> None:
        """Boot the host unless it is running, and wait until it accepts commands. Its services start later."""
        if self.init_process is not None:
            return
        super().power_on()
        command = self.wrap_command("unshare", "--mount", "sh", "-ec", self._build_boot_script())
        with self._console.open("ab") as console:
            self._launcher = subprocess.Popen(
                command,
                stdin=subprocess.DEVNULL,
                stdout=console,
                stderr=console,
                cwd=self.disk,
                env=self._options.environment,
                umask=0o022,
                start_new_session=True,
            )
        launcher = self._launcher
        deadline = time.monotonic() + _TIMEOUT_S
        while not self._has_booted():
            if launcher.poll() is not None or time.monotonic() > deadline:
                raise HostEnvironmentError(f"could not boot host {self.name}: {self._console.read_text()[-1000:]}")
            time.sleep(_POLL_INTERVAL_S)

    def _build_boot_script(self) -> str:
        if self._options.manager is ServiceManager.SYSTEMD:
            return self._build_systemd_script()
        options = self._options
        commands = [["mount", "--rbind", "-o", "ro", "/usr", "usr"]] if options.mounts_usr else []
        commands.append(["mount", "--bind", str(options.shared), f".{SHARED_DIR}"])
        for path in options.programs:
            commands.append(["mkdir", "-p", f".{path}"] if path.is_dir() else ["touch", f".{path}"])
            commands.append(["mount", "--rbind", "-o", "ro", str(path), f".{path}"])
        commands.append(["hostname", self.name])
        unshare = ["exec", "unshare", "--uts", "--ipc", "--fork", "--kill-child"]
        if options.manager is ServiceManager.NONE:
            commands.append(["exec", "chroot", ".", "sleep", "infinity"])
        else:
            commands.append(["exec", "chroot", ".", *SUBSTITUTE_COMMAND, "boot"])
            unshare.append("--pid")
        return shlex.join([*unshare, "sh", "-ec", _PREPARE_ROOT + "\n".join(map(shlex.join, commands))])

    def _build_systemd_script(self) -> str:
        options = self._options
        lines = []
        for cgroup in list_cgroups(options.root):
            # systemd manages the control group in which it starts, so each boot needs a new one.
            lines.append(build_entry_script(f"{cgroup}/$$"))
        nspawn = [
            *("exec", "systemd-nspawn", "--quiet", f"--directory={self.disk}", f"--hostname={self.name}"),
            *("--register=no", "--keep-unit", "--link-journal=no", "--resolv-conf=off", "--timezone=off"),
            *("--console=pipe", f"--network-namespace-path={self._netns}", f"--bind={options.shared}:{SHARED_DIR}"),
            "--capability=CAP_NET_ADMIN",  # for a virtual address in the host's own network namespace
            *(f"--bind-ro={path}" for path in options.programs),
        ]
        if options.cpu_group is not None and (groups := list_version_1_groups(options.root)):
            lines += [build_entry_script(f"{group}/$$") for group in groups]
            # systemd-nspawn mounts the controllers of version 1 read-only. The mount shows only the host's own group.
            remounts = [f"mount -o remount,bind,rw {group.parent}" for group in groups]
            nspawn += ["sh", "-ec", "\n".join([*remounts, "exec /usr/lib/systemd/systemd"])]
        else:
            nspawn.append("--boot")
        if options.mounts_usr:
            lines.append("mount --bind -o ro /usr usr")
        lines.append("mount -t tmpfs tmpfs /run")  # systemd-nspawn leaves files there when it is killed
        return "\n".join([*lines, shlex.join(nspawn)])

    def _has_booted(self) -> bool:
        if self.init_process is None:
            self._init = self._find_init()
        if self._init is None:
            return False
        if self._options.manager is ServiceManager.NONE:
            return True
        return self.attempt("systemctl is-active basic.target").returncode == 0

    def _find_init(self) -> ProcessHandle | None:
        for process in self.list_processes():
            is_first = self._options.manager is ServiceManager.NONE or _read_pid_on_host(process) == 1
            with contextlib.suppress(OSError):
                if is_first and self.disk.samefile(f"/proc/{process.pid}/root"):
                    return process
        return None

    def kill(self) -> int:
        killed = super().kill()
        if self._launcher is not None:
            self._launcher.kill()
            self._launcher.wait()
            self._launcher = None
        return killed

    def shut_down(self, timeout_s: float = _TIMEOUT_S) -> None:
        """Stop the services in order, as ``poweroff`` does, and remove the power."""
        init = self._require_init()
        os.kill(init.pid, _POWER_OFF_SIGNAL)
        if not init.wait(timeout_s):
            raise HostEnvironmentError(
                f"host {self.name} did not stop within {timeout_s:g} s: {len(self.list_processes())} processes are left"
            )
        self.power_off()

    def reboot(self) -> None:
        self.shut_down()
        self.power_on()

    def _require_init(self) -> ProcessHandle:
        if (init := self.init_process) is None:
            raise HostEnvironmentError(f"host {self.name} is not running")
        return init

    def build_shell_command(self) -> list[str]:
        """Return the command line that runs its further argument as a script on this boot of the host."""
        namespaces = ("--mount", "--uts", "--ipc", "--net", "--pid", "--root", "--wd")
        command = ["nsenter", f"--target={self._require_init().pid}", *namespaces, "env", "--chdir=/root"]
        if self._options.cpu_group is not None and self._launcher is not None:
            # Like a login in user.slice, the script competes with the services for the host's share of the CPUs.
            script = build_entry_script(self._options.cpu_group / str(self._launcher.pid) / "login")
            command = ["sh", "-ec", f'{script}\nexec "$@"', "sh", *command]
        return [*command, "bash", "-ec"]

    def attempt(self, script: str) -> subprocess.CompletedProcess[str]:
        """Run a shell script as root in /root, until its first command fails."""
        try:
            return subprocess.run(
                [*self.build_shell_command(), script],
                stdin=subprocess.DEVNULL,
                capture_output=True,
                text=True,
                env={**self._options.environment, "HOME": "/root"},
                umask=0o022,
                start_new_session=True,
                timeout=_TIMEOUT_S,
                check=False,
            )
        except subprocess.TimeoutExpired as error:
            raise HostEnvironmentError(f"`{script}` did not end within {_TIMEOUT_S:g} s on {self.name}") from error

    def run(self, script: str) -> str:
        """Run a script that must succeed, and return its standard output."""
        done = self.attempt(script)
        if done.returncode != 0:
            raise HostEnvironmentError(f"`{script}` failed on {self.name}: {done.stdout}{done.stderr}")
        return done.stdout

    def find_process(self, pid_on_host: int) -> ProcessHandle | None:
        """Return the process that the host knows by this PID, for example in ``pg_stat_activity``."""
        process = self._found.get(pid_on_host)
        if process is None or not process.is_alive():
            self._found = {_read_pid_on_host(process): process for process in self.list_processes()}
        return self._found.get(pid_on_host)

    def find_main_process(self, unit: str) -> ProcessHandle | None:
        """Return the process from which all others of a unit descend, if it is running."""
        return None if self.init_process is None else self.find_process(self._read_main_pid(unit))

    def _read_main_pid(self, unit: str) -> int:
        return int(self.run(f"systemctl show --property=MainPID --value {unit}"))

    def find_service(self, unit: str) -> ProcessHandle | None:
        """Return the main process of a unit, if it is running; for the proxy, the child that does its work."""
        if self.init_process is None:
            return None
        pid = self._read_main_pid(unit)
        if unit == "holdfast-proxy" and pid:
            has_child = f"grep -qs {ENABLING_VARIABLE} /proc/{pid}/environ"
            children = self.run(f"{has_child} && cat /proc/{pid}/task/{pid}/children 2>/dev/null || true").split()
            pid = int(children[0]) if children else pid
        return self.find_process(pid)

    def read_log(self) -> str:
        """Return the output of Holdfast's services in all boots, also while the host has no power."""
        if self._options.manager is not ServiceManager.SYSTEMD:
            return self._console.read_text(errors="replace") if self._console.exists() else ""
        directory = self.path("/var/log/journal")
        command = ["journalctl", f"--directory={directory}", "--unit=holdfast-*", "--output=short-precise", "--all"]
        return subprocess.run(command, capture_output=True, text=True, errors="replace", check=False).stdout


def _read_pid_on_host(process: ProcessHandle) -> int | None:
    """Return the PID in the namespace below ours, if the process is in one (NSpid in proc_pid_status(5))."""
    try:
        status = Path(f"/proc/{process.pid}/status").read_text()
    except OSError:
        return None
    pids = status.partition("NSpid:")[2].partition("\n")[0].split()
    return int(pids[1]) if len(pids) > 1 else None
