"""Notifications to the service manager (sd_notify(3)). Without ``NOTIFY_SOCKET``, they do nothing."""

from __future__ import annotations

import os
import socket

import structlog

log = structlog.get_logger(__name__)

PROTOCOL_VARIABLES = frozenset(
    {"NOTIFY_SOCKET", "WATCHDOG_PID", "WATCHDOG_USEC", "LISTEN_PID", "LISTEN_FDS", "LISTEN_FDNAMES"}
)
"""Variables for the main process only (systemd.exec(5)). With them, PostgreSQL would report its own state."""

_last_status = ""


def notify_ready() -> None:
    """Report that the process listens. It may still be waiting for etcd, which must not block the host's boot."""
    _send("READY=1")


def notify_stopping() -> None:
    _send("STOPPING=1")


def set_status(text: str) -> None:
    """Set the line that ``systemctl status`` shows. An unchanged text is not sent again."""
    global _last_status
    if text != _last_status and _send("STATUS=" + " ".join(text.split())):
        _last_status = text


def _send(message: str) -> bool:
    address = os.environ.get("NOTIFY_SOCKET")
    if not address:
        return False
    try:
        with socket.socket(socket.AF_UNIX, socket.SOCK_DGRAM) as sock:
            sock.sendto(message.encode(), socket.MSG_DONTWAIT, "\0" + address[1:] if address[0] == "@" else address)
    except OSError as error:
        log.debug("systemd.notify_failed", error=str(error))
        return False
    return True
