"""The parts of the replication protocol that the proxy reads (PostgreSQL manual, "Streaming Replication Protocol")."""

from __future__ import annotations

import re
import struct
from collections.abc import Mapping
from enum import Enum, auto
from typing import Final

from holdfast.core.pgwire import messages as m

COPY_BOTH: Final = ord("W")
KEEPALIVE: Final = ord("k")
"""First byte in the body of a CopyData message."""

_FALSE: Final = frozenset(("f", "fa", "fal", "fals", "false", "n", "no", "of", "off", "0"))
"""PostgreSQL accepts every unique prefix of a Boolean value."""
_KEEPALIVE_BODY: Final = struct.Struct("!BQq?")
_POSTGRES_EPOCH_S: Final = 946_684_800
_LOGICAL_START: Final = re.compile(
    rb'\s*START_REPLICATION\s+SLOT\s*(?:"[^"]*"\s*|\w+\s+)LOGICAL\s+([0-9A-F]{1,8})/([0-9A-F]{1,8})', re.IGNORECASE
)
_LOGICAL_SLOT: Final = re.compile(
    rb'\s*(?:CREATE_REPLICATION_SLOT|START_REPLICATION\s+SLOT)\s*(?:"(\w+)"\s*|(\w+)\s+)LOGICAL\b', re.IGNORECASE
)
_NAME_BYTES_MAX: Final = 63


class ReplicationMode(Enum):
    """The kind of walsender that a startup message requests."""

    PHYSICAL = auto()
    LOGICAL = auto()


def get_replication_mode(parameters: Mapping[str, str]) -> ReplicationMode | None:
    """Return the mode, or None for an ordinary connection. The server rejects an invalid value."""
    value = parameters.get("replication")
    if value is None or value.lower() in _FALSE:
        return None
    return ReplicationMode.LOGICAL if value == "database" else ReplicationMode.PHYSICAL


def read_logical_start_lsn(query: bytes) -> int | None:
    """Return the position at which a query starts logical replication, or None if it is another command."""
    match = _LOGICAL_START.match(query)
    return None if match is None else int(match[1], 16) << 32 | int(match[2], 16)


def read_logical_slot_name(query: bytes) -> str:
    """Return the logical slot that a query streams from or creates permanently; "" if it is another command."""
    match = _LOGICAL_SLOT.match(query)
    return "" if match is None else (match[1] or match[2].lower())[:_NAME_BYTES_MAX].decode()


def build_keepalive(lsn: int, unix_time_s: float) -> bytes:
    """Build a primary keepalive message that requests a reply."""
    return m.message(m.COPY_DATA, _KEEPALIVE_BODY.pack(KEEPALIVE, lsn, int((unix_time_s - _POSTGRES_EPOCH_S) * 1e6), 1))
