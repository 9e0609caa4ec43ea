"""The rows of the SHOW commands. Their columns are defined in `show_columns`."""

from __future__ import annotations

import os
import resource
import time
from collections import Counter
from collections.abc import Callable, Iterator, Mapping
from dataclasses import dataclass, field
from pathlib import Path
from typing import Final

from holdfast import __version__
from holdfast.proxy.admin.averages import StatsAverager, StatsCounters, sum_counters
from holdfast.proxy.admin.pgbouncer.setting_map import SETTING_MAPPINGS
from holdfast.proxy.admin.proxy_view import ProxyView, SocketInfo, get_socket_info, get_unsent_bytes
from holdfast.proxy.admin.show_columns import ConsoleRow
from holdfast.proxy.session.session import Session

CONSOLE_DATABASE: Final = "pgbouncer"
"""Name of the virtual database, and of the user shown for its pool."""
PGBOUNCER_VERSION: Final = "1.18.0"
"""The PgBouncer version whose output is reproduced."""

_ZERO_SETTINGS: Final = ("max_db_connections", "max_user_connections", "min_pool_size", "reserve_pool_size")
"""PgBouncer settings without an equivalent, shown as 0 (disabled)."""


@dataclass(slots=True)
class _PoolRow:
    active: int = 0
    waiting: int = 0
    cancels: int = 0
    servers: Counter[str] = field(default_factory=Counter)
    max_wait_s: float = 0.0


class ShowCommands:
    """Producer of the SHOW tables from the current state of the proxy."""

    def __init__(self, view: ProxyView, averages: StatsAverager) -> None:
        self._proxy = view
        self._averages = averages

    def get_rows(self, table: str) -> list[ConsoleRow]:
        return list(_SHOW_HANDLERS[table](self))

    def show_version(self) -> Iterator[ConsoleRow]:
        """Yield PgBouncer's version first, because monitoring tools parse it."""
        yield (f"PgBouncer {PGBOUNCER_VERSION} (console of Holdfast {__version__})",)

    def show_clients(self) -> Iterator[ConsoleRow]:
        return (row[:-1] for row in self._build_client_rows("{}"))

    def show_servers(self) -> Iterator[ConsoleRow]:
        return (row[:-1] for row in self._build_server_rows("{}"))

    def show_sockets(self) -> Iterator[ConsoleRow]:
        for *row, unsent in [*self._build_client_rows("cl_{}"), *self._build_server_rows("sv_{}")]:
            yield (*row, 0, 0, 0, 0, unsent, 0, unsent)

    def show_active_sockets(self) -> Iterator[ConsoleRow]:
        return (row for row in self.show_sockets() if row[3] != "sv_idle")

    def _build_client_rows(self, state: str) -> Iterator[tuple[object, ...]]:
        now_s = time.monotonic()
        for client in list(self._proxy.clients):
            session = client.session
            if session is None:
                continue
            identity = client.build_identity(session.login)
            socket_info = get_socket_info(client.transport, identity.address)
            since_s = session.waiting_since_s
            is_proxied = isinstance(session, Session)
            request_s = session.last_statement_at_s if isinstance(session, Session) else client.connected_at_s
            server = session.server if isinstance(session, Session) else None
            yield (
                "C",
                identity.user,
                identity.database,
                state.format("active" if since_s is None else "waiting"),
                socket_info.address,
                socket_info.port,
                socket_info.local_address,
                socket_info.local_port,
                _format_time(client.connected_at_s),
                _format_time(max(request_s, client.connected_at_s) if is_proxied else time.time()),
                *_split_wait_time(since_s, now_s),
                0,
                _format_pointer(client),
                _format_pointer(server),
                0,
                socket_info.tls,
                identity.application,
                get_unsent_bytes(client.transport),
            )

    def _build_server_rows(self, state: str) -> Iterator[tuple[object, ...]]:
        for server, session, is_idle in self._proxy.servers():
            socket_info = get_socket_info(server.transport)
            state_name = "idle" if is_idle else "being_canceled" if server.pending_cancels else "active"
            request_s = server.connected_at_s if session is None else session.last_statement_at_s
            client = None if session is None else session.client
            yield (
                "S",
                server.user,
                server.database,
                state.format(state_name),
                socket_info.address,
                socket_info.port,
                socket_info.local_address,
                socket_info.local_port,
                _format_time(server.connected_at_s),
                _format_time(max(request_s, server.connected_at_s)),
                0,
                0,
                int(server.is_outdated),
                _format_pointer(server),
                _format_pointer(client),
                server.process_id,
                "",
                server.backend_state.application_name or "",
                get_unsent_bytes(server.transport),
            )

    def show_pools(self) -> Iterator[ConsoleRow]:
        now_s = time.monotonic()
        pools = dict[tuple[str, str], _PoolRow]()
        for session in self._proxy.sessions.values():
            pool = pools.setdefault((session.login.database, session.login.user), _PoolRow())
            since_s = session.waiting_since_s
            pool.active += since_s is None
            pool.waiting += since_s is not None
            pool.max_wait_s = max(pool.max_wait_s, 0.0 if since_s is None else now_s - since_s)
        for usage in self._proxy.servers():
            pool = pools.setdefault((usage.server.database, usage.server.user), _PoolRow())
            pool.servers[
                "being_canceled" if usage.server.pending_cancels else "idle" if usage.is_idle else "active"
            ] += 1
            pool.cancels += usage.server.pending_cancels
        proxy = self._proxy.settings().proxy
        for (database, user), pool in sorted(pools.items()):
            servers = pool.servers
            yield (
                database,
                user,
                pool.active,
                pool.waiting,
                pool.cancels,
                0,
                servers["active"],
                pool.cancels,
                servers["being_canceled"],
                servers["idle"],
                0,
                0,
                self._count_connecting(database, user),
                int(pool.max_wait_s),
                int(pool.max_wait_s % 1 * 1e6),
                proxy.get_pool_mode(user, database),
            )
        consoles = sum(c.session.login.database == CONSOLE_DATABASE for c in self._proxy.clients if c.session)
        yield (CONSOLE_DATABASE, CONSOLE_DATABASE, consoles, *[0] * 12, "statement")

    def _count_connecting(self, database: str, user: str) -> int:
        """Return the number of pooled connections that are being opened."""
        if self._proxy.databases.is_switching:
            return 0
        pools = [p for e in self._proxy.endpoints for p in e.pools if (p.key.database, p.key.user) == (database, user)]
        used = sum(session.pool in pools and session.server is not None for session in self._proxy.sessions.values())
        return max(0, sum(pool.open_count - len(pool.idle) for pool in pools) - used)

    def show_fds(self) -> Iterator[ConsoleRow]:
        """Yield the open sockets. Secrets are omitted, because PgBouncer's takeover protocol is not supported."""
        for sock in [sock for listener in self._proxy.listeners for sock in listener.sockets]:
            yield (sock.fileno(), "pooler", None, None, *sock.getsockname()[:2], 0, 0, *[None] * 7)
        for session in list(self._proxy.sessions.values()):
            link = get_socket_info(session.server.transport).descriptor if session.server is not None else 0
            login = session.login
            client = session.client
            info = get_socket_info(client.transport, client.build_identity(login).address)
            yield _build_fd_row("client", login.user, login.database, info, link, session.reported_parameters)
        for server, server_session, _ in self._proxy.servers():
            link = get_socket_info(server_session.client.transport).descriptor if server_session is not None else 0
            parameters = server.parameters
            yield _build_fd_row(
                "server", server.user, server.database, get_socket_info(server.transport), link, parameters
            )

    def show_databases(self) -> Iterator[ConsoleRow]:
        """Yield the databases that have been used. Clients may also connect to others."""
        view = self._proxy
        settings = self._proxy.settings().proxy
        connections = Counter(usage.server.database for usage in view.servers())
        primary = view.routing.get_primary()
        host, port = (None, 0) if primary is None else (primary.host, primary.port)
        for database in view.databases:
            pool_mode = settings.pool_mode_overrides.get(f"@{database.name}")
            yield (
                database.name,
                host,
                port,
                database.name,
                None,
                settings.default_pool_size,
                0,
                0,
                pool_mode,
                0,
                connections[database.name],
                int(view.databases.is_switching),
                0,
            )
        name = CONSOLE_DATABASE
        yield (name, None, settings.write_port, name, name, 2, 0, 0, "statement", 0, 0, 0, 0)

    def show_users(self) -> Iterator[ConsoleRow]:
        pool_mode_overrides = self._proxy.settings().proxy.pool_mode_overrides
        return ((name, pool_mode_overrides.get(name)) for name in sorted(self._proxy.users))

    def show_config(self) -> Iterator[ConsoleRow]:
        """Yield the settings that have a PgBouncer equivalent, under PgBouncer's names."""
        settings = self._proxy.settings()
        rows: dict[str, ConsoleRow] = {name: (name, "0", "0", "no") for name in _ZERO_SETTINGS}
        for name, mapping in SETTING_MAPPINGS.items():
            value = mapping.to_pgbouncer(getattr(getattr(settings, mapping.section), mapping.name))
            rows[name] = (name, value, mapping.to_pgbouncer(mapping.default), "yes" if mapping.is_changeable else "no")
        return (rows[name] for name in sorted(rows))

    def show_lists(self) -> Iterator[ConsoleRow]:
        view = self._proxy
        logged_in = sum(client.session is not None for client in view.clients)
        servers = Counter(usage.is_idle for usage in view.servers())
        counts = {
            "databases": sum(1 for _ in self.show_databases()),
            "users": len(view.users),
            "pools": sum(1 for _ in self.show_pools()),
            "free_clients": 0,
            "used_clients": logged_in,
            "login_clients": len(view.clients) - logged_in,
            "free_servers": servers[True],
            "used_servers": servers[False],
        }
        yield from counts.items()
        yield from ((name, 0) for name in ("dns_names", "dns_zones", "dns_queries", "dns_pending"))

    def show_mem(self) -> Iterator[ConsoleRow]:
        """Yield the resident memory of the process, since there are no fixed-size caches to report."""
        size = resource.getpagesize()
        pages = int(Path("/proc/self/statm").read_text().split()[1])
        yield ("resident_pages", size, pages, 0, pages * size)

    def show_empty(self) -> Iterator[ConsoleRow]:
        """Yield no rows, since the proxy has no DNS cache."""
        return iter(())

    def _iter_stats(self) -> Iterator[tuple[str, StatsCounters, StatsCounters]]:
        for database in self._proxy.databases:
            yield database.name, StatsCounters.from_stats(database.stats), self._averages.get(database.name)

    def show_stats(self) -> Iterator[ConsoleRow]:
        return ((name, *totals, *averages) for name, totals, averages in self._iter_stats())

    def show_stats_totals(self) -> Iterator[ConsoleRow]:
        return ((name, *totals) for name, totals, _ in self._iter_stats())

    def show_stats_averages(self) -> Iterator[ConsoleRow]:
        return ((name, *averages) for name, _, averages in self._iter_stats())

    def show_totals(self) -> Iterator[ConsoleRow]:
        totals = sum_counters(counters for _, counters, _ in self._iter_stats())
        names = "xact_count", "query_count", "client_bytes", "server_bytes", "xact_time", "query_time", "wait_time"
        yield from zip([f"total_{name}" for name in names], totals, strict=True)
        yield from zip([f"avg_{name}" for name in names], self._averages.overall, strict=True)


_SHOW_HANDLERS: Final[dict[str, Callable[[ShowCommands], Iterator[ConsoleRow]]]] = {
    "version": ShowCommands.show_version,
    "pools": ShowCommands.show_pools,
    "clients": ShowCommands.show_clients,
    "servers": ShowCommands.show_servers,
    "sockets": ShowCommands.show_sockets,
    "active_sockets": ShowCommands.show_active_sockets,
    "stats": ShowCommands.show_stats,
    "stats_totals": ShowCommands.show_stats_totals,
    "stats_averages": ShowCommands.show_stats_averages,
    "totals": ShowCommands.show_totals,
    "lists": ShowCommands.show_lists,
    "databases": ShowCommands.show_databases,
    "users": ShowCommands.show_users,
    "config": ShowCommands.show_config,
    "mem": ShowCommands.show_mem,
    "fds": ShowCommands.show_fds,
    "dns_hosts": ShowCommands.show_empty,
    "dns_zones": ShowCommands.show_empty,
}


def _build_fd_row(
    task: str,
    user: str,
    database: str,
    socket_info: SocketInfo,
    link: int,
    parameters: Mapping[str, str],
) -> ConsoleRow:
    values = [
        parameters.get(name) for name in ("client_encoding", "standard_conforming_strings", "DateStyle", "TimeZone")
    ]
    address = socket_info.address, socket_info.port
    return (socket_info.descriptor, task, user, database, *address, 0, link, *values, None, None, None)


def _format_time(at_s: float) -> str:
    return time.strftime("%Y-%m-%d %H:%M:%S UTC", time.gmtime(at_s))


def _split_wait_time(since_s: float | None, now_s: float) -> tuple[int, int]:
    waited_s = 0.0 if since_s is None else now_s - since_s
    return int(waited_s), int(waited_s % 1 * 1e6)


def _format_pointer(obj: object) -> str:
    """Include the PID, because forked workers use the same addresses."""
    return "" if obj is None else f"{os.getpid():#x}{id(obj):012x}"
