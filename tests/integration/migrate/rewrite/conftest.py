from __future__ import annotations

import itertools
import subprocess
from collections.abc import AsyncIterator, Awaitable, Callable
from typing import Any

import psycopg
import pytest

from holdfast.migrate.context import MigrationContext
from holdfast.migrate.rewrite.steps import Rewrite
from holdfast.migrate.session import MigrationSession
from holdfast.migrate.types import Method, MigrationLimits, Operation
from holdfast.postgres.session import ClosableConnection
from tests.support.proxy.fixtures import bin_dir, shared_primary, template
from tests.support.proxy.servers import PASSWORD, USER, Server

__all__ = ["bin_dir", "shared_primary", "template"]

_numbers = itertools.count()


class Database:
    """An empty database, with sessions of its owner, who is not a superuser."""

    def __init__(self, server: Server) -> None:
        self.server = server
        self.name = f"rewrite_{next(_numbers)}"
        server.query(f"CREATE DATABASE {self.name} OWNER {USER}")
        self.dsn = f"host=127.0.0.1 port={server.port} dbname={self.name} user={USER} password='{PASSWORD}'"
        self.messages: list[str] = []
        self.on_message: Callable[[str], None] = lambda message: None
        self.context = MigrationContext(MigrationSession(self.dsn, MigrationLimits(), self._report))
        self.owner = psycopg.connect(self.dsn, autocommit=True)
        self.superuser = server.session(self.name)
        self._connections: list[ClosableConnection] = []

    def _report(self, message: str) -> None:
        self.messages.append(message)
        self.on_message(message)

    def execute(self, sql: str) -> None:
        self.owner.execute(sql.encode())

    def query(self, sql: str) -> list[tuple[Any, ...]]:
        """Return the result of a query without row-level security."""
        return self.superuser.execute(sql.encode()).fetchall()

    def execute_at(self, message: str, sql: str) -> None:
        """Run a statement once, when the migration reports a message that begins with ``message``."""

        def on_message(reported: str) -> None:
            if reported.startswith(message):
                self.on_message = lambda message: None
                self.execute(sql)

        self.on_message = on_message

    async def connect(self) -> ClosableConnection:
        self._connections.append(await ClosableConnection.connect(self.dsn, autocommit=True, prepare_threshold=None))
        return self._connections[-1]

    def rewrite(self, actions: str, table: str = "public.t", key: str = "1") -> Rewrite:
        return Rewrite(self.context, Operation(key, Method.REWRITE, (f"ALTER TABLE {table} {actions}",), table=table))

    def dump(self) -> list[str]:
        command = [str(self.server.bin_dir / "pg_dump"), "-s", "-N", "holdfast_migrate", "-U", "postgres", self.name]
        command += ["-h", str(self.server.home), "-p", str(self.server.port)]
        lines = subprocess.run(command, check=True, capture_output=True, text=True).stdout.splitlines()
        return [line for line in lines if not line.startswith(("\\restrict", "\\unrestrict"))]

    async def close(self) -> None:
        for connection in self._connections:
            await connection.close()
        await self.context.session.close()
        self.owner.close()
        self.superuser.close()
        self.server.query(f"DROP DATABASE {self.name} WITH (FORCE)")


DatabaseMaker = Callable[[], Awaitable[Database]]


@pytest.fixture
async def make_database(shared_primary: Server) -> AsyncIterator[DatabaseMaker]:
    made: list[Database] = []

    async def make() -> Database:
        made.append(database := Database(shared_primary))
        await database.context.session.transaction(database.context.progress.create)
        return database

    yield make
    for database in made:
        await database.close()


@pytest.fixture
async def database(make_database: DatabaseMaker) -> Database:
    return await make_database()
