"""The kernel watchdog, which resets the host if the HA loop of a primary's agent stops.

Opening the device starts the timer, any write restarts it, and writing "V" before closing stops it (Linux,
watchdog/watchdog-api.rst).
"""

import asyncio
import contextlib
import fcntl
import os
import struct
from collections.abc import Callable
from pathlib import Path

import structlog

from holdfast.core.config.settings import FencingSettings
from holdfast.core.model.deadline import MAX_TIMEOUT_PERIODS
from holdfast.core.model.errors import ConfigurationError
from holdfast.system import schedule
from holdfast.system.clock import monotonic_ms
from holdfast.system.cpu_wait import CpuWaitMeter, cpu_wait_listener
from holdfast.system.disk import BOOT_ID

log = structlog.get_logger(__name__)

_SET_TIMEOUT = 0xC0045706
"""WDIOC_SETTIMEOUT: _IOWR('W', 6, int)."""
_KEEP_ALIVE = b"\0"
_MAGIC_CLOSE = b"V"
_KEEP_ALIVES_PER_TIMEOUT = 5
_INHERITED_MARKER = b"inherited; the HA loop has not run since\n"


class WatchdogDevice:
    """A watchdog device file."""

    def __init__(self, path: Path, timeout_s: int) -> None:
        self._path = path
        self._timeout_s = timeout_s
        self._descriptor: int | None = None

    @property
    def armed(self) -> bool:
        return self._descriptor is not None

    def check(self) -> None:
        """Raise ConfigurationError if the device is not writable."""
        if not os.access(self._path, os.W_OK):
            raise ConfigurationError(
                f"fencing.watchdog_device: {self._path} does not exist or is not writable: load a watchdog driver "
                "such as softdog, grant this user write access, or remove the setting"
            )

    def keep_alive(self) -> None:
        """Start or restart the timer. Raises OSError."""
        if self._descriptor is None:
            self._descriptor = os.open(self._path, os.O_WRONLY | os.O_CLOEXEC | os.O_NONBLOCK)
            try:
                fcntl.ioctl(self._descriptor, _SET_TIMEOUT, struct.pack("i", self._timeout_s))
            except OSError as error:
                log.warning("watchdog.set_timeout_failed", device=str(self._path), reason=error.strerror)
            log.info("watchdog.armed", device=str(self._path), timeout_s=self._timeout_s)
        os.write(self._descriptor, _KEEP_ALIVE)

    def disarm(self) -> None:
        """Stop the timer. Idempotent; raises OSError."""
        descriptor = self._descriptor
        self._descriptor = None
        if descriptor is None:
            return
        try:
            os.write(descriptor, _MAGIC_CLOSE)
        finally:
            os.close(descriptor)
        log.info("watchdog.disarmed", device=str(self._path))


class Watchdog:
    """The task that arms the device while a primary runs here, and keeps it alive while the HA loop runs.

    The timer keeps running after an agent is killed, and the device cannot be queried without starting it. A file in
    ``state_dir`` therefore records the boot in which it was armed.
    """

    def __init__(self, settings: FencingSettings, state_dir: Path, runs_primary: Callable[[], bool]) -> None:
        device = settings.watchdog_device
        self._device = WatchdogDevice(device, settings.watchdog_timeout_s) if device is not None else None
        self._timeout_ms = settings.watchdog_timeout_s * 1000
        self._runs_primary = runs_primary
        self._last_iteration_ms: int | None = None
        self._cpu_wait_ms = 0.0
        """The part of the time since the last iteration that the HA loop has spent waiting for a CPU."""
        self._state_path = state_dir / "watchdog-armed"
        self._saved_state = self._boot_id = b""
        self._is_inherited = self._in_startup_grace = False
        self._save_task: asyncio.Task[None] | None = None

    def check(self) -> None:
        """Raise ConfigurationError if a device is configured but unusable."""
        if self._device is not None:
            self._device.check()

    def adopt(self) -> bool:
        """Take over a timer that a previous agent process left running; return False if there is none.

        Only the first successor keeps it alive while waiting for the DCS. Otherwise an agent in a crash loop would
        prevent the reset.
        """
        if self._device is None:
            return False
        with contextlib.suppress(OSError):
            self._boot_id = BOOT_ID.read_bytes()
            self._saved_state = self._state_path.read_bytes()
            self._is_inherited = self._saved_state.startswith(self._boot_id)
            self._in_startup_grace = self._saved_state == self._boot_id
        return self._is_inherited

    def on_dcs_connected(self) -> None:
        """End the startup grace period."""
        self._in_startup_grace = False

    def on_iteration_done(self) -> None:
        """Note that the HA loop runs. Without such calls, the timer is no longer restarted."""
        self._last_iteration_ms = monotonic_ms()
        self._cpu_wait_ms = 0.0

    def follow_cpu_waits(self) -> None:
        """Do not count the time by which the calling task's timeouts are extended on a saturated host."""
        cpu_wait_listener.set(self._add_cpu_wait)

    def _add_cpu_wait(self, wait_s: float) -> None:
        if self._last_iteration_ms is not None:
            # Concurrent timeouts report the same wait.
            self._cpu_wait_ms = min(self._cpu_wait_ms + 1000 * wait_s, monotonic_ms() - self._last_iteration_ms)

    def _is_loop_running(self) -> bool:
        if self._last_iteration_ms is None:
            return False
        elapsed_ms = monotonic_ms() - self._last_iteration_ms
        if elapsed_ms >= MAX_TIMEOUT_PERIODS * self._timeout_ms:
            return False
        return elapsed_ms - self._cpu_wait_ms < self._timeout_ms // 2

    async def run(self) -> None:
        """Update the device until cancelled. The timer then keeps running until `close`."""
        meter = CpuWaitMeter()
        interval_s = self._timeout_ms / _KEEP_ALIVES_PER_TIMEOUT / 1000
        while self._device is not None:
            self._add_cpu_wait(meter.measure_wait_s(interval_s))
            self._update_device(self._device)
            is_armed = self._device.armed or self._is_inherited
            state = self._boot_id + (_INHERITED_MARKER if self._last_iteration_ms is None else b"") if is_armed else b""
            if state != self._saved_state and (self._save_task is None or self._save_task.done()):
                self._save_task = asyncio.create_task(asyncio.to_thread(self._save_state, state))  # the disk may hang
            await schedule.delay(interval_s)

    def close(self) -> None:
        """Stop the timer. Call this only after the server has stopped."""
        if self._device is not None:
            self._disarm(self._device)
            self._save_state(b"")

    def _save_state(self, state: bytes) -> None:
        try:
            self._state_path.write_bytes(state)
            self._saved_state = state
        except OSError as error:
            log.warning("watchdog.save_failed", reason=error.strerror)

    def _disarm(self, device: WatchdogDevice) -> None:
        if self._is_inherited:
            device.keep_alive()  # the device must be open to be stopped
            self._is_inherited = False
        device.disarm()

    def _update_device(self, device: WatchdogDevice) -> None:
        try:
            if not self._runs_primary():
                self._disarm(device)
            elif self._is_loop_running() or self._in_startup_grace:
                device.keep_alive()
            else:
                log.error("watchdog.keepalive_withheld", reason="the HA loop is stalled")
        except OSError as error:
            log.error("watchdog.failed", reason=error.strerror)
