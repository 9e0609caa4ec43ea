"""A PostgreSQL server for a simulated event loop. It also answers the queries that the proxy sends on its own.

A SELECT returns the name of its node, so a client can tell which server has answered.
"""

import asyncio
import itertools
import json
import re
import zlib
from collections import deque
from collections.abc import Iterator
from dataclasses import dataclass, field
from types import SimpleNamespace
from typing import Any, NamedTuple

from holdfast.core.pgwire import messages as m
from holdfast.core.pgwire.frames import HEADER_BYTES, FrameDecoder
from holdfast.core.sql.script import split_statements
from holdfast.proxy.pool.server_connection import ROLE_CHECK_SQL, ServerConnection
from holdfast.proxy.protocol.statement_descriptions import CHANGED_MARKER

ROUND_TRIP_S = 0.001
INT4, INT8, TEXT = 23, 20, 25
STATE_QUERY, CATALOG_QUERY, SEQUENCE_QUERY = "<state>", "<catalog>", "<sequences>"
"""The entries of `SimulatedServer.log` for the queries of the proxy."""
SEQUENCE_OID = "16500"

_PARAMETERS = {
    "server_version": "18.0",
    "standard_conforming_strings": "on",
    "TimeZone": "UTC",
    "DateStyle": "ISO, MDY",
}
_WRITES = ("insert", "update", "delete", "create", "alter", "drop")
_RETURNS_ROWS = re.compile(r"(/\*.*?\*/ )?(select|show|with|table|fetch|execute)\b", re.IGNORECASE)
_SET = re.compile(r"""set (?:session )?"?([\w."]+?)"?(?: =| to)? '?(.*?)'?""", re.IGNORECASE)
_SET_CONFIG = re.compile(r"set_config\('([\w.]+)', '(\w*)', false\)")
_INSPECTION_SEPARATOR = m.close_statement(b"holdfast_inspection")
_INSPECTION = 0
"""The message type for a whole transaction of the proxy's queries. Answering each message would be much slower."""
_INSPECTED = re.compile(rb"holdfast_inspection\0((?:SHOW|SELECT|WITH|DO|(?i:set) (?!/\*))[^\0]*)\0\0\0B....", re.DOTALL)

Rows = list[list[str]]


class _StatementError(Exception):
    """An error that the backend reports to its client."""

    def __init__(self, sqlstate: str, text: str = "failed", routine: str | None = None) -> None:
        self.report = m.ErrorReport("ERROR", sqlstate, text, routine=routine)


class _Prepared(NamedTuple):
    sql: str
    result_type: int
    is_from_sql: bool = False
    parameter_types: bytes = b""


@dataclass(eq=False)
class SimulatedServer:
    """One node. Tests change its attributes at any time."""

    name: str
    port: int
    functions: dict[str, str]
    """The source of each user-defined function. A statement that names one has their effects on the session."""
    upstream: SimulatedServer | None = None
    parameters: dict[str, str] = field(default_factory=_PARAMETERS.copy)
    role_defaults: str = ""
    default_isolation: str = "read committed"
    result_type: int = INT4
    """The type of every result column."""
    errors: dict[str, str] = field(default_factory=dict)
    """The SQLSTATE for the statements whose entry in `log` contains a key."""
    delays_s: dict[str, float] = field(default_factory=dict)
    """Likewise, their duration."""
    snapshots: set[str] = field(default_factory=set)
    sequence: Iterator[int] = field(default_factory=lambda: itertools.count(101))
    login_s: float = 0.0
    sample_s: float = ROUND_TRIP_S
    """The time that its agent takes for a WAL sample."""
    accepts_logins: bool = True
    inserted_lsn: int = 1000
    flushed_lsn: int = 1000
    log: list[str] = field(default_factory=list)
    sent_s: dict[str, float] = field(default_factory=dict)
    """The time at which the proxy has last sent each entry of `log` to an idle backend."""
    backends: list[SimulatedBackend] = field(default_factory=list)
    _paused_lsn: int | None = None

    @property
    def replayed_lsn(self) -> int:
        return self._paused_lsn or (self.upstream or self).flushed_lsn

    @property
    def open_backends(self) -> list[SimulatedBackend]:
        return [backend for backend in self.backends if not backend.is_closing()]

    def pause_replay(self) -> None:
        self._paused_lsn = self.replayed_lsn

    def resume_replay(self) -> None:
        self._paused_lsn = None

    def write_wal(self) -> None:
        self.inserted_lsn += 100
        self.flush_wal()

    def flush_wal(self) -> None:
        self.flushed_lsn = self.inserted_lsn

    def take_log(self) -> list[str]:
        log, self.log = self.log, []
        return log

    def terminate_backends(self) -> None:
        for backend in self.open_backends:
            backend.abort()


class SimulatedBackend(asyncio.Transport):
    """The transport of a `ServerConnection`, and the server process behind it."""

    def __init__(self, server: SimulatedServer, connection: ServerConnection, startup: dict[str, str]) -> None:
        super().__init__({"socket": SimpleNamespace(family=None)})
        self.server = server
        self.connection = connection
        self.settings: dict[str, str] = {}
        self.state: set[tuple[str, str]] = set()
        """The kind and name of each lock, channel and temporary object."""
        self.prepared: dict[bytes, _Prepared] = {}
        self.last_value: int | None = None
        self.status = m.IDLE
        self.flush_count = self.sync_count = 0
        self.log: list[str] = []
        self._defaults = {
            **server.parameters,
            "in_hot_standby": "off" if server.upstream is None else "on",
            "application_name": startup.get("application_name", ""),
            "default_transaction_read_only": startup.get("default_transaction_read_only", "off"),
        }
        self._reported = dict(self._defaults)
        self._merged: dict[str, dict[str, int]] = {}
        self._portals: dict[bytes, tuple[str, tuple[bytes | None, ...]]] = {}
        self._decoder = FrameDecoder()
        self._input: deque[tuple[int, bytes]] = deque()
        self._output = b""
        self._is_skipping = self._is_closed = self._is_paused = self._has_locked_sequence = False
        self._unread = b""
        self._task: asyncio.Task[None] | None = None
        self._sleep: asyncio.Future[None] | None = None
        server.backends.append(self)
        connection.process_id = 100 * server.port + len(server.backends)
        connection.parameters.update(self._reported)
        connection.connection_made(self)

    def write(self, data: bytes | bytearray | memoryview[Any]) -> None:
        data = bytes(data)
        if data.startswith(_INSPECTION_SEPARATOR):
            self._input += ((_INSPECTION, data), (m.SYNC, b""))
        else:
            buffer, frames = self._decoder.feed(data)
            self._input += ((kind, buffer[start + HEADER_BYTES : end]) for kind, start, end in frames)
        if self._task is None and self._input and not self._is_closed:
            self._task = asyncio.create_task(self._serve())
            self._task.add_done_callback(lambda task: task.cancelled() or task.result())

    def is_closing(self) -> bool:
        return self._is_closed

    def close(self) -> None:
        self.abort()

    def abort(self) -> None:
        if not self._is_closed:
            self._is_closed = True
            asyncio.get_running_loop().call_soon(self.connection.connection_lost, None)

    def pause_reading(self) -> None:
        self._is_paused = True

    def resume_reading(self) -> None:
        self._is_paused = False
        asyncio.get_running_loop().call_soon(self.send, b"")

    def send(self, data: bytes) -> None:
        self._unread += data
        if self._unread and not (self._is_paused or self._is_closed):
            data, self._unread = self._unread, b""
            self.connection.data_received(data)

    def cancel(self) -> None:
        """Cancel the running statement, if it has a duration."""
        if self._sleep is not None and not self._sleep.done():
            self._sleep.set_exception(_StatementError("57014"))

    async def _serve(self) -> None:
        await asyncio.sleep(ROUND_TRIP_S)
        while self._input and not self._is_closed:
            kind, body = self._input.popleft()
            is_skipped = self._is_skipping and kind != m.SYNC
            try:
                if not is_skipped:
                    await self._handle(kind, body)
            except _StatementError as error:
                self._output += error.report.encode()
                self._is_skipping = kind not in (m.QUERY, m.FUNCTION_CALL)
                self.status = m.IDLE if self.status == m.IDLE else m.IN_FAILED_TRANSACTION
            if kind in (m.QUERY, m.SYNC, m.FUNCTION_CALL) and not is_skipped:
                self._end_batch()
            if kind in (m.QUERY, m.SYNC, m.FUNCTION_CALL, m.FLUSH) or self._is_skipping:
                asyncio.get_running_loop().call_soon(self.send, self._output)
                self._output = b""
        self._task = None

    def _end_batch(self) -> None:
        self._is_skipping = False
        self._has_locked_sequence &= self.status != m.IDLE
        for name, reported in self._reported.items():
            if (value := self._show(name)) != reported:
                self._reported[name] = value
                self._output += m.parameter_status(name, value)
        self._output += m.ready_for_query(self.status)

    async def _handle(self, kind: int, body: bytes) -> None:
        name, _, rest = body.partition(b"\0")
        if kind == _INSPECTION:
            for statement in _INSPECTED.finditer(body):
                self._send_rows(await self._inspect(statement[1].decode(), body[statement.end() :]))
        elif kind == m.QUERY:
            self.prepared.pop(b"", None)
            await self._query(name)
        elif kind == m.PARSE:
            sql, _, types = rest.partition(b"\0")
            self._prepare(name, _Prepared(sql.decode().strip(), self.server.result_type, parameter_types=types))
            self._output += m.message(m.PARSE_COMPLETE)
        elif kind == m.BIND:
            bind = m.read_bind(body)
            self._portals[name] = self._plan(bind.statement), bind.values
            self._output += m.message(m.BIND_COMPLETE)
        elif kind == m.DESCRIBE and name.startswith(b"S"):
            description = self._describe(self._find(name[1:]).sql)
            self._output += m.message(m.PARAMETER_DESCRIPTION, b"\0\0") + description
        elif kind == m.DESCRIBE:
            self._output += self._describe(self._portals[name[1:]][0])
        elif kind == m.EXECUTE:
            await self._execute(*self._portals[name])
        elif kind == m.CLOSE:
            if name.startswith(b"S"):
                self.prepared.pop(name[1:], None)
            self._output += m.message(m.CLOSE_COMPLETE)
        elif kind == m.FUNCTION_CALL:
            await self._begin_statement(f"<call {int.from_bytes(body[:4])}>")
            self._output += m.message(m.FUNCTION_RESULT, b"\xff\xff\xff\xff")
        self.flush_count += kind == m.FLUSH
        self.sync_count += kind == m.SYNC

    async def _query(self, text: bytes) -> None:
        if text.decode() == ROLE_CHECK_SQL:
            recovery = "f" if self.server.upstream is None else "t"
            settings = ["notice", "warning", "C", "on", self.server.default_isolation, "180000"]
            self._send_rows(
                [*([s] for s in settings), [recovery, f"{self.connection.target.epoch:08X}", "0/1", "f", "1"]]
            )
        elif b"r.rolsuper or" in text:
            self._send_rows([["1", "role", "database", "t"]])
        elif b"setconfig from pg_db_role_setting" in text:
            self._send_rows([[self.server.role_defaults]])
        else:
            for statement in split_statements(text):
                sql = statement.sql.decode().strip()
                await self._execute(sql, (), describes=True)

    def _prepare(self, name: bytes, statement: _Prepared) -> None:
        self._check_not_failed(statement.sql)
        if name and name in self.prepared:
            raise _StatementError("42P05")
        if sqlstate := self.server.errors.get(f"<parse> {statement.sql}"):
            self.prepared.pop(name, None)
            raise _StatementError(sqlstate)
        self.prepared[name] = statement

    def _find(self, name: bytes) -> _Prepared:
        if name not in self.prepared:
            raise _StatementError("26000", f'prepared statement "{name.decode()}" does not exist')
        statement = self.prepared[name]
        self._check_not_failed(statement.sql)
        if statement.result_type != self.server.result_type and statement.sql.startswith("select"):
            raise _StatementError("0A000", "cached plan must not change result type", "RevalidateCachedQuery")
        return statement

    def _plan(self, name: bytes) -> str:
        sql = self._find(name).sql
        if CHANGED_MARKER.decode() in sql:
            raise _StatementError("22P02", CHANGED_MARKER.decode())
        return sql

    def _check_not_failed(self, sql: str) -> None:
        if self.status == m.IN_FAILED_TRANSACTION and not sql.lower().startswith(("rollback", "commit")):
            raise _StatementError("25P02")

    def _describe(self, sql: str) -> bytes:
        column = b"\0\1c\0" + bytes(6) + self.server.result_type.to_bytes(4) + bytes(8)
        return m.message(m.ROW_DESCRIPTION, column) if _RETURNS_ROWS.match(sql) else m.message(m.NO_DATA)

    def _send_rows(self, rows: Rows) -> None:
        for row in rows:
            values = b"".join(len(value).to_bytes(4) + value.encode() for value in row)
            self._output += m.message(m.DATA_ROW, len(row).to_bytes(2) + values)

    async def _begin_statement(self, entry: str) -> None:
        self.server.log.append(entry)
        self.log.append(entry)
        self.server.sent_s[entry] = asyncio.get_running_loop().time() - ROUND_TRIP_S
        if delay_s := sum(value for key, value in self.server.delays_s.items() if key in entry):
            self._sleep = asyncio.get_running_loop().create_future()
            await asyncio.wait([self._sleep], timeout=delay_s)
            if self._sleep.done():
                self._sleep.result()
            self._sleep = None
        for key, sqlstate in self.server.errors.items():
            if key in entry:
                raise _StatementError(sqlstate)

    async def _execute(self, sql: str, values: tuple[bytes | None, ...], *, describes: bool = False) -> None:
        self._check_not_failed(sql)
        if "DECLARE saved jsonb" in sql:
            rows, tag = self._merge_sequence_values(sql), "DO"
        else:
            if not sql.startswith(("RESET /* holdfast */", "SET application_name")):
                await self._begin_statement(sql)
            for number, value in enumerate(values, 1):
                sql = sql.replace(f"${number}", f"'{(value or b'').decode()}'")
            rows, tag = self.run(sql)
        if describes and rows:
            self._output += self._describe("select")
        self._send_rows(rows)
        self._output += m.message(m.COMMAND_COMPLETE, tag.encode() + b"\0")

    def run(self, sql: str) -> tuple[Rows, str]:
        """Execute a statement, and return its rows and its command tag."""
        sql = re.sub(r"/\*.*?\*/ ?", "", sql).strip()
        words = sql.lower().split()
        command = words[0]
        if command in ("begin", "start", "commit", "rollback"):
            return [], self._control_transaction(words)
        if command in _WRITES and self.server.upstream is not None:
            raise _StatementError("25006")
        if command in _WRITES:
            self.server.write_wal()
        if command == "execute":
            return self.run(self._plan(words[1].encode()))
        if command in ("explain", "create") and "execute" in words:
            self._plan(words[-1].encode())
        if command == "prepare":
            self._prepare(words[1].encode(), _Prepared(sql.split(maxsplit=3)[3], self.server.result_type, True))
        elif command == "do" and (raised := re.search(r"errcode\W+(\w{5})", sql, re.IGNORECASE)):
            raise _StatementError(raised[1])
        elif command != "create" or words[1] != "function":
            self._apply_effects(sql, words)
        if _RETURNS_ROWS.match(sql):
            return [[self._evaluate(sql, words)]], "SELECT 1"
        has_long_tag = command in ("create", "alter", "drop", "discard")
        tag = " ".join(word for word in words[: 1 + has_long_tag]).replace("temp", "table")
        return [], "INSERT 0 1" if command == "insert" else tag.upper()

    def _control_transaction(self, words: list[str]) -> str:
        has_failed = self.status == m.IN_FAILED_TRANSACTION
        if "holdfast_server_connection_lost" in words:
            raise _StatementError("3B001")
        if words[0] in ("begin", "start"):
            self.status = m.IN_TRANSACTION
            return "BEGIN" if words[0] == "begin" else "START TRANSACTION"
        self.status = m.IN_TRANSACTION if "to" in words or "chain" in words else m.IDLE
        return "ROLLBACK" if has_failed else words[0].upper()

    def _apply_effects(self, sql: str, words: list[str]) -> None:
        if words[:3] == ["set", "transaction", "snapshot"]:
            if sql.split("'")[1] not in self.server.snapshots:
                raise _StatementError("22023")
        elif (assignment := _SET.fullmatch(sql)) and words[1] not in ("local", "transaction"):
            self.settings[assignment[1].replace('"', "").lower()] = assignment[2]
        elif words == ["reset", "all"]:
            self.settings.clear()
        elif words[0] == "reset":
            self.settings.pop(words[1], None)
        elif words[0] == "deallocate":
            del self.prepared[words[1].encode()]
        elif words[0] == "discard" or ("DISCARD SEQUENCES" in sql and not self._has_locked_sequence):
            self.last_value = None
        self.settings.update(_SET_CONFIG.findall(sql))
        for added, removed, entry in (
            ("advisory_lock", "advisory_unlock", ("lock", "")),
            ("create temp", "drop table", ("temporary", "")),
            ("listen", "unlisten", ("listen", "jobs")),
        ):
            if removed in sql:
                self.state.discard(entry)
            elif added in sql:
                self.state.add(entry)
        if "nextval(" in sql:
            self.last_value = next(self.server.sequence)
            self._has_locked_sequence = True
        for name, source in list(self.server.functions.items()):
            for statement in source.split(";") if re.search(rf"\b{name}\b", sql) else ():
                self._apply_effects(statement.strip(), statement.split())

    def _show(self, name: str) -> str:
        return self.settings.get(name.lower(), self._defaults.get(name, ""))

    def _evaluate(self, sql: str, words: list[str]) -> str:
        if words[0] == "show":
            return self._show(sql.split()[1])
        if "pg_backend_pid" in sql:
            return str(self.connection.process_id)
        if not (call := re.search(r"lastval\(|currval\(", sql)):
            return self.server.name
        tag = re.search(r"jsonb, '(\d+)'", sql)
        value = self.last_value or self._merged.get(tag[1] if tag else "", {}).get("last")
        if value is None:
            routine = "lastval" if call[0] == "lastval(" else "currval_oid"
            name = re.findall(r"currval\('(\w+)", sql)
            raise _StatementError("55000", f"{name} is not yet defined in this session", routine)
        return str(value)

    def _merge_sequence_values(self, sql: str) -> Rows:
        saved, tag = re.findall(r"saved jsonb := '(.*?)';.*jsonb_build_object\('(\d+)'", sql, re.DOTALL)[0]
        own = {} if self.last_value is None else {"last": self.last_value, SEQUENCE_OID: self.last_value}
        self._merged = {tag: json.loads(saved) | own | {"checksum": 1}}
        return []

    async def _inspect(self, sql: str, bind_body: bytes) -> Rows:
        if sql.startswith("DO"):
            return self._merge_sequence_values(sql)
        if sql.lower().startswith("set"):
            return self.run(sql)[0]
        if sql.endswith("holdfast.sequence_values"):
            return [[json.dumps(self._merged)]]
        if sql.startswith("SHOW"):
            return [[{"role": "none", "client_min_messages": "notice"}.get(sql.split()[-1], "0")]]
        if "pg_snapshot_xmin" in sql:
            return [["1"]]
        if "'initial role'" in sql:
            return [["initial role", "", "app"]]
        values = [
            (value or b"").decode() for value in m.read_data_row(bind_body[len(b"\0holdfast_inspection\0\0\0") :])
        ]
        if "pg_show_all_settings" in sql:
            await self._begin_statement(STATE_QUERY)
            return self._list_state(values[0].strip("{}").split(","))
        if "current_setting(name, true)" in sql:
            names = values[0].strip("{}").split(",")
            return [["current", n, self.settings[n]] for n in names if n in self.settings and values[1] == "current"]
        if sql.startswith("SELECT /* holdfast */ seqrelid"):
            await self._begin_statement(SEQUENCE_QUERY)
            self.server.log[-1] += sql.rpartition("LIMIT")[2]
            return [[SEQUENCE_OID, "ids"]]
        return await self._read_catalog(sql, values)

    def _list_state(self, names: list[str]) -> Rows:
        rows = [["set", name, value] for name, value in self.settings.items() if "." not in name]
        rows += (["default", name, ""] for name in names if name not in self.settings and "." not in name)
        rows += (["prepared", name.decode(), ""] for name, statement in self.prepared.items() if statement.is_from_sql)
        return rows + [[kind, name, ""] for kind, name in sorted(self.state)]

    async def _read_catalog(self, sql: str, values: list[str]) -> Rows:
        functions = self.server.functions
        if "builtin AS" in sql:
            return [[name, name, "", source] for name, source in functions.items() if f'"{name}"' in values[0]]
        await self._begin_statement(CATALOG_QUERY)
        versions = [[name, "1", "1", str(zlib.crc32(source.encode()))] for name, source in functions.items()]
        return [*versions, ["", "true", "", ""]]
