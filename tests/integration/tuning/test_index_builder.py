"""Concurrent index builds on a real server: effect on writers, and cleanup after failure."""

from __future__ import annotations

import asyncio
import sys
from collections.abc import AsyncIterator

import psycopg
import pytest

from holdfast.model.errors import PostgresError
from holdfast.tuning.advisor.build_rules import IndexBuildProgress, build_index_name
from holdfast.tuning.advisor.index_builder import BuildYieldedError, IndexBuilder
from holdfast.tuning.advisor.proposal import is_covered
from holdfast.tuning.advisor.types import IndexProposal
from tests.support.postgres.lab import DEADLINE_S, PASSWORD, Lab
from tests.support.project_files import ROOT

pytestmark = pytest.mark.live

DATABASE = 'a "b" / c'
PROPOSAL = IndexProposal(DATABASE, "public", 'The "Order"', ("customer no", "at"), 100, 1, 0)
NAME = build_index_name(PROPOSAL)


@pytest.fixture
async def shop(lab: Lab) -> AsyncIterator[IndexBuilder]:
    await lab.primary("a")
    await lab.execute("a", 'CREATE DATABASE "a ""b"" / c"')
    async with IndexBuilder.open(superuser(lab)) as builder, await client(lab) as connection:
        await connection.execute('CREATE TABLE "The ""Order""" (id serial, "customer no" int, at int)')
        await connection.execute('INSERT INTO "The ""Order""" SELECT i, i, i FROM generate_series(1, 1000) i')
        yield builder


def superuser(lab: Lab) -> str:
    settings = lab.settings_of("a")
    return psycopg.conninfo.make_conninfo(
        host=settings.host, port=settings.port, user="postgres", password=PASSWORD, dbname=DATABASE
    )


async def client(lab: Lab) -> psycopg.AsyncConnection[tuple[object, ...]]:
    settings = lab.settings_of("a")
    return await psycopg.AsyncConnection.connect(
        host=settings.host, port=settings.port, user="postgres", password=PASSWORD, dbname=DATABASE, autocommit=True
    )


async def has_index(shop: IndexBuilder) -> bool:
    table = await shop.describe_table("public", 'The "Order"')
    assert table is not None
    return is_covered(table, PROPOSAL.columns)


class ProgressRecorder:
    """Progress callback that lets a test wait for a build phase."""

    def __init__(self) -> None:
        self.phase = ""
        self._changed = asyncio.Event()

    def __call__(self, progress: IndexBuildProgress) -> None:
        self.phase = progress.phase
        self._changed.set()

    async def until(self, phase: str) -> None:
        async with asyncio.timeout(DEADLINE_S):
            while phase not in self.phase:
                self._changed.clear()
                await self._changed.wait()


async def test_build_handles_names_that_need_quoting(shop: IndexBuilder) -> None:
    assert DATABASE in await shop.list_databases()
    assert not await has_index(shop)
    await shop.build(PROPOSAL, NAME, lambda progress: None)
    assert await has_index(shop)
    assert await shop.list_invalid_indexes() == []
    with pytest.raises(PostgresError, match="already exists"):
        await shop.build(PROPOSAL, NAME, lambda progress: None)
    assert await has_index(shop)


async def test_waiting_build_allows_writes_and_cleans_up_when_cancelled(shop: IndexBuilder, lab: Lab) -> None:
    async with await client(lab) as old, await client(lab) as writer:
        await old.execute("BEGIN")
        await old.execute('INSERT INTO "The ""Order""" (at) VALUES (1)')
        recorder = ProgressRecorder()
        building = asyncio.create_task(shop.build(PROPOSAL, NAME, recorder))
        await recorder.until("waiting for writers")
        await writer.execute("SET lock_timeout = '100ms'")
        await writer.execute('INSERT INTO "The ""Order""" (at) VALUES (2)')
        building.cancel()
        await old.execute("COMMIT")
        with pytest.raises(asyncio.CancelledError):
            await building
    async with await client(lab) as connection:
        leftovers = await (
            await connection.execute("SELECT relname FROM pg_class WHERE relname = %s", (NAME,))
        ).fetchall()
    assert leftovers == []


async def test_build_yields_to_ddl_that_would_block_writers(shop: IndexBuilder, lab: Lab) -> None:
    async with await client(lab) as old, await client(lab) as alters, await client(lab) as writer:
        await old.execute("BEGIN ISOLATION LEVEL REPEATABLE READ")
        await old.execute("SELECT count(*) FROM pg_class")
        recorder = ProgressRecorder()
        building = asyncio.create_task(shop.build(PROPOSAL, NAME, recorder))
        await recorder.until("waiting for old snapshots")
        altering = asyncio.create_task(alters.execute('ALTER TABLE "The ""Order""" ADD COLUMN more int'))
        with pytest.raises(BuildYieldedError):
            async with asyncio.timeout(DEADLINE_S):
                await building
        await altering
        await writer.execute('INSERT INTO "The ""Order""" (at) VALUES (2)')
        await old.execute("COMMIT")
    assert not await has_index(shop)
    assert await shop.list_invalid_indexes() == []


COMMAND = """
import asyncio, sys
from holdfast.tuning.advisor.index_builder import IndexBuilder
from tests.integration.tuning.test_index_builder import DATABASE, NAME, PROPOSAL

async def build() -> None:
    async with IndexBuilder.open(sys.stdin.readline()) as builder:
        await builder.build(PROPOSAL, NAME, lambda progress: print(progress.phase, flush=True))

asyncio.run(build())
"""


@pytest.mark.extended
async def test_server_aborts_build_when_builder_is_killed(shop: IndexBuilder, lab: Lab) -> None:
    async with await client(lab) as old:
        await old.execute("BEGIN")
        await old.execute('INSERT INTO "The ""Order""" (at) VALUES (1)')
        builder = await asyncio.create_subprocess_exec(
            sys.executable, "-c", COMMAND, cwd=ROOT, stdin=asyncio.subprocess.PIPE, stdout=asyncio.subprocess.PIPE
        )
        assert builder.stdin is not None
        assert builder.stdout is not None
        builder.stdin.write(superuser(lab).encode() + b"\n")
        async with asyncio.timeout(DEADLINE_S):
            while b"waiting for writers" not in await builder.stdout.readline():
                pass
            assert await shop.list_invalid_indexes() == []  # the build is still in progress
            builder.kill()
            await builder.wait()
            while not (leftovers := await shop.list_invalid_indexes()):  # noqa: ASYNC110
                await asyncio.sleep(0.1)  # the server checks the client connection every two seconds
        await old.execute("COMMIT")
    assert [left.name for left in leftovers] == [NAME]
    await shop.drop_invalid(leftovers[0])
    assert await shop.list_invalid_indexes() == []


async def test_only_own_invalid_indexes_are_listed_and_dropped(shop: IndexBuilder, lab: Lab) -> None:
    async with await client(lab) as connection:
        await connection.execute('INSERT INTO "The ""Order""" ("customer no", at) VALUES (1, 1)')
        for name in (NAME, "of_others"):
            with pytest.raises(psycopg.errors.UniqueViolation):
                await connection.execute(
                    psycopg.sql.SQL('CREATE UNIQUE INDEX CONCURRENTLY {} ON "The ""Order""" ("customer no")').format(
                        psycopg.sql.Identifier(name)
                    )
                )
        (left,) = await shop.list_invalid_indexes()
        assert (left.schema, left.name, left.table) == ("public", NAME, 'The "Order"')
        await shop.drop_invalid(left)
        assert await shop.list_invalid_indexes() == []
        cursor = await connection.execute("SELECT count(*) FROM pg_index WHERE NOT indisvalid")
        assert await cursor.fetchone() == (1,)
