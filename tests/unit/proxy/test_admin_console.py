"""The admin console's grammar, protocol and tables."""

import struct
from typing import Any
from unittest.mock import Mock

import pytest

from holdfast.core.pgwire import messages as m
from holdfast.core.pgwire.frames import HEADER_BYTES, FrameDecoder
from holdfast.core.pgwire.startup import StartupMessage
from holdfast.proxy.admin import show_commands
from holdfast.proxy.admin.commands import ConsoleCommand, ConsoleError, parse_commands
from holdfast.proxy.admin.proxy_view import SocketInfo, get_socket_info
from holdfast.proxy.admin.show_columns import TABLES, data_rows, row_description
from tests.support.proxy.simulated_endpoint import change_settings
from tests.support.proxy.simulated_proxy import (
    POOLED,
    SYNC,
    SimulatedProxy,
    extended,
    sim,
)

__all__ = ["sim"]


class Console:
    def __init__(self, sim: SimulatedProxy, user: str = "admin") -> None:
        settings = sim.proxy.settings
        listener = settings.proxy.model_copy(update={"admin_users": ("admin",), "stats_users": ("stats",)})
        sim.proxy.settings = settings.model_copy(update={"proxy": listener})
        self.sim = sim
        self.output = bytearray()
        client = Mock(
            write=self.output.extend, close=self._close, abort=lambda: self.output.extend(m.message(ord("!")))
        )
        login = StartupMessage(0, {"user": user, "database": "pgbouncer"}, ())
        self.session = sim.proxy.admin_console.open_session(client, login)

    def _close(self, report: m.ErrorReport | None = None) -> None:
        self.output.extend((b"" if report is None else report.encode()) + m.TERMINATE_MESSAGE)

    def ask(self, request: str | bytes = b"") -> str:
        """Return the type of each message, but the SQLSTATE of an error and the status of ReadyForQuery."""
        self.session.on_client_data(m.query(request) if isinstance(request, str) else request)
        self.sim.advance(0.2)
        buffer, frames = FrameDecoder().feed(bytes(self.output))
        self.output.clear()
        words = []
        for kind, start, end in frames:
            body = buffer[start + HEADER_BYTES : end]
            if kind == m.ERROR:
                words.append(m.read_error_report(body).sqlstate)
            else:
                words.append(body.decode() if kind == m.READY_FOR_QUERY else chr(kind))
        return " ".join(words)


@pytest.fixture(autouse=True)
def _connections_without_sockets(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(show_commands, "get_socket_info", lambda *arguments: SocketInfo())
    monkeypatch.setattr(show_commands, "get_unsent_bytes", lambda transport: 0)


def show(sim: SimulatedProxy, table: str, *columns: str) -> list[tuple[Any, ...]]:
    names = [column.name for column in TABLES[table]]
    rows = [dict(zip(names, row, strict=True)) for row in sim.proxy.admin_console.show_commands.get_rows(table)]
    return [tuple(row[name] for name in columns or names) for row in rows]


def test_commands_are_parsed_as_in_pgbouncer() -> None:
    valid = {
        b"Show /* comment */ POOLS ": ("show", "pools"),
        b'show "Pools"': ("show", "pools"),
        b"show 'pools'": ("show", "pools"),
        b"reload": ("reload",),
        b"start transaction": ("begin",),
        b"set DateStyle=iso": ("set",),
        b"set application_name TO 'it''s'": ("set",),
    }
    for sql, command in valid.items():
        assert parse_commands(sql) == [ConsoleCommand(*command)]
    syntax_errors = (b"(", b"show", b"show a b", b"reload now", b"select 1", b"reset a = 1", b"use a")
    for sql, sqlstate in {b"suspend": "0A000", b"show \xff": "22021", **dict.fromkeys(syntax_errors, "42601")}.items():
        with pytest.raises(ConsoleError) as error:
            parse_commands(sql)
        assert error.value.report.sqlstate == sqlstate, sql


@pytest.mark.parametrize(
    ("sql", "replacement"),
    [
        (b"PAUSE", "holdfast switchover"),
        (b"resume app", "holdfast switchover"),
        (b"kill app", "pg_terminate_backend"),
        (b"disable app", "ALLOW_CONNECTIONS"),
        (b"enable app", "ALLOW_CONNECTIONS"),
        (b"reconnect", "pg_terminate_backend"),
        (b"wait_close", "pg_terminate_backend"),
        (b"set default_pool_size = 5", "RELOAD"),
        (b"set timezone_x = 5", "RELOAD"),
    ],
)
def test_unsupported_command_names_its_replacement(sql: bytes, replacement: str) -> None:
    with pytest.raises(ConsoleError) as error:
        parse_commands(sql)
    assert error.value.report.sqlstate == "0A000"
    assert replacement in (error.value.report.hint or "")


def test_console_follows_the_protocol_of_postgresql(sim: SimulatedProxy) -> None:
    console = Console(sim)
    for request, expected in (
        ("", "I I"),
        ("show version; show help; show nothing; show version", "T D C N C 42601 I"),
        ("begin; set timezone = 'UTC'; reload", "C C 25001 T"),
        ("rollback", "C I"),
        ("show version; pause", "0A000 I"),
        ("reload", "F0000 I"),
        (extended("show version") + SYNC, "0A000 X"),
        (m.TERMINATE_MESSAGE, "X"),
        (m.message(m.COPY_DONE), "0A000 X"),
        (b"Q\x7f\0\0\0", "08P01 X"),
    ):
        assert console.ask(request) == expected, request


def test_only_administrators_change_anything(sim: SimulatedProxy) -> None:
    console = Console(sim, "stats")
    assert [console.ask(sql) for sql in ("reload", "show fds", "show dns_hosts")] == ["42501 I", "42501 I", "T C I"]
    with pytest.raises(ConsoleError):
        Console(sim, "app")


def test_reconnect_replaces_only_the_matching_connections_after_the_transactions(sim: SimulatedProxy) -> None:
    client = sim.connect()
    client.ask("begin")
    sim.connect(database=POOLED).ask("select 1")
    sim.start(sim.proxy.reconnector.run())
    sim.proxy.reconnector.reconnect(lambda server: server.database == "app")
    sim.advance(0.2)
    assert show(sim, "servers", "database", "close_needed") == [("app", 1), (POOLED, 0)]
    client.ask("commit")
    sim.advance(0.2)
    assert show(sim, "servers", "database") == [(POOLED,)]


def test_tables_describe_the_connections(sim: SimulatedProxy) -> None:
    busy, waiting = sim.connect(application="shop"), sim.connect(application="late")
    pooled = sim.connect(database=POOLED)
    sim.proxy.clients.update(client.protocol for client in (busy, waiting, pooled))
    sim.proxy.clients.add(Mock(session=None))
    pooled.ask("select 1")
    busy.ask("begin")
    sim.proxy.set_switching(True)
    waiting.session.move.release_idle_server()
    sim.advance(0)
    waiting.send("select 1")
    sim.advance(3.2500005)

    assert show(sim, "pools") == [
        ("app", "app", 1, 1, 0, 0, 1, 0, 0, 0, 0, 0, 0, 3, 250_000, "session"),
        (POOLED, "app", 1, 0, 0, 0, 0, 0, 0, 1, 0, 0, 0, 0, 0, "transaction"),
        ("pgbouncer", "pgbouncer", *[0] * 13, "statement"),
    ]
    assert show(sim, "databases") == [
        ("app", "127.0.0.1", 1, "app", None, 20, 0, 0, None, 0, 1, 1, 0),
        (POOLED, "127.0.0.1", 1, POOLED, None, 20, 0, 0, "transaction", 0, 1, 1, 0),
        ("pgbouncer", None, 1, "pgbouncer", "pgbouncer", 2, 0, 0, "statement", 0, 0, 0, 0),
    ]
    assert [count for (count,) in show(sim, "lists", "items")] == [3, 0, 3, 0, 3, 1, 1, 1, 0, 0, 0, 0]
    columns = "application_name", "state", "wait", "wait_us", "close_needed", "remote_pid"
    assert sorted(show(sim, "active_sockets", *columns)) == [
        ("", "cl_active", 0, 0, 0, 0),
        ("late", "cl_waiting", 3, 250_000, 0, 0),
        ("shop", "cl_active", 0, 0, 0, 0),
        ("shop", "sv_active", 0, 0, 0, 101),
    ]
    assert {row[18:] for row in show(sim, "sockets")} == {(0,) * 7}
    ((server, client),) = [row for row in show(sim, "servers", "ptr", "link") if row[1]]
    assert [row for row in show(sim, "clients", "link", "ptr") if row[0]] == [(server, client)]
    assert show(sim, "fds", "task", "cancel", "link") == [
        ("client", 0, -1),
        *[("client", 0, 0)] * 2,
        ("server", 0, -1),
        ("server", 0, 0),
    ]

    sim.proxy.set_switching(False)
    sim.advance(0.2)
    busy.backend.connection.pending_cancels = 2
    pooled.ask("begin")
    next(iter(sim.endpoint.pools)).open_count += 1
    counts = "cl_active_cancel_req", "sv_active", "sv_being_canceled", "sv_login"
    assert show(sim, "pools", *counts)[:2] == [(2, 1, 1, 0), (0, 1, 0, 1)]
    assert show(sim, "servers", "state") == [("being_canceled",), ("active",), ("active",)]


def test_averages_cover_the_last_complete_minute(sim: SimulatedProxy) -> None:
    sim.start(sim.proxy.admin_console.averages.run())
    database = sim.proxy.databases.get("app")
    database.is_used = True
    stats = database.stats
    averages = (0,) * 7
    for minute in (1, 2):
        stats.transactions += 120
        stats.inner_statements += 180
        stats.received_bytes += 600
        stats.sent_bytes += 1200
        stats.transaction_ms += 3600
        stats.idle_in_transaction_ms += 600
        stats.wait_ms += 60
        totals = tuple(minute * value for value in (120, 300, 600, 1200, 3_600_000, 3_000_000, 60_000))
        assert show(sim, "stats") == [("app", *totals, *averages)]
        sim.advance(60)
        averages = (2, 5, 10, 20, 30_000, 10_000, 1000)
        assert show(sim, "totals", "value") == [(value,) for value in (*totals, *averages)]
    sim.advance(60)
    assert show(sim, "stats_averages") == [("app", *[0] * 7)]


def test_addresses_are_those_of_the_client_behind_a_load_balancer() -> None:
    sock = Mock(getpeername=lambda: ("10.0.0.1", 1), getsockname=lambda: "/socket", fileno=lambda: 9)
    transport = Mock(get_extra_info={"socket": sock, "ssl_object": Mock(cipher=lambda: ("AES", "TLSv1.3", 256))}.get)
    assert get_socket_info(transport) == ("10.0.0.1", 1, "unix", 0, "TLSv1.3/AES", 9)
    assert get_socket_info(transport, "[::1]:2")[:2] == ("::1", 2)
    sock.getpeername = Mock(side_effect=OSError)
    assert get_socket_info(transport) == get_socket_info(None) == SocketInfo()


def test_results_have_the_formats_of_postgresql() -> None:
    row = m.read_data_row(data_rows([("a", -1, None)])[HEADER_BYTES:])
    assert list(row) == [b"a", b"-1", None]
    field = b"version\0" + struct.pack("!IHIhih", 0, 0, 25, -1, -1, 0)
    assert row_description(TABLES["version"]) == m.message(m.ROW_DESCRIPTION, b"\0\1" + field)


def test_tables_describe_the_process(sim: SimulatedProxy) -> None:
    listener = Mock(sockets=[Mock(fileno=lambda: 9, getsockname=lambda: ("::1", 6432, 0, 0))])
    sim.proxy.ports.listeners.append(listener)
    assert show(sim, "fds") == [(9, "pooler", None, None, "::1", 6432, 0, 0, *[None] * 7)]
    ((_, size, used, free, total),) = show(sim, "mem")
    assert (free, total) == (0, size * used)
    change_settings(sim, default_pool_size=5)
    assert {("default_pool_size", "5", "20", "yes"), ("min_pool_size", "0", "0", "no")} <= set(show(sim, "config"))
