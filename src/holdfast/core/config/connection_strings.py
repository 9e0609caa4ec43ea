"""The connection strings that applications should use. docs/client/connection-strings.md explains the values."""

import re
from collections.abc import Iterator, Mapping, Sequence
from dataclasses import dataclass

from holdfast.core.config.timeouts import ApplicationTimeouts

_TIMEOUTS = ApplicationTimeouts()
_SQLALCHEMY_SCHEME = "postgresql+psycopg"


@dataclass(frozen=True, slots=True)
class ConnectionStrings:
    """A URI for each driver, and what the operator must know before using them."""

    libpq: str
    jdbc: str
    asyncpg: str
    """Only the TLS parameters. With one IPv4 address or DNS name, libpq and node-postgres accept it too."""
    sqlalchemy: str
    node_postgres: str
    notes: tuple[str, ...]

    def format_lines(self) -> list[str]:
        return [
            f"libpq       {self.libpq}",
            f"JDBC        {self.jdbc}",
            f"asyncpg     {self.asyncpg}",
            f"SQLAlchemy  {self.sqlalchemy}",
            f"node-pg     {self.node_postgres}",
            *(f"{'':12}{note}" for note in self.notes),
        ]


def build_connection_strings(
    addresses: Sequence[str], ca_file: str | None, database: str = "", *, login: Sequence[str] = ()
) -> ConnectionStrings:
    """Return the strings that try ``addresses``, each ``host:port``, in order. Without TLS, ``ca_file`` is None.

    Without ``database``, the drivers use their default, which is the user's name. ``login`` is empty, or has the user
    and optionally the password.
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
        **dict(zip(("user", "password"), login, strict=False)),
    }
    if has_alternatives:
        # A virtual address does not need this, because its next holder resets the connection.
        libpq["tcp_user_timeout"] = _TIMEOUTS.unacknowledged_s * 1000
    user = f"{':'.join(map(_escape, login))}@" if login else ""
    listed = ",".join(addresses)
    hosts = [address.rpartition(":")[0].strip("[]") for address in addresses]
    ports = [address.rpartition(":")[2] for address in addresses]

    def format_uri(authority: str, parameters: Mapping[str, object], scheme: str = "postgresql") -> str:
        return f"{scheme}://{authority}/{_escape(database)}{_format_query(parameters)}"

    # asyncpg sends the parameters that it does not know to the server, which refuses them.
    asyncpg = format_uri(user + listed, tls)
    sqlalchemy = format_uri(user + listed, libpq, _SQLALCHEMY_SCHEME)
    if has_alternatives:
        sqlalchemy = format_uri(user, {"host": ",".join(hosts), "port": ",".join(ports), **libpq}, _SQLALCHEMY_SCHEME)
        if "[" in listed:  # urllib refuses a list with brackets
            asyncpg = format_uri(user, {"host": listed, **tls})
    # Some versions of node-postgres take the brackets for a part of the name.
    node_host = {"host": hosts[0]} if ":" in hosts[0] else {}
    return ConnectionStrings(
        libpq=format_uri(user + listed, libpq),
        jdbc=format_uri(listed, jdbc, "jdbc:postgresql"),
        asyncpg=asyncpg,
        sqlalchemy=sqlalchemy,
        node_postgres=format_uri(user + addresses[0], node_host | tls),
        notes=tuple(_list_notes(hosts)),
    )


def _list_notes(hosts: Sequence[str]) -> Iterator[str]:
    yield "JDBC, asyncpg and node-pg take no TCP timeouts from a URI: see `holdfast manual client/connection-strings`."
    if len(hosts) > 1:
        yield "node-pg takes only one host, and asyncpg does not skip a silent one: give them a virtual address."
        yield f"For bulk loads, omit tcp_user_timeout: it ends a COPY that waits for {_TIMEOUTS.unacknowledged_s} s."


def _format_query(parameters: Mapping[str, object]) -> str:
    query = "&".join(f"{name}={_escape(str(value))}" for name, value in parameters.items())
    readable = query.replace("%2F", "/").replace("%2C", ",")  # valid in a query, and easier to edit
    return f"?{readable}" if readable else ""


def _escape(text: str) -> str:
    """Percent-encode all but the unreserved characters (RFC 3986, section 2.3)."""
    return re.sub(rb"[^\w.~-]", lambda match: b"%%%02X" % ord(match[0]), text.encode(errors="surrogateescape")).decode()
