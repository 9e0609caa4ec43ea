"""Column names, order and types of the SHOW commands in PgBouncer 1.18, and the encoding of their rows."""

from __future__ import annotations

import struct
from collections.abc import Iterable, Sequence
from typing import Final, NamedTuple

from holdfast.core.pgwire import messages as m

ConsoleRow = Sequence[object]

_TYPES: Final = {"": (25, -1), "i": (23, 4), "l": (20, 8), "n": (1700, -1), "b": (17, -1)}
"""Type OID and length (``pg_type``) of text, int4, int8, numeric and bytea."""

_SOCKET = (
    "type user database state addr port:i local_addr local_port:i connect_time request_time wait:i wait_us:i "
    "close_needed:i ptr link remote_pid:i tls application_name"
)
_BUFFERS = " recv_pos:i pkt_pos:i pkt_remain:i send_pos:i send_remain:i pkt_avail:i send_avail:i"
_TOTALS = "xact_count:n query_count:n bytes_received:n bytes_sent:n xact_time:n query_time:n wait_time:n"

_COLUMNS: Final = {
    "version": "version",
    "pools": "database user cl_active:i cl_waiting:i cl_active_cancel_req:i cl_waiting_cancel_req:i sv_active:i "
    "sv_active_cancel:i sv_being_canceled:i sv_idle:i sv_used:i sv_tested:i sv_login:i maxwait:i maxwait_us:i "
    "pool_mode",
    "clients": _SOCKET,
    "servers": _SOCKET,
    "sockets": _SOCKET + _BUFFERS,
    "active_sockets": _SOCKET + _BUFFERS,
    "stats": "database total_xact_count:n total_query_count:n total_received:n total_sent:n total_xact_time:n "
    "total_query_time:n total_wait_time:n avg_xact_count:n avg_query_count:n avg_recv:n avg_sent:n avg_xact_time:n "
    "avg_query_time:n avg_wait_time:n",
    "stats_totals": "database " + _TOTALS,
    "stats_averages": "database " + _TOTALS,
    "totals": "name value:n",
    "lists": "list items:i",
    "databases": "name host port:i database force_user pool_size:i min_pool_size:i reserve_pool:i pool_mode "
    "max_connections:i current_connections:i paused:i disabled:i",
    "users": "name pool_mode",
    "config": "key value default changeable",
    "mem": "name size:i used:i free:i memtotal:i",
    "fds": "fd:i task user database addr port:i cancel:l link:i client_encoding std_strings datestyle timezone "
    "password scram_client_key:b scram_server_key:b",
    "dns_hosts": "hostname ttl:l addrs",
    "dns_zones": "zonename serial:l count:i",
}


class ConsoleColumn(NamedTuple):
    """A field of a RowDescription message."""

    name: str
    type_id: int
    size: int


TABLES: Final = {
    table: tuple(
        ConsoleColumn(name, *_TYPES[kind]) for name, _, kind in (spec.partition(":") for spec in specs.split())
    )
    for table, specs in _COLUMNS.items()
}
"""Columns by SHOW keyword."""


def row_description(columns: Sequence[ConsoleColumn]) -> bytes:
    """Encode a RowDescription message for the text format."""
    parts = [struct.pack("!H", len(columns))]
    for column in columns:
        tail = struct.pack("!IHIhih", 0, 0, column.type_id, column.size, -1, 0)
        parts.append(column.name.encode() + b"\0" + tail)
    return m.message(m.ROW_DESCRIPTION, b"".join(parts))


def data_rows(rows: Iterable[ConsoleRow]) -> bytes:
    return b"".join(map(_data_row, rows))


def _data_row(row: ConsoleRow) -> bytes:
    parts = [struct.pack("!H", len(row))]
    for value in row:
        if value is None:
            parts.append(struct.pack("!i", -1))
            continue
        encoded = str(value).encode()
        parts.append(struct.pack("!i", len(encoded)) + encoded)
    return m.message(m.DATA_ROW, b"".join(parts))
