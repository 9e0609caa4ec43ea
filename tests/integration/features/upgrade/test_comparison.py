"""The row comparison between the oldest and the newest server."""

import asyncio
from collections.abc import AsyncIterator
from contextlib import AsyncExitStack
from dataclasses import replace

import pytest

from holdfast.features.upgrade import objects
from holdfast.features.upgrade.comparison import Scan, Scanner, TableDigest, compare_tables, scan_table
from holdfast.postgres.session import Connection
from holdfast_lab.sandbox.connection import connect
from tests.support.installations import oldest_and_newest, readable
from tests.support.postgres.lab import Lab

pytestmark = pytest.mark.live

SCHEMA = """
SET search_path = public;
CREATE TABLE equal (id int PRIMARY KEY, doc json, t text);
INSERT INTO equal VALUES (1, '{}', E'a\\tb\\n');
CREATE TABLE bare ();
INSERT INTO bare DEFAULT VALUES;
CREATE TABLE changed (id int, "Part %s" text, a text, b text, PRIMARY KEY (id, "Part %s") INCLUDE (a));
INSERT INTO changed SELECT n, 'x', '', '' FROM generate_series(1, 5000) n;
CREATE TABLE shorter (id int PRIMARY KEY);
INSERT INTO shorter SELECT generate_series(1, 3000);
CREATE TABLE swapped (id int PRIMARY KEY, n int);
INSERT INTO swapped VALUES (1, 1), (2, 2);
CREATE TABLE keyless (a int, b int);
INSERT INTO keyless VALUES (1, 1), (1, 1), (2, 2);
CREATE FUNCTION own_port() RETURNS int IMMUTABLE LANGUAGE sql RETURN current_setting('port')::int;
CREATE TABLE computed (id int PRIMARY KEY, n int, port int GENERATED ALWAYS AS (n * own_port()) STORED);
INSERT INTO computed VALUES (1, 0), (2, 1);
CREATE TABLE both_kinds (LIKE computed INCLUDING ALL, note text);
INSERT INTO both_kinds (id, n) SELECT n, n FROM generate_series(0, 100) n
"""
DAMAGE = """
UPDATE changed SET b = NULL WHERE id = 4321;
DELETE FROM shorter WHERE id = 77;
UPDATE swapped SET n = 3 - n;
UPDATE keyless SET b = 3 WHERE a = 2;
UPDATE both_kinds SET note = 'lost' WHERE id = 0;
CREATE TABLE extra ()
"""


@pytest.fixture
async def sessions() -> AsyncIterator[list[Connection]]:
    async with AsyncExitStack() as stack:

        async def start(index: int) -> Connection:
            lab = Lab(readable(oldest_and_newest()[index]))
            stack.push_async_callback(lab.close)
            server = await lab.primary()
            session = await connect(server.instance.build_superuser_conninfo(), {}, prepare_threshold=None)
            return await stack.enter_async_context(session)

        yield list(await asyncio.gather(start(0), start(-1)))


def build_scanner(session: Connection, *, must_export: bool = False) -> Scanner:
    async def scan_tables(only: list[str] | None, scan: Scan) -> dict[str, TableDigest]:
        scan = replace(scan, is_exported=scan.is_exported or must_export)
        tables = await (await session.execute(objects.TABLES.encode())).fetchall()
        return {
            name: await scan_table(session, session, oid, (schema, name), scan)
            for _, _, oid, schema, name, _ in tables
            if only is None or name in only
        }

    return scan_tables


async def test_differences_are_named_and_generated_columns_hide_none(sessions: list[Connection]) -> None:
    old, new = sessions
    await old.execute(SCHEMA.encode())
    await new.execute(f"{SCHEMA}; {DAMAGE}".encode())
    for session in sessions:
        await session.execute("BEGIN ISOLATION LEVEL REPEATABLE READ")

    for must_export in (False, True):
        result = await compare_tables({"old": build_scanner(old), "new": build_scanner(new, must_export=must_export)})
        assert result.differences.pop("swapped").startswith("column n differs for key (id)=")
        assert result.differences.pop("keyless").startswith("column b differs; ")
        assert result.differences == {
            "both_kinds": "column note differs for key (id)=(0)",
            "changed": "column b differs for key (Part %s, id)=(x,4321)",
            "extra": "the table is missing in old",
            "shorter": "3,000 and 2,999 rows; key (id)=(77) is missing in new",
        }
        assert result.recomputed == ({} if must_export else {"computed": "column port differs for key (id)=(2)"})
