"""The keepalived process, and what can be observed of it."""

from __future__ import annotations

import asyncio
import contextlib
import os
import re
import signal
from collections.abc import AsyncIterator
from ipaddress import IPv4Address

from holdfast.core.config.timeouts import VipTimeouts
from holdfast.deploy.vip import rules
from holdfast.system.cpu_wait import list_process_tree
from holdfast.system.procfs import read_counters
from holdfast.system.virtual_address import RUNTIME_DIR
from holdfast.system.waiting import Wait

_PRIORITY_FILE = RUNTIME_DIR / "priority"
_STATE_FIFO = RUNTIME_DIR / "transitions"
_MAIN_PID_FILE = RUNTIME_DIR / "main.pid"
_VRRP_PID_FILE = RUNTIME_DIR / "vrrp.pid"
_TRANSITION = re.compile(rb'INSTANCE "holdfast" (MASTER|BACKUP|FAULT|STOP) ')


class Keepalived:
    """A started keepalived: a main process, and a child that speaks VRRP."""

    def __init__(self, process: asyncio.subprocess.Process, fifo: int) -> None:
        self.process = process
        self._fifo = fifo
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

    def has_run(self) -> bool:
        """Return whether the VRRP process has handled an event, such as an advertisement, since the last call."""
        previous = self._sleeps
        (self._sleeps,) = read_counters(f"/proc/{self.list_pids()[-1]}/status", b"voluntary_ctxt_switches:")
        return self._sleeps != previous


def write_priority(priority: int) -> None:
    staged = _PRIORITY_FILE.with_suffix(".new")
    staged.write_text(f"{priority}\n")
    staged.replace(_PRIORITY_FILE)


@contextlib.asynccontextmanager
async def run_keepalived(vip: IPv4Address, interface: rules.Interface) -> AsyncIterator[Keepalived]:
    """Run keepalived, ineligible at first. It resigns on cancellation, and is otherwise killed. Raises `OSError`."""
    write_priority(rules.INELIGIBLE)
    config = RUNTIME_DIR / "keepalived.conf"
    config.write_text(rules.render_keepalived(vip, interface, str(_PRIORITY_FILE), str(_STATE_FIFO)))
    for path in (_STATE_FIFO, _MAIN_PID_FILE, _VRRP_PID_FILE):
        path.unlink(missing_ok=True)
    os.mkfifo(_STATE_FIFO, 0o600)
    with os.fdopen(os.open(_STATE_FIFO, os.O_RDONLY | os.O_NONBLOCK), "rb") as fifo:
        process = await asyncio.create_subprocess_exec(
            *("keepalived", "--vrrp", "--dont-fork", "--dont-respawn", "--log-console", "--no-syslog"),
            *(f"--use-file={config}", f"--pid={_MAIN_PID_FILE}", f"--vrrp_pid={_VRRP_PID_FILE}"),
            process_group=0,
        )
        keepalived = Keepalived(process, fifo.fileno())
        try:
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
