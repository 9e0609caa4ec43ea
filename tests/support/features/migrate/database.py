"""Fixtures: databases on one server that `holdfast migrate` and psql change side by side."""

import asyncio
import secrets
import subprocess
from collections.abc import AsyncIterator, Awaitable, Callable, Iterator
from dataclasses import dataclass, field
from typing import Any
from unittest import mock

import psycopg
import pytest

from holdfast.api.client import ClusterClient
from holdfast.features.migrate import operations
from holdfast.features.migrate.operations import Migration, MigrationTarget, open_migration
from holdfast.features.migrate.scratch import ScratchServer, open_scratch_server
from holdfast.features.migrate.types import MigrationLimits, MigrationResult
from holdfast.postgres import subscription_trigger
from holdfast_lab.memory_dcs import MemoryDcs
from tests.support.dcs.cluster_client import create_client
from tests.support.proxy.servers import USER, Server


@dataclass
class Database:
    """A database in which every table with rows counts as large."""

    server: Server
    scratch: ScratchServer
    cluster: ClusterClient
    name: str = field(default_factory=lambda: f"db_{secrets.token_hex(4)}")
    limits: MigrationLimits = field(default_factory=lambda: MigrationLimits(large_table_bytes=0))
    messages: list[str] = field(default_factory=list)
    user: str = USER
    hooks: dict[str, Callable[[], object]] = field(default_factory=dict)
    """Functions that are called once, when a message starts with their key."""

    @property
    def dsn(self) -> str:
        return f"host={self.server.home} port={self.server.port} user={self.user} dbname={self.name}"

    def create(self, template: str = "template0") -> None:
        self.server.query(f"CREATE DATABASE {self.name} OWNER {USER} TEMPLATE {template}", "postgres")

    def copy(self) -> Database:
        other = Database(self.server, self.scratch, self.cluster)
        other.create(self.name)
        return other

    def query(self, sql: str, user: str | None = None) -> list[tuple[Any, ...]]:
        with psycopg.connect(self.dsn, user=user or self.user, autocommit=True) as connection:
            cursor = connection.execute(sql.encode())
            return cursor.fetchall() if cursor.rownumber is not None else []

    def psql(self, script: str) -> None:
        command = [str(self.server.bin_dir / "psql"), "-Xq", "-v", "ON_ERROR_STOP=1", self.dsn]
        done = subprocess.run(command, input=script, capture_output=True, text=True, check=False)
        assert done.returncode == 0, done.stderr

    def dump(self) -> list[str]:
        """Return the lines of the schema, followed by the sorted rows."""
        command = [str(self.server.bin_dir / "pg_dump"), "--inserts", f"{self.dsn} user=postgres"]
        lines = subprocess.run(command, capture_output=True, text=True, check=True).stdout.splitlines()
        schema = [line for line in lines if not line.startswith(("\\", "INSERT "))]
        return schema + sorted(line for line in lines if line.startswith("INSERT "))

    async def call(self, action: Callable[[Migration], Awaitable[MigrationResult]], **options: Any) -> MigrationResult:
        target = MigrationTarget(self.cluster, self.dsn, self.limits, self._report, scratch=self.scratch, **options)
        async with open_migration(target) as migration:
            return await action(migration)

    async def run(self, script: str, **options: Any) -> MigrationResult:
        return await self.call(lambda migration: migration.run("file.sql", script, **options))

    async def abort(self) -> MigrationResult:
        return await self.call(lambda migration: migration.abort())

    def _report(self, message: str) -> None:
        self.messages.append(message)
        for key in [key for key in self.hooks if message.startswith(key)]:
            self.hooks.pop(key)()


@pytest.fixture(scope="module")
def server(template: Server) -> Iterator[Server]:
    started = Server(template.home, f"m{secrets.token_hex(3)}", template.bin_dir)
    started.copy(template)
    started.start()
    started.query(f"GRANT other TO {USER}", "postgres")
    yield started
    started.kill()


@pytest.fixture(scope="module")
def scratch(server: Server) -> Iterator[ScratchServer]:
    with psycopg.connect(host=str(server.home), port=server.port, user="postgres") as connection:
        context = open_scratch_server(connection.info.server_version // 10000, server.bin_dir)
    with asyncio.Runner(loop_factory=asyncio.new_event_loop) as runner:
        yield runner.run(context.__aenter__())
        runner.run(context.__aexit__(None, None, None))


@pytest.fixture
async def db(server: Server, scratch: ScratchServer, monkeypatch: pytest.MonkeyPatch) -> AsyncIterator[Database]:
    monkeypatch.setattr(operations, "require_operator_right", mock.AsyncMock())
    database = Database(server, scratch, create_client(MemoryDcs("main")))
    database.create()
    database.query(subscription_trigger._CREATE, "postgres")  # as in a cluster that subscribes
    yield database
    await database.cluster.close()
