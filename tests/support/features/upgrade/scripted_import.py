"""The source and the cluster of an import, whose sessions answer from scripts."""

import asyncio
from collections.abc import Callable, Iterator
from dataclasses import dataclass, field
from types import SimpleNamespace
from typing import Any
from unittest import mock

import pytest

from holdfast.features.upgrade.importing import objects, preflight, queries
from holdfast.features.upgrade.importing.source import SourceSession
from holdfast.features.upgrade.importing.types import ImportLogin, ImportState
from holdfast.features.upgrade.session import Rows, Session
from holdfast.features.upgrade.types import InstallationFacts

type Answer = Rows | Exception | Callable[..., Rows]
"""A function receives the session's database and the statement's parameters."""

DSN = "host=cluster password=admin"
LOGIN = ImportLogin("postgresql://app@source", "secret", "admin")


def list_databases(*names: str) -> Rows:
    return [(name, len(name), "app", "", -1, False, None, []) for name in names]


def list_roles(*names: str) -> Rows:
    return [(name, {"LOGIN": True}) for name in names]


@dataclass
class ScriptedServer:
    """A statement gets the answer of the last key of ``answers`` that it contains, or else no rows."""

    answers: dict[str, Answer]
    version: int = 170006
    defaults: dict[str, str] = field(default_factory=lambda: {"statement_timeout": "0", "role": "none"})
    statements: list[str] = field(default_factory=list)

    def count(self, part: str) -> int:
        return sum(part in statement for statement in self.statements)

    def answer(self, database: str, query: str, *values: object) -> Rows:
        self.statements.append(query)
        answer = next((answer for part, answer in reversed(self.answers.items()) if part in query), [])
        if isinstance(answer, Exception):
            raise answer
        return answer(database, *values) if callable(answer) else answer


class ScriptedImport:
    """A source that can be imported, with the role app and the databases postgres, which is empty, and shop."""

    def __init__(self) -> None:
        self.documents: dict[str, str] = {}
        """The stored state of each database of the cluster."""
        self.source = ScriptedServer(
            {
                "pg_control_system": [(7,)],
                "pg_database_size": [(1000,)],
                "AND NOT datallowconn ORDER BY oid": [("version",)],
                "SELECT datname FROM pg_database WHERE oid": [("shop",)],
                objects.DATABASES: list_databases("postgres", "shop"),
                objects.ROLES: list_roles("app"),
            }
        )
        self.cluster = ScriptedServer(
            {
                objects.HAS_STATE: lambda database: [(1,)] if database in self.documents else [],
                "SELECT document": lambda database: [(self.documents.get(database),)],
                "SET document": self._store,
            }
        )

    @property
    def state(self) -> ImportState:
        return ImportState.from_json(self.documents["postgres"].encode())

    def _store(self, database: str, document: str) -> Rows:
        self.documents[database] = document
        return []

    def find_server(self, session: Session) -> ScriptedServer:
        return self.source if isinstance(session, SourceSession) else self.cluster


@pytest.fixture
def servers() -> Iterator[ScriptedImport]:
    scripted = ScriptedImport()

    async def fetch(session: Session, query: str, *values: object) -> Rows:
        return scripted.find_server(session).answer(session.database, query, *values)

    async def connect(session: Session) -> SimpleNamespace:
        pgconn = SimpleNamespace(encrypt_password=lambda password, *_: b"hash of " + password)
        return SimpleNamespace(
            info=SimpleNamespace(server_version=scripted.find_server(session).version), pgconn=pgconn
        )

    async def read_defaults(session: Session, *names: str) -> dict[str, str]:
        return {name: scripted.find_server(session).defaults.get(name, "") for name in names}

    def read_installation(*_: object) -> Any:
        return asyncio.sleep(0, InstallationFacts(frozenset(), frozenset({"cube"}), {}))

    with (
        mock.patch.multiple(Session, fetch=fetch, connect=connect),
        mock.patch.multiple(
            SourceSession,
            try_replication=lambda session: fetch(session, "replication connection"),
            has_rows=lambda session, *_: fetch(session, "rows of extension"),
        ),
        mock.patch.multiple(preflight, read_defaults=read_defaults, read_installation=read_installation),
        mock.patch.object(queries, "read_defaults", read_defaults),
    ):
        yield scripted
