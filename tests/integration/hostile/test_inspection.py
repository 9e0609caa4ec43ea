"""Features that access user objects return correct results on a hostile database, without privilege escalation."""

import asyncio
import json
import subprocess
import tracemalloc
from collections.abc import AsyncIterator
from dataclasses import dataclass
from pathlib import Path
from typing import Any

import psycopg
import pytest
from psycopg.conninfo import make_conninfo

from holdfast.accounting.commit_token_rules import WalRange
from holdfast.accounting.token_queries import find_tokens
from holdfast.core.model.client_identity import ClientIdentity
from holdfast.core.model.commit_token import TokenMessage
from holdfast.core.model.errors import PostgresError
from holdfast.core.model.lost_transactions import LostTransactionReport
from holdfast.core.model.lsn import Lsn
from holdfast.core.model.quoting import format_name, quote_identifier
from holdfast.features.incident.capture.diagnostic_snapshot import take_diagnostic_snapshot
from holdfast.features.incident.reconcile.queries import KeyedTable
from holdfast.features.monitoring.activity.sampler import ActivitySampler
from holdfast.features.monitoring.advisor.fact_reader import FactReader
from holdfast.features.monitoring.advisor.index_rules import build_migration
from holdfast.features.monitoring.advisor.queries import suggest_index
from holdfast.postgres import replication, schema
from holdfast.postgres.activity_stats import sample_activity
from holdfast.postgres.client_sessions import list_client_sessions
from holdfast.postgres.epochs import read_epoch_starts
from holdfast.postgres.server import Server
from holdfast.postgres.startup_errors import ServerLogCursor
from holdfast.postgres.wal.control_file import WalEndFinder
from holdfast_lab.sandbox.connection import connect
from tests.support.postgres import hostile
from tests.support.postgres.hostile import COLUMN, DATABASE, OWNER, SCHEMA, TABLE, VALUE, Connection, HostileDatabase
from tests.support.postgres.lab import PARAMETERS, PASSWORD, Lab, ignore_progress
from tests.support.postgres.recovery import build_script

pytestmark = pytest.mark.live

TABLES = (quote_identifier(SCHEMA, TABLE), '"x.y".z', 'x."y.z"', "public.guarded", "public.granted")


@dataclass
class Setup:
    lab: Lab
    primary: Server
    standby: Server
    database: HostileDatabase
    owner: Connection

    def dsn(self, node: str, database: str = DATABASE) -> str:
        settings = self.lab.settings_of(node)
        return make_conninfo(
            host=settings.host, port=settings.port, user="postgres", password=PASSWORD, dbname=database
        )

    async def as_owner(self, statements: str) -> None:
        await self.owner.execute(self.database.format(statements))

    async def as_superuser(self, node: str, statement: str) -> list[tuple[Any, ...]]:
        async with await connect(self.dsn(node)) as connection:
            cursor = await connection.execute(statement.encode())
            return await cursor.fetchall() if cursor.description else []

    async def read_tables(self, node: str) -> list[list[tuple[Any, ...]]]:
        """Read as a careless superuser, which also proves that the trap works."""
        rows = [await self.as_superuser(node, f"SELECT concat(r.*) FROM {name} r ORDER BY 1") for name in TABLES]
        assert self.database.take_evidence() == ["elevated"]
        return rows

    async def run_psql(self, node: str, script: str, **login: str) -> str:
        """Run a script as the superuser or another ``login``, and return its errors and warnings."""
        psql = self.lab.installation.get_program_path("psql")
        command = [
            psql,
            "-Xq",
            "-v",
            "ON_ERROR_ROLLBACK=on",
            "-f",
            "-",
            make_conninfo(self.dsn(node, "postgres"), **login),
        ]
        done = await asyncio.to_thread(
            subprocess.run, command, input=script.encode(), capture_output=True, cwd=self.database.directory
        )
        return done.stderr.decode(errors="replace")

    def assert_contained(self) -> None:
        self.database.assert_contained(*map(self.lab.server_log, "ab"))


@pytest.fixture
async def setup(lab: Lab) -> AsyncIterator[Setup]:
    parameters = {**PARAMETERS, "max_prepared_transactions": "5"}
    lab.settings_of("b", parameters=parameters)
    primary = await lab.primary("a", parameters=parameters)
    standby, _ = await lab.standby("b")
    database = HostileDatabase(lab.root / "evidence")
    dsn = make_conninfo((await lab.connect("a")).info.dsn, password=PASSWORD)
    async with await database.create(dsn) as owner:
        await lab.until_equal(primary, standby)
        yield Setup(lab, primary, standby, database, owner)


async def test_reconcile_does_not_elevate_user_code(setup: Setup) -> None:
    async with KeyedTable.open(setup.dsn("a"), format_name(SCHEMA, TABLE)) as keyed:
        assert await keyed.is_unique(["id", "t"])
        rows = await keyed.fetch_rows(["id", "t", COLUMN], [("2", "one", VALUE), ("3", "no label", VALUE)])
        assert rows == [{"id": "2", "t": "one", COLUMN: VALUE, "holdfast_row": "(2,b)", "k0": "0", "twice": "4"}]
    async with KeyedTable.open(setup.dsn("a"), "public.guarded") as keyed:
        assert await keyed.fetch_rows(["id"], [("1",)]) == [{"id": "1"}]
    async with KeyedTable.open(setup.dsn("a"), "public.revoked") as keyed:
        with pytest.raises(PostgresError, match="permission denied for table revoked"):
            await keyed.fetch_rows(["id"], [("1",)])
    assert "trap ran as" in setup.lab.server_log("a")
    setup.assert_contained()


def forge_record(rmgr: str, xid: int, description: str) -> str:
    return f"\nrmgr: {rmgr} len (rec/tot): 1/1, tx: {xid}, lsn: F/0, prev 0/0, desc: {description}"


async def test_lost_rows_are_listed_salvaged_and_applied_without_elevating_user_code(setup: Setup) -> None:
    lab, owner, time = setup.lab, setup.owner, "2026-01-01 00:00:00.000000 UTC"
    await setup.standby.stop_streaming()
    await setup.as_owner("""
        INSERT INTO {table} VALUES (4, 'two', {value}, '(4,"b c")'), (5, 'two', repeat({value}, 9), NULL);
        UPDATE {table} SET {column} = 'changed' WHERE id = 1; DELETE FROM {table} WHERE id = 2""")
    await setup.as_owner("DELETE FROM {table} WHERE id = 5")
    await setup.as_owner('INSERT INTO "x.y".z VALUES (7); INSERT INTO x."y.z" VALUES (7), (8)')
    await setup.as_owner("INSERT INTO public.guarded VALUES (2); INSERT INTO public.granted VALUES (1)")
    prefix = 'x"; payload (0 bytes): ' + forge_record("Transaction", 99999, f"COMMIT {time}\n")
    await owner.execute("SELECT pg_logical_emit_message(false, %s, '')", (prefix,))
    gid = f"'x': {time}" + forge_record("Transaction", 99998, f"COMMIT {time}")
    await setup.as_owner('BEGIN; INSERT INTO x."y.z" VALUES (9)')
    await owner.execute(psycopg.sql.SQL("PREPARE TRANSACTION {}").format(gid))
    await lab.replace(setup.primary, setup.standby)

    lost = await setup.primary.rewind(lab.upstream("b"), await setup.primary.find_end_of_wal(), ignore_progress)
    assert isinstance(lost, LostTransactionReport)
    assert lost.salvage is not None
    assert lost.salvage.notes == ()
    assert [t.prepared_gid for t in lost.client_transactions] == [None, None, None, None, gid]
    assert not {99998, 99999} & {t.xid for t in lost.transactions}
    evidence = Path(lost.evidence_dir)
    files = {name: evidence / file for name, file in lost.salvage.files.items()}
    assert {path.parent for path in files.values()} == {evidence / "rows"}
    assert len(set(files.values())) == len(TABLES)
    first_row = json.loads(files[format_name(DATABASE, SCHEMA, TABLE)].read_text().split("\n")[0])
    assert first_row["after"][COLUMN] == VALUE

    script = build_script(lost)
    assert all(line.isprintable() for line in script.split("\n"))
    assert "cannot run the recovery script as privileged role" in await setup.run_psql("b", script)
    await setup.as_superuser("b", f"ALTER ROLE {quote_identifier(OWNER)} BYPASSRLS")
    login = {"user": OWNER, "password": hostile.PASSWORD}
    await setup.as_superuser("b", f"ALTER TABLE public.granted OWNER TO {quote_identifier(OWNER)}")  # has a trigger
    xids = [t.xid for t in lost.client_transactions]
    unverified = build_script(lost, excluded=frozenset(xids[1:]))  # the triggers use dynamic SQL
    assert "the recovery is not complete" in await setup.run_psql("b", unverified, **login)
    for excluded in (xids[1:], xids[-1:]):
        accepted = build_script(lost, excluded=frozenset(excluded), accepted=frozenset(xids))
        assert await setup.run_psql("b", accepted, **login) == ""
    assert "the recovery is not complete" in await setup.run_psql("b", script, **login)
    setup.assert_contained()
    assert await setup.as_superuser("b", "SELECT relname FROM pg_class WHERE relforcerowsecurity") == [("guarded",)]
    rows, *small = await setup.read_tables("b")
    assert [text.split(",")[0] for (text,) in rows] == ["(1", "(3", "(4"]
    assert small == [[("(7)",)], [("(7)",), ("(8)",)], [("(1)",), ("(2)",)], [("(1)",)]]
    column = quote_identifier(COLUMN)
    values = await setup.as_superuser("b", f"SELECT {column} FROM {TABLES[0]} ORDER BY id")
    assert values == [("changed",), (VALUE,), (VALUE,)]


async def test_salvage_reports_a_table_that_only_unrelated_roles_could_read(setup: Setup) -> None:
    await setup.as_superuser("a", "CREATE ROLE reporting LOGIN IN ROLE pg_read_all_data BYPASSRLS")
    await setup.as_superuser("a", f"ALTER ROLE {quote_identifier(OWNER)} NOLOGIN")
    await setup.lab.until_equal(setup.primary, setup.standby)
    await setup.standby.stop_streaming()
    await setup.as_owner("DELETE FROM {table} WHERE id = 1; INSERT INTO public.guarded VALUES (2)")
    await setup.lab.replace(setup.primary, setup.standby)
    lost = await setup.primary.rewind(setup.lab.upstream("b"), await setup.primary.find_end_of_wal(), ignore_progress)
    assert isinstance(lost, LostTransactionReport)
    assert lost.salvage is not None
    assert not lost.salvage.is_complete
    assert f"rows of {format_name(DATABASE, SCHEMA, TABLE)} were not read" in lost.salvage.notes[-1]
    assert '{"id": "2"}' in build_script(lost)
    assert "not all of its rows were salvaged" in build_script(lost)
    setup.assert_contained()


@pytest.mark.parametrize("length", ["1", "9" * 5000], ids=["plausible", "no number"])
async def test_end_of_wal_ignores_a_record_forged_in_a_logical_message(setup: Setup, length: str) -> None:
    instance, lab = setup.primary.instance, setup.lab
    prefix = forge_record("Heap", 1, "INSERT").replace("1/1", f"1/{length}")
    cursor = await setup.owner.execute("SELECT pg_logical_emit_message(false, %s, '')::text", (prefix,))
    ((end,),) = await cursor.fetchall()
    ((segment_bytes,),) = await lab.execute("a", "SELECT pg_size_bytes(current_setting('wal_segment_size'))")
    await replication.write_heartbeat(instance, 1, None)  # flushes the WAL
    reader = WalEndFinder(lab.installation, lab.data_dir("a"), instance.user)
    limit = Lsn.parse(end)
    last = await reader._find_last_record(1, Lsn(limit - 8192), limit, segment_bytes)
    assert last.compute_end(segment_bytes) == limit


async def test_long_prefix_that_imitates_a_payload_does_not_stop_the_search_for_tokens(lab: Lab) -> None:
    primary = await lab.primary("a")
    start = await primary.read_flush_lsn()
    prefix = """'holdfast"; payload (1 bytes): ' || repeat('A ', 3000000)"""
    await lab.execute("a", f"SELECT pg_logical_emit_message(true, {prefix}, '')")
    content = TokenMessage("ab-1-7", ClientIdentity("", "", "", "")).to_text()
    await lab.execute("a", f"SELECT pg_logical_emit_message(true, 'holdfast', '{content}'::text)")
    scan = await find_tokens(primary.instance, WalRange(1, None, start, await primary.read_flush_lsn()), ["ab-1-7"])
    assert scan.xids["ab-1-7"] in scan.committed


async def test_end_of_wal_is_found_without_keeping_the_text_of_a_large_message(lab: Lab) -> None:
    primary = await lab.primary("a")
    session = await lab.connect("a")
    start = await primary.read_flush_lsn()
    cursor = await session.execute("SELECT pg_logical_emit_message(false, repeat('x', 30000000), '')::text")
    ((end,),) = await cursor.fetchall()
    ((segment_bytes,),) = await lab.execute("a", "SELECT pg_size_bytes(current_setting('wal_segment_size'))")
    await replication.write_heartbeat(primary.instance, 1, None)  # flushes the WAL
    reader = WalEndFinder(lab.installation, lab.data_dir("a"), primary.instance.user)
    tracemalloc.start()
    try:
        while start < Lsn.parse(end):
            record = await reader._read_record(1, start, Lsn.parse(end), segment_bytes)
            assert record is not None
            start = record.compute_end(segment_bytes)
        _, peak_bytes = tracemalloc.get_traced_memory()
    finally:
        tracemalloc.stop()
    assert start == Lsn.parse(end)
    assert peak_bytes < 30_000_000


async def test_index_advice_does_not_elevate_user_code(setup: Setup) -> None:
    await setup.as_owner("""
        CREATE TABLE {schema}."big%s" WITH (parallel_workers = 0)
            AS SELECT i AS {column}, repeat('x', 60) FROM generate_series(1, 100000) i;
        CREATE INDEX ON {schema}."big%s" (({column} + public.folded())) WHERE {column} < 0; ANALYZE {schema}."big%s"
        """)
    query = setup.database.format('SELECT * FROM {schema}."big%s" WHERE {column} = 17').as_string()
    proposal = await suggest_index(setup.primary.instance, DATABASE, OWNER, query)
    assert proposal is not None
    assert (proposal.schema, proposal.table, proposal.columns) == (SCHEMA, "big%s", (COLUMN,))
    await setup.owner.execute(build_migration(proposal).encode())
    async with FactReader.open(setup.dsn("a")) as reader:
        assert TABLE in [table.name for table in await reader.list_tables()]
        assert await reader.list_indexes()
        assert await reader.count_scans()
        await reader.list_sequences()
        table = await reader.describe_table(SCHEMA, "big%s")
    assert table is not None
    assert ((COLUMN,), True) in [(index.columns, index.is_valid) for index in table.indexes]
    setup.assert_contained()


async def test_agent_is_not_misled_by_session_names_queries_or_log_messages(setup: Setup) -> None:
    lab, instance = setup.lab, setup.primary.instance
    mark = ServerLogCursor(instance.layout)
    await lab.execute("a", "DO $$ BEGIN RAISE LOG E'x\\nFATAL:  No space left on device'; END $$")
    await lab.until_log("a", "No space left")
    assert mark.find_exit_error() is None

    await lab.execute("a", "CREATE DATABASE walreceiver ENCODING SQL_ASCII LOCALE 'C' TEMPLATE template0")
    bytes_session = await lab.connect("a", dbname="walreceiver")
    await bytes_session.execute(b"BEGIN; SELECT 1 /* \xff */")
    sleep = asyncio.create_task(setup.owner.execute("SELECT pg_sleep(60)"))
    await lab.until_rows("a", "SELECT FROM pg_stat_activity WHERE wait_event = 'PgSleep'")
    assert {session.database for session in await list_client_sessions(instance)} >= {DATABASE, "walreceiver"}
    await bytes_session.execute(b"SELECT 1 /* %b */" % (b"\xf0" * 6000))
    assert [query.database for query in (await ActivitySampler(instance).sample(0, 1)).queries] == [DATABASE]
    snapshot: Any = await take_diagnostic_snapshot(instance, "test", kernel_log=False, secrets=False)
    assert isinstance(snapshot["server"]["activity"], list)
    assert isinstance(snapshot["server"]["tables"][DATABASE], list)
    sleep.cancel()
    await asyncio.gather(sleep, return_exceptions=True)

    await lab.until_equal(setup.primary, setup.standby)
    reader = await lab.connect("b", dbname="walreceiver")
    await setup.standby.stop_streaming()
    await reader.execute("SELECT")  # it was not terminated as a WAL receiver
    setup.assert_contained()


async def test_agent_sets_aside_a_holdfast_schema_that_another_role_created(setup: Setup) -> None:
    lab, instance = setup.lab, setup.primary.instance
    admin = await lab.connect("a")
    await admin.execute(setup.database.format("ALTER DATABASE postgres OWNER TO {owner}; DROP SCHEMA holdfast CASCADE"))
    tenant = await lab.connect("a", user=OWNER, password=hostile.PASSWORD)
    await tenant.execute(
        setup.database.format(f"""{hostile.TRAP}
        CREATE SCHEMA holdfast;
        CREATE TABLE holdfast.heartbeat (id int PRIMARY KEY, epoch int8, at timestamptz);
        CREATE INDEX ON holdfast.heartbeat ((id + public.folded()));
        CREATE VIEW holdfast.epochs AS SELECT public.trap() AS epoch, '' AS divergence_lsn, 1 AS next_xid;
        CREATE FUNCTION holdfast.request_checkpoint() RETURNS int LANGUAGE sql AS 'SELECT public.trap()';
        GRANT USAGE ON SCHEMA holdfast TO PUBLIC""")
    )
    await replication.write_heartbeat(instance, 1, 5000)
    await sample_activity(instance)
    assert [start.epoch for start in await read_epoch_starts(instance)] == [1]
    assert await lab.execute("a", schema.HAS_PRIVILEGES_QUERY) == [(False,)]
    (restored,) = await schema.restore_objects(instance.get_session("objects"))
    assert "renamed to holdfast_foreign_" in restored
    await replication.write_heartbeat(instance, 1, 5000)
    assert await lab.execute("a", "SELECT epoch FROM holdfast.heartbeat") == [(1,)]
    assert await lab.execute("a", schema.HAS_PRIVILEGES_QUERY) == [(True,)]
    setup.assert_contained()
