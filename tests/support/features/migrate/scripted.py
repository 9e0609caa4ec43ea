"""A database without a server, for real migration sessions in simulated time. It knows only transactions."""

import asyncio
import contextlib
import inspect
from collections.abc import Callable, Sequence
from types import SimpleNamespace
from typing import Any
from unittest import mock

import psycopg
import pytest
from psycopg.pq import TransactionStatus

from holdfast.features.migrate import session as session_module
from holdfast.features.migrate.session import MigrationSession
from holdfast.features.migrate.types import MigrationLimits
from tests.support.postgres.scripted import Rows

type Answer = Rows | BaseException | Callable[..., Any]
"""A function receives the statement's parameters, and may be asynchronous."""

PID = 77
PROBE = "pg_logical_emit_message"


def in_turn(*answers: Answer) -> Answer:
    """Return an answer that consists of the next of ``answers`` each time. The last one remains."""
    rest = list(answers)

    def answer(*parameters: object) -> object:
        current = rest.pop(0) if len(rest) > 1 else rest[0]
        return current(*parameters) if callable(current) else current

    return answer


def after(duration_s: float, answer: Rows | BaseException | None = None) -> Answer:
    return lambda *_: asyncio.sleep(duration_s, answer or [])


class ScriptedDatabase:
    """The database shop. A statement gets the answer of the last key of ``answers`` that it contains, or no rows."""

    def __init__(self) -> None:
        self.statements: list[str] = []
        self.committed: list[str] = []
        self.messages: list[str] = []
        self.statuses: dict[int, str | None] = {}
        self.connections: list[_Connection] = []
        self.is_down = False
        self.options = ""
        self.parameters = {"standard_conforming_strings": "on"}
        self.answers: dict[str, Answer] = {
            "SELECT pg_catalog.pg_backend_pid()": [(PID,)],
            "current_setting(%s), pg_catalog.set_config": [("", "")],
            "SELECT datname, oid, current_user": [("shop", 5, "app")],
            "AS settings (name)": [("search_path", "public")],
            "pg_walfile_name": [("00000010",)],
            "pg_current_wal_insert_lsn": lambda: [(len(self.statements),)],
            "pg_my_temp_schema": [(False,)],
            "pg_xact_status": lambda xid: [(self.statuses[xid],)],
            "pg_current_xact_id()": self._assign_xid,
        }

    async def connect(self, *_: object, **__: object) -> _Connection:
        if self.is_down:
            raise psycopg.OperationalError("refused")
        self.connections.append(_Connection(self))
        return self.connections[-1]

    async def open_session(self, **limits: Any) -> MigrationSession:
        session = MigrationSession("", MigrationLimits(**limits), self.messages.append)
        await session.open()
        return session

    def count(self, part: str) -> int:
        return sum(part in statement for statement in self.statements)

    def _assign_xid(self) -> Rows:
        xid = 700 + len(self.statuses)
        self.statuses[xid] = "in progress"
        return [(xid, PID)]

    def end_transaction(self, status: str) -> None:
        self.statuses |= {xid: status for xid, old in self.statuses.items() if old == "in progress"}


class _Connection:
    def __init__(self, database: ScriptedDatabase) -> None:
        self.closed = False
        self.broken = False
        self.info = SimpleNamespace(
            transaction_status=TransactionStatus.IDLE,
            options=database.options,
            parameter_status=database.parameters.get,
            server_version=170006,
            dbname="shop",
            user="app",
        )
        self._database = database
        self._pending: list[str] = []

    def add_notice_handler(self, handler: object) -> None:
        """Do nothing."""

    remove_notice_handler = add_notice_handler

    def transaction(self, **_: object) -> contextlib.nullcontext[None]:
        return contextlib.nullcontext()

    async def close(self) -> None:
        self._end("aborted")
        self.closed = True
        self.info.transaction_status = TransactionStatus.UNKNOWN

    def _end(self, status: str) -> None:
        if self.info.transaction_status in (TransactionStatus.INTRANS, TransactionStatus.INERROR):
            self._database.end_transaction(status)
        self._database.committed += self._pending if status == "committed" else []
        self._pending = []
        self.info.transaction_status = TransactionStatus.IDLE

    async def execute(self, query: bytes | str, parameters: Sequence[Any] | None = None) -> SimpleNamespace:
        if self.closed:
            raise psycopg.OperationalError("closed")
        text = query.decode() if isinstance(query, bytes) else query
        self._database.statements.append(text)
        if text.startswith("ROLLBACK TO"):
            self.info.transaction_status = TransactionStatus.INTRANS
        if self.info.transaction_status is TransactionStatus.INERROR and text != "ROLLBACK":
            raise psycopg.errors.InFailedSqlTransaction
        if text.startswith("BEGIN") and not text.endswith("COMMIT"):
            self.info.transaction_status = TransactionStatus.INTRANS
        answers = self._database.answers
        answer: Any = next((answer for part, answer in reversed(answers.items()) if part in text), [])
        answer = answer(*(parameters or ())) if callable(answer) else answer
        answer = await answer if inspect.isawaitable(answer) else answer
        if isinstance(answer, BaseException):
            if type(answer) is psycopg.OperationalError:
                await self.close()
            elif self.info.transaction_status is TransactionStatus.INTRANS:
                self.info.transaction_status = TransactionStatus.INERROR
            raise answer
        self._pending.append(text)
        if text == "COMMIT" or self.info.transaction_status is TransactionStatus.IDLE:
            self._end("committed")
        elif text == "ROLLBACK":
            self._end("aborted")
        return SimpleNamespace(rowcount=len(answer), fetchall=lambda: asyncio.sleep(0, answer))


@pytest.fixture
def database(monkeypatch: pytest.MonkeyPatch) -> ScriptedDatabase:
    scripted = ScriptedDatabase()
    monkeypatch.setattr(session_module, "ClosableConnection", mock.Mock(connect=scripted.connect))
    return scripted
