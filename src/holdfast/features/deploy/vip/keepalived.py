"""The keepalived process, and what can be observed of it."""

import asyncio
import contextlib
import os
import re
import resource
import signal
from collections.abc import AsyncIterator, Iterable
from ipaddress import IPv4Address
from pathlib import Path

from holdfast.features.deploy.timeouts import VipTimeouts
from holdfast.features.deploy.vip import rules
from holdfast.system.cpu_wait import list_process_tree
from holdfast.system.procfs import read_counters
from holdfast.system.virtual_address import RUNTIME_DIR
from holdfast.system.waiting import Wait

_CONFIG_FILE = RUNTIME_DIR / "keepalived.conf"
_PRIORITY_FILE = RUNTIME_DIR / "priority"
_STATE_FIFO = RUNTIME_DIR / "transitions"
_PID_FILES = {"pid": "main.pid", "vrrp_pid": "vrrp.pid", "checkers_pid": "checkers.pid", "bfd_pid": "bfd.pid"}
_MAX_BUSY_US = 10_000_000
"""CPU time without sleeping at which the kernel ends keepalived. It can include time that a hypervisor withholds."""
_TRANSITION = re.compile(rb'INSTANCE "holdfast" (MASTER|BACKUP|FAULT|STOP) ')


class Keepalived:
    """A started keepalived: a main process, and a child that speaks VRRP."""

    def __init__(self, process: asyncio.subprocess.Process, fifo: int, config: str) -> None:
        self.process = process
        self._fifo = fifo
        self._config = config
        self._state = "INIT"
        self._sleeps = 0

    def list_pids(self) -> list[int]:
        return list_process_tree(self.process.pid)

    def read_state(self) -> str:
        """Return the VRRP state that it has announced last."""
        with contextlib.suppress(BlockingIOError):
            for state in _TRANSITION.findall(os.read(self._fifo, 65536)):
                self._state = state.decode()
        return self._state

    def configure(self, config: str) -> None:
        """Reload a changed configuration, which does not move the address. Raises `OSError`."""
        # Until keepalived has started, the signal could end it.
        if config != self._config and self.read_state() != "INIT":
            _replace_file(_CONFIG_FILE, config)
            self.process.send_signal(signal.SIGHUP)
            self._config = config

    def has_run(self) -> bool:
        """Return whether the VRRP process has handled an event, such as an advertisement, since the last call."""
        previous = self._sleeps
        (self._sleeps,) = read_counters(f"/proc/{self.list_pids()[-1]}/status", b"voluntary_ctxt_switches:")
        return self._sleeps != previous


def render_config(vip: IPv4Address, interface: rules.Interface, peers: Iterable[IPv4Address]) -> str:
    return rules.render_keepalived(vip, interface, peers, str(_PRIORITY_FILE), str(_STATE_FIFO))


def write_priority(priority: int) -> None:
    _replace_file(_PRIORITY_FILE, f"{priority}\n")


def _replace_file(path: Path, text: str) -> None:
    staged = path.with_suffix(".new")
    staged.write_text(text)
    staged.replace(path)


def _use_real_time(pid: int) -> None:
    # With keepalived's own vrrp_rt_priority, a reload sets RLIMIT_RTTIME to zero (2.2.7, 2.3.3). An unprivileged
    # process cannot raise it again, and is killed soon afterwards.
    with contextlib.suppress(OSError):  # a control group can forbid it, which leaves vrrp_priority
        resource.prlimit(pid, resource.RLIMIT_RTTIME, (_MAX_BUSY_US, _MAX_BUSY_US))
        os.sched_setscheduler(pid, os.SCHED_RR, os.sched_param(1))


async def _choose_pid_files() -> dict[str, Path]:
    """Return a file for each option that this build of keepalived has.

    Release 2.3 exits with "daemon is already running" unless it can create those of its unused processes too.
    """
    process = await asyncio.create_subprocess_exec(
        "keepalived", "--help", stdout=asyncio.subprocess.PIPE, stderr=asyncio.subprocess.STDOUT
    )
    usage, _ = await process.communicate()
    return {option: RUNTIME_DIR / name for option, name in _PID_FILES.items() if f"--{option}=".encode() in usage}


@contextlib.asynccontextmanager
async def run_keepalived(config: str) -> AsyncIterator[Keepalived]:
    """Run keepalived, ineligible at first. It resigns on cancellation, and is otherwise killed. Raises `OSError`."""
    write_priority(rules.INELIGIBLE)
    _replace_file(_CONFIG_FILE, config)
    pid_files = await _choose_pid_files()
    for path in (_STATE_FIFO, *pid_files.values()):
        path.unlink(missing_ok=True)
    os.mkfifo(_STATE_FIFO, 0o600)
    with os.fdopen(os.open(_STATE_FIFO, os.O_RDONLY | os.O_NONBLOCK), "rb") as fifo:
        process = await asyncio.create_subprocess_exec(
            *("keepalived", "--vrrp", "--dont-fork", "--dont-respawn", "--log-console", "--no-syslog"),
            f"--use-file={_CONFIG_FILE}",
            *(f"--{option}={path}" for option, path in pid_files.items()),
            process_group=0,
        )
        keepalived = Keepalived(process, fifo.fileno(), config)
        try:
            _use_real_time(process.pid)
            for pid in keepalived.list_pids():  # a later child inherits it
                _use_real_time(pid)
            yield keepalived
        except asyncio.CancelledError:
            with contextlib.suppress(ProcessLookupError, TimeoutError):
                process.terminate()
                async with Wait(VipTimeouts().fault_s, keepalived.list_pids):
                    await process.wait()
            raise
        finally:
            with contextlib.suppress(ProcessLookupError):
                os.killpg(process.pid, signal.SIGKILL)
            await process.wait()
