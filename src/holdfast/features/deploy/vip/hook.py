"""The operator's script that makes a provider's network deliver the virtual address to the holder.

The holder keeps comparing the provider's state with its own, because a former holder's request can take effect at any
later time. docs/admin/one-address.md describes the script's interface.
"""

import asyncio
import contextlib
import math
import os
import signal
import stat
import subprocess
import tempfile
import time
from collections.abc import Awaitable, Callable
from ipaddress import IPv4Address
from pathlib import Path
from typing import Final

import structlog

from holdfast.core.model.errors import HostEnvironmentError
from holdfast.features.deploy.timeouts import VipTimeouts
from holdfast.system import schedule
from holdfast.system.cpu_wait import list_process_tree
from holdfast.system.tasks import cancel_and_wait
from holdfast.system.waiting import Wait

log = structlog.get_logger(__name__)

_PATH: Final = "/usr/local/sbin:/usr/local/bin:/usr/sbin:/usr/bin:/sbin:/bin"
_MAX_OUTPUT_BYTES: Final = 100


def resolve_protected(path: Path) -> Path:
    """Return the real path of a file that only root can replace. Raises `HostEnvironmentError` and `OSError`."""
    real = path.resolve(strict=True)
    for part in (real, *real.parents, *path.parents):
        status = part.stat()
        if status.st_uid != 0 or status.st_mode & (stat.S_IWGRP | stat.S_IWOTH):
            raise HostEnvironmentError(f"the hook is not run, because users other than root can change {part}")
    return real


async def run_hook(path: Path, action: str, *arguments: str, timeout_s: float) -> bytes:
    """Return the start of the script's output, and leave none of its processes. Raises `HostEnvironmentError`.

    The error has none of the output, which could contain a secret and would appear on the proxy's public status page.
    """
    try:
        with tempfile.TemporaryDirectory() as home, tempfile.TemporaryFile() as output:
            process = await asyncio.create_subprocess_exec(
                resolve_protected(path),
                action,
                *arguments,
                stdin=subprocess.DEVNULL,
                stdout=output,
                cwd="/",
                env={"PATH": _PATH, "HOME": home},
                process_group=0,
            )
            try:
                async with Wait(timeout_s, lambda: list_process_tree(process.pid)):
                    await process.wait()
            finally:
                with contextlib.suppress(ProcessLookupError):
                    os.killpg(process.pid, signal.SIGKILL)
                await process.wait()
            if process.returncode != 0:
                raise HostEnvironmentError(f"`{path} {action}` exited with status {process.returncode}")
            return os.pread(output.fileno(), _MAX_OUTPUT_BYTES, 0).strip()
    except TimeoutError as error:
        raise HostEnvironmentError(f"`{path} {action}` did not finish within {timeout_s:g} s") from error
    except OSError as error:
        raise HostEnvironmentError(f"could not run {path} ({error.strerror})") from error


class ProviderRoute:
    """The task that runs the hook, one call at a time.

    ``may_move`` gets the seconds since this host took over. ``is_served_elsewhere`` returns True if another host is
    known to serve clients at the address.
    """

    def __init__(
        self,
        path: Path,
        vip: IPv4Address,
        may_move: Callable[[float], Awaitable[bool]],
        is_served_elsewhere: Callable[[], Awaitable[bool]],
        timeouts: VipTimeouts,
    ) -> None:
        self.is_delivered = False
        """True if this host is the holder, and the provider's last answer named it."""
        self.has_failed = False
        """True if this holder's attempts to move the address keep failing."""
        self.problem: str | None = None
        self._path = path
        self._vip = vip
        self._may_move = may_move
        self._is_served_elsewhere = is_served_elsewhere
        self._timeouts = timeouts
        self._task: asyncio.Task[None] | None = None
        self._role: tuple[object, ...] = ()

    async def follow(self, own: IPv4Address, *, is_holder: bool) -> None:
        """Act as the holder or as a backup from now on. A change kills the running hook."""
        if self._task is not None and self._task.done():
            self._task.result()
        if self._role != (own, is_holder):
            await self.stop()
            self._role = (own, is_holder)
            self._task = asyncio.create_task(self._hold(own) if is_holder else self._rehearse(own))

    async def stop(self) -> None:
        if self._task is not None:
            await cancel_and_wait(self._task)
        self._task = None
        self._role = ()
        self.is_delivered = False
        self.has_failed = False

    async def _run(self, action: str, own: IPv4Address) -> bytes | None:
        try:
            return await run_hook(self._path, action, str(self._vip), str(own), timeout_s=self._timeouts.hook_s)
        except HostEnvironmentError as error:
            self.problem = str(error)
            log.warning("vip.hook_failed", error=self.problem)
            return None

    async def _ask(self, own: IPv4Address) -> bool | None:
        """Return whether the provider delivers the address to this host, or None if that is unknown."""
        answer = await self._run("show", own)
        if answer in (b"here", b"elsewhere"):
            self.problem = None
            return answer == b"here"
        if answer is not None:
            self.problem = f'`{self._path} show` printed neither "here" nor "elsewhere"'
        return None

    async def _rehearse(self, own: IPv4Address) -> None:
        while True:
            await self._ask(own)
            await schedule.delay(self._timeouts.hook_check_s if self.problem else self._timeouts.hook_rehearsal_s)

    async def _hold(self, own: IPv4Address) -> None:
        timeouts = self._timeouts
        since_s = time.monotonic()
        pause_s = 0.0
        while True:
            await self._acquire(own, since_s)
            log.info("vip.delivered")
            self.is_delivered = True
            delivered_s = time.monotonic()
            async for _ in schedule.every(timeouts.hook_check_s):
                # An outage of the provider's API does not change its routes.
                if await self._ask(own) is False:
                    break
            self.is_delivered = False
            if time.monotonic() - delivered_s > timeouts.hook_penalty_s:
                pause_s = 0.0
            # Two holders that cannot hear each other would otherwise reset all connections every few seconds.
            log.warning("vip.diverted", pause_s=pause_s)
            await schedule.delay(pause_s)
            while await self._is_served_elsewhere():
                self.problem = "another holder serves the address: admit IP protocol 112 between the hosts"
                await schedule.delay(timeouts.hook_check_s)
            pause_s = min(2 * pause_s + timeouts.hook_check_s, timeouts.hook_rehearsal_s)

    async def _acquire(self, own: IPv4Address, since_s: float) -> None:
        """Return when the provider delivers the address to this host."""
        timeouts = self._timeouts
        trying_since_s = math.inf
        while True:
            started_s = time.monotonic()
            is_allowed = await self._may_move(started_s - since_s)
            trying_since_s = min(trying_since_s, started_s) if is_allowed else math.inf
            failure = None
            if is_allowed and await self._run("move", own) is None:
                failure = self.problem
            is_here = await self._ask(own)
            if is_here:
                self.has_failed = False
                return
            elapsed_s = time.monotonic() - trying_since_s
            if failure is None and is_here is False and elapsed_s >= timeouts.hook_s:
                failure = f"`{self._path} move` succeeds, but has no effect"
            self.problem = failure or self.problem
            self.has_failed = failure is not None and elapsed_s >= timeouts.hook_failure_s
            await schedule.back_off(timeouts.hook_check_s if is_allowed else timeouts.poll_interval_s)
