"""The state of units, and notifications to the service manager (sd_notify(3)), which need ``NOTIFY_SOCKET``."""

import glob
import os
import socket
from array import array
from collections.abc import Callable, Sequence
from pathlib import Path

import structlog

from holdfast.core.config.timeouts import HUNG_PROCESS_S
from holdfast.system import schedule

log = structlog.get_logger(__name__)

HUNG_PROCESS_CHECK_INTERVAL_S = 2.0


PROTOCOL_VARIABLES = frozenset(
    {"NOTIFY_SOCKET", "WATCHDOG_PID", "WATCHDOG_USEC", "LISTEN_PID", "LISTEN_FDS", "LISTEN_FDNAMES"}
)
"""Variables for the main process only (systemd.exec(5)). With them, PostgreSQL would report its own state."""

_UNIT_DIRECTORIES = Path("/etc/systemd/system"), Path("/usr/lib/systemd/system")
_STORE_NAME = "listening"
_FIRST_PASSED_DESCRIPTOR = 3
"""SD_LISTEN_FDS_START (sd_listen_fds(3))."""
_MAX_DESCRIPTORS = 253
"""SCM_MAX_FD, the limit for one message (unix(7))."""

_last_status = ""
_report_to_main: Callable[[str], object] | None = None


def runs_in_unit(unit: str) -> bool:
    """Return whether this process belongs to the system service ``unit``, given without its suffix."""
    try:
        lines = Path("/proc/self/cgroup").read_text().splitlines()
    except OSError:
        return False
    return any(f"/system.slice/{unit}.service/" in f"{line}/" for line in lines)  # the agent is in a subgroup


def is_enabled(unit: str) -> bool:
    """Return whether the service ``unit`` is linked as a dependency of another unit, and is not masked."""
    name = f"{unit}.service"
    if os.path.realpath(_UNIT_DIRECTORIES[0] / name) == os.devnull:
        return False
    patterns = (f"{directory}/*.{kind}/{name}" for directory in _UNIT_DIRECTORIES for kind in ("wants", "requires"))
    return any(map(glob.glob, patterns))


def notify_ready() -> None:
    """Report that the process listens. It may still be waiting for etcd, which must not block the host's boot."""
    _send("READY=1")


def notify_stopping() -> None:
    _send("STOPPING=1")


def set_status(text: str) -> None:
    """Set the line that ``systemctl status`` shows. An unchanged text is not sent again."""
    global _last_status
    if _report_to_main is not None:
        _report_to_main(text)
    elif text != _last_status and _send("STATUS=" + " ".join(text.split())):
        _last_status = text


def delegate_status(report: Callable[[str], object]) -> None:
    """Make `set_status` call ``report``, in a child process. The manager listens only to the main process."""
    global _report_to_main
    _report_to_main = report


def set_watchdog(timeout_s: int) -> None:
    """Have the manager restart the service unless this is called again within ``timeout_s``. 0 disables that.

    With ``WatchdogSec`` in the unit instead, an earlier version would be killed after a rollback.
    """
    _send(f"WATCHDOG_USEC={timeout_s * 1_000_000}\nWATCHDOG=1")


async def feed_watchdog(is_paused: Callable[[], bool], set_timeout: Callable[[int], object] = set_watchdog) -> None:
    """Keep the watchdog from expiring while the event loop runs. It is disabled while paused, and on cancellation."""
    try:
        async for _ in schedule.every(HUNG_PROCESS_CHECK_INTERVAL_S, immediately=True):
            set_timeout(0 if is_paused() else HUNG_PROCESS_S)
    finally:
        set_timeout(0)


def store_sockets(sockets: Sequence[socket.socket]) -> None:
    """Have the manager keep listening sockets open for the next process, if the service is being restarted.

    The unit needs ``FileDescriptorStoreMax`` (systemd.service(5)).
    """
    descriptors = [sock.fileno() for sock in sockets]
    for start in range(0, len(descriptors), _MAX_DESCRIPTORS):
        _send(f"FDSTORE=1\nFDNAME={_STORE_NAME}", descriptors[start : start + _MAX_DESCRIPTORS])


def take_stored_sockets() -> list[socket.socket]:
    """Return the sockets that the previous process has stored, in non-blocking mode.

    The manager closes its copies, so that connections are refused, instead of queued, if this process fails.
    """
    if os.environ.get("LISTEN_PID") != str(os.getpid()):
        return []
    names = enumerate(os.environ.get("LISTEN_FDNAMES", "").split(":"), _FIRST_PASSED_DESCRIPTOR)
    sockets = [socket.socket(fileno=descriptor) for descriptor, name in names if name == _STORE_NAME]
    for sock in sockets:
        sock.set_inheritable(False)
        sock.setblocking(False)
    _send(f"FDSTOREREMOVE=1\nFDNAME={_STORE_NAME}")
    return sockets


def _send(message: str, descriptors: Sequence[int] = ()) -> bool:
    address = os.environ.get("NOTIFY_SOCKET")
    if not address:
        return False
    try:
        with socket.socket(socket.AF_UNIX, socket.SOCK_DGRAM) as sock:
            sock.connect("\0" + address[1:] if address[0] == "@" else address)
            rights = [(socket.SOL_SOCKET, socket.SCM_RIGHTS, array("i", descriptors))] if descriptors else []
            sock.sendmsg([message.encode()], rights, socket.MSG_DONTWAIT)
    except OSError as error:
        log.debug("systemd.notify_failed", error=str(error))
        return False
    return True
