"""Admin console sessions. Like PgBouncer's, they use only the simple query protocol."""

from __future__ import annotations

import asyncio
from collections import deque
from typing import Final

import structlog

from holdfast.core.model.errors import ConfigurationError, ProtocolViolationError
from holdfast.core.pgwire import messages as m
from holdfast.core.pgwire.frames import FrameDecoder
from holdfast.core.pgwire.startup import StartupMessage
from holdfast.proxy.admin.averages import StatsAverager
from holdfast.proxy.admin.commands import HELP, ConsoleCommand, ConsoleError, parse_commands
from holdfast.proxy.admin.proxy_view import ConsoleClient, ProxyView
from holdfast.proxy.admin.settings import reload
from holdfast.proxy.admin.show_columns import TABLES, ConsoleRow, data_rows, row_description
from holdfast.proxy.admin.show_commands import PGBOUNCER_VERSION, ShowCommands
from holdfast.proxy.net.channel import Channel

log = structlog.get_logger(__name__)

SERVER_PARAMETERS: Final = {
    "server_version": f"{PGBOUNCER_VERSION}/bouncer",
    "client_encoding": "UTF8",
    "server_encoding": "UTF8",
    "DateStyle": "ISO",
    "TimeZone": "GMT",
    "standard_conforming_strings": "on",
    "is_superuser": "on",
}
"""ParameterStatus values sent at login."""

COMMAND_BYTES_MAX: Final = 64 * 1024

_TRANSACTIONS: Final = {"begin": m.IN_TRANSACTION, "commit": m.IDLE, "rollback": m.IDLE}
_NOT_A_QUERY: Final = m.fatal(
    "0A000",
    "the admin console supports only the simple query protocol",
    hint="Use psql, or turn off the driver's prepared statements.",
)
_ADMIN_ONLY_TABLES: Final = frozenset(("fds",))


class AdminConsole:
    """State shared by all console sessions. A worker has a ``supervisor``, which passes commands to all workers."""

    def __init__(self, view: ProxyView, supervisor: Channel | None = None) -> None:
        self._supervisor = supervisor
        self.proxy = view
        self.averages = StatsAverager(view.databases)
        self.show_commands = ShowCommands(view, self.averages)

    def open_session(self, client: ConsoleClient, login: StartupMessage) -> ConsoleSession:
        """Open a session for an authenticated user. Raises `ConsoleError` if the user has no console access."""
        proxy = self.proxy.settings().proxy
        is_admin = login.user in proxy.admin_users
        if not is_admin and login.user not in proxy.stats_users:
            hint = "Add the user to proxy.admin_users or proxy.stats_users."
            raise ConsoleError("28000", f'user "{login.user}" is not allowed to use the admin console', hint)
        return ConsoleSession(client, login, self, is_admin=is_admin)

    async def show(self, table: str) -> tuple[list[ConsoleRow], list[str]]:
        """Return the rows of a table for all workers, and notices."""
        if self._supervisor is None:
            return self.show_commands.get_rows(table), []
        rows, notices = await self._supervisor.call("show", table)
        return rows, notices

    async def reload(self) -> list[str] | m.ErrorReport:
        """Reload the files in all workers, and return the notices or the error."""
        if self._supervisor is None:
            return self.reload_locally()
        result: list[str] | m.ErrorReport = await self._supervisor.call("reload")
        return result

    def reload_locally(self) -> list[str] | m.ErrorReport:
        """Reload the files in this process, and return the notices or the error."""
        try:
            pending_restart = reload(self.proxy)
        except ConfigurationError as error:
            return m.error("F0000", str(error), hint="Nothing was changed.")
        return [f"these settings require a proxy restart: {', '.join(pending_restart)}"] if pending_restart else []


class ConsoleSession:
    """One console session. A task processes its messages in order, because a command can wait for the workers."""

    waiting_since_s = None

    def __init__(self, client: ConsoleClient, login: StartupMessage, console: AdminConsole, *, is_admin: bool) -> None:
        self.login = login
        self._client = client
        self._console = console
        self._is_admin = is_admin
        self._decoder = FrameDecoder(size_max=COMMAND_BYTES_MAX)
        self._messages: deque[tuple[int, bytes]] = deque()
        self._message_task: asyncio.Task[None] | None = None
        self._status = m.IDLE

    def on_client_data(self, data: bytes) -> None:
        try:
            buffer, frames = self._decoder.feed(data)
        except ProtocolViolationError as violation:
            self.terminate(m.fatal("08P01", str(violation)))
            return
        self._messages.extend((kind, buffer[start + 5 : end]) for kind, start, end in frames)
        if self._messages and self._message_task is None:
            self._message_task = asyncio.get_running_loop().create_task(self._process_messages())

    def on_client_lost(self) -> None:
        """Stop waiting for the current command. Its effect is not reverted."""
        if self._message_task is not None:
            self._message_task.cancel()

    def on_client_backpressure(self, is_backlogged: bool) -> None:
        self._client.pause_reading(is_backlogged)

    def terminate(self, report: m.ErrorReport | None) -> None:
        self.on_client_lost()
        self._client.close(report)

    async def _process_messages(self) -> None:
        try:
            while self._messages:
                await self._handle_message(*self._messages.popleft())
        except BaseException:
            self._client.abort()  # otherwise the client would wait forever
            raise
        finally:
            self._message_task = None

    async def _handle_message(self, kind: int, body: bytes) -> None:
        if kind != m.QUERY:
            self._client.close(None if kind == m.TERMINATE else _NOT_A_QUERY)
            self._messages.clear()
            return
        try:
            await self._handle_query(body.rstrip(b"\0"))
        except ConsoleError as error:
            self._client.write(error.report.encode())
        self._client.write(m.ready_for_query(self._status))

    async def _handle_query(self, sql: bytes) -> None:
        commands = parse_commands(sql)
        if not commands:
            self._client.write(m.message(m.EMPTY_QUERY))
        for command in commands:
            self._client.write(await self._run_command(command))

    async def _run_command(self, command: ConsoleCommand) -> bytes:
        """Run a command and return its rows and CommandComplete. Raises `ConsoleError`."""
        if command.verb == "show":
            return await self._show(command.table) + _build_command_complete("SHOW")
        if command.verb == "reload":
            return await self._reload() + _build_command_complete("RELOAD")
        self._status = _TRANSACTIONS.get(command.verb, self._status)
        return _build_command_complete(command.verb.upper())

    async def _reload(self) -> bytes:
        if not self._is_admin:
            raise ConsoleError("42501", "admin access needed", "Add the user to proxy.admin_users.")
        if self._status != m.IDLE:
            hint = "Use autocommit mode; console commands cannot be rolled back."
            raise ConsoleError("25001", "RELOAD cannot run inside a transaction block", hint)
        log.info("console.command", user=self.login.user, command="RELOAD")
        result = await self._console.reload()
        if isinstance(result, m.ErrorReport):
            raise ConsoleError(result.sqlstate, result.text, result.hint)
        return _encode_notices(result)

    async def _show(self, table: str) -> bytes:
        if table == "help":
            return m.ErrorReport("NOTICE", "00000", "Console usage", HELP).encode(m.NOTICE)
        if table not in TABLES:
            raise ConsoleError("42601", f"invalid command 'SHOW {table}', use SHOW HELP;")
        if table in _ADMIN_ONLY_TABLES and not self._is_admin:
            raise ConsoleError("42501", "admin access needed", "Add the user to proxy.admin_users.")
        rows, notices = await self._console.show(table)
        return _encode_notices(notices) + row_description(TABLES[table]) + data_rows(rows)


def _encode_notices(texts: list[str]) -> bytes:
    return b"".join(m.ErrorReport("NOTICE", "00000", text).encode(m.NOTICE) for text in texts)


def _build_command_complete(tag: str) -> bytes:
    return m.message(m.COMMAND_COMPLETE, tag.encode() + b"\0")
