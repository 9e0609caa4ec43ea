"""The connection strings that applications should use. docs/client/connection-strings.md explains the values."""

from __future__ import annotations

import re
from collections.abc import Mapping, Sequence
from dataclasses import dataclass

from holdfast.core.config.timeouts import ApplicationTimeouts

_TIMEOUTS = ApplicationTimeouts()


@dataclass(frozen=True, slots=True)
class ConnectionStrings:
    """URIs without a user or password, and what the operator must know before using them."""

    libpq: str
    jdbc: str
    notes: tuple[str, ...]

    def format_lines(self) -> list[str]:
        return [f"libpq       {self.libpq}", f"JDBC        {self.jdbc}", *(f"{'':12}{note}" for note in self.notes)]


def build_connection_strings(addresses: Sequence[str], ca_file: str | None, database: str = "") -> ConnectionStrings:
    """Return the strings that try ``addresses``, each ``host:port``, in order. Without TLS, ``ca_file`` is None.

    Without ``database``, the drivers use their default, which is the user's name.
    """
    has_alternatives = len(addresses) > 1
    connect_timeout_s = _TIMEOUTS.connect_next_s if has_alternatives else _TIMEOUTS.connect_s
    tls = {} if ca_file is None else {"sslmode": "verify-full", "sslrootcert": ca_file}
    libpq = {
        **tls,
        "connect_timeout": connect_timeout_s,
        "keepalives_idle": _TIMEOUTS.keepalive_s,
        "keepalives_interval": _TIMEOUTS.keepalive_s,
        "keepalives_count": _TIMEOUTS.keepalive_count,
    }
    jdbc = {
        **tls,
        "connectTimeout": connect_timeout_s,
        "sslResponseTimeout": connect_timeout_s * 1000,
        "loginTimeout": _TIMEOUTS.connect_s + connect_timeout_s * (len(addresses) - 1),
        "tcpKeepAlive": "true",
    }
    notes = ["JDBC takes its TCP timeouts from the kernel: see `holdfast manual client/connection-strings`."]
    if has_alternatives:
        # A virtual address does not need this, because its next holder resets the connection.
        libpq["tcp_user_timeout"] = _TIMEOUTS.unacknowledged_s * 1000
        notes.append(
            f"For bulk loads, omit tcp_user_timeout: it ends a COPY that waits for {_TIMEOUTS.unacknowledged_s} s."
        )
    location = f"postgresql://{','.join(addresses)}/{_escape(database)}"
    return ConnectionStrings(
        libpq=f"{location}?{_format_query(libpq)}",
        jdbc=f"jdbc:{location}?{_format_query(jdbc)}",
        notes=tuple(notes),
    )


def _format_query(parameters: Mapping[str, object]) -> str:
    query = "&".join(f"{name}={_escape(str(value))}" for name, value in parameters.items())
    return query.replace("%2F", "/")  # valid in a query, and easier to edit


def _escape(text: str) -> str:
    """Percent-encode all but the unreserved characters (RFC 3986, section 2.3)."""
    return re.sub(rb"[^\w.~-]", lambda match: b"%%%02X" % ord(match[0]), text.encode(errors="surrogateescape")).decode()
