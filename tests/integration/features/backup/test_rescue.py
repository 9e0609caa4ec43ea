"""Rescues and the delayed standby, on one primary whose WAL the test archives by hand."""

import asyncio
import contextlib
import time
from collections.abc import AsyncIterator, Callable
from dataclasses import dataclass, field, replace
from typing import Any

import psycopg
import pytest

from holdfast.core.model.archive import ArchiveState
from holdfast.core.model.cluster_state import NO_QUORUM
from holdfast.core.model.errors import BackupError
from holdfast.core.model.findings import Finding
from holdfast.core.model.lsn import Lsn
from holdfast.core.model.server_view import ServerStatus
from holdfast.features.backup.repository import Repository
from holdfast.features.backup.rescue.delayed import DelayedStandby
from holdfast.features.backup.rescue.extraction import PastTable, open_extraction
from holdfast.features.backup.rescue.load import load_table, resolve_subject
from holdfast.features.backup.rescue.source import describe_table
from holdfast.features.backup.rescue.standby import StoppedStandby, Workspace
from holdfast.features.backup.rescue.types import EventKind, LoadRequest, RescuedTable, RescueRequest, RescueResult
from holdfast.postgres.process import find_server_processes
from holdfast.postgres.session import SUPERUSER_SETTINGS
from holdfast.system.files import make_directory
from holdfast.system.tasks import cancel_and_wait
from holdfast_lab.drill.fixture_database import FIXTURE_DATABASE, create_fixture_database
from holdfast_lab.sandbox.connection import connect
from tests.support.backup.source import Source, ignore
from tests.support.postgres.fixtures import installation, lab, template
from tests.support.postgres.lab import Lab

__all__ = ["installation", "lab", "template"]
pytestmark = pytest.mark.live

ORDERS = '"Büro Nord"."Auf""träge %s"'
HOSTILE_SCHEMA = f"""
CREATE ROLE app; CREATE ROLE reader; GRANT CREATE ON DATABASE postgres TO app; GRANT CREATE ON SCHEMA public TO app;
ALTER DEFAULT PRIVILEGES GRANT SELECT ON TABLES TO reader;
SET ROLE app;
CREATE FUNCTION public.trap() RETURNS bool IMMUTABLE LANGUAGE plpgsql AS $$ BEGIN
    IF current_user <> 'app' THEN RAISE 'ran as a superuser'; END IF; RETURN true; END $$;
CREATE DOMAIN public.checked AS varchar(5) CHECK (public.trap());
CREATE TYPE public.pair AS (a public.checked, b int);
CREATE TYPE public.size AS ENUM ('S', 'L');
CREATE SCHEMA "Büro Nord";
CREATE TYPE "Büro Nord".mood AS ENUM ('good');
CREATE COLLATION "Büro Nord".bytewise FROM "C";
CREATE TABLE {ORDERS} (
    id int GENERATED ALWAYS AS IDENTITY PRIMARY KEY, gone int, twice int GENERATED ALWAYS AS (id * 2) STORED,
    code public.checked DEFAULT 'abc', pair public.pair DEFAULT '(x,1)', size public.size[] DEFAULT '{{L}}',
    mood "Büro Nord".mood DEFAULT 'good', note text COLLATE "Büro Nord".bytewise, at float8 DEFAULT pi());
CREATE INDEX ON {ORDERS} (id) WHERE public.trap();
ALTER TABLE {ORDERS} DROP gone;
INSERT INTO {ORDERS} (note) VALUES (E'\\\\.\\nä'), (NULL);
INSERT INTO {ORDERS} (note) SELECT string_agg(md5(n::text), '') FROM generate_series(1, 999) n;
ALTER TABLE {ORDERS} ENABLE ROW LEVEL SECURITY, FORCE ROW LEVEL SECURITY;
CREATE POLICY only_app ON {ORDERS} USING (public.trap())
"""


@dataclass
class Rescuer:
    """The steps of the rescue job without the agents, and the archiver as the delayed standby sees it."""

    source: Source
    findings: list[Finding] = field(default_factory=list)

    @property
    def state(self) -> ArchiveState:
        return ArchiveState(self.source.timeline, Lsn(self.source.archived_lsn))

    async def get_repository(self) -> Repository:
        return self.source.repository

    def build_workspace(self, name: str) -> Workspace:
        instance = self.source.server.instance
        return Workspace(instance.installation, instance.user, instance.layout.agent_dir / name, 0)

    async def connect(self) -> psycopg.AsyncConnection[tuple[Any, ...]]:
        conninfo = self.source.server.instance.build_superuser_conninfo()
        return await connect(conninfo, SUPERUSER_SETTINGS, dbname="postgres")

    async def run(self, *transactions: str) -> None:
        for transaction in transactions:
            await self.source.query(transaction)

    async def rescue(self, table: str, delayed: StoppedStandby | None = None, **options: Any) -> RescueResult:
        request, workspace = RescueRequest("postgres", table, **options), self.build_workspace("rescue")
        async with await self.connect() as primary:
            subject = await resolve_subject(primary, table)
            await self.source.archive()
            async with open_extraction(self.source.repository, workspace, request, subject, ignore) as extraction:
                past = await extraction.find(delayed)
                load = LoadRequest("postgres", subject, past.event.kind, past.table, f"r{past.event.xid}", False)
                copy = await extraction.export(past, lambda rows: load_table(primary, load, rows))
        assert not workspace.directory.exists()
        others = tuple(event for event in extraction.events if event != past.event)
        return RescueResult(
            table, past.event, others, "a", extraction.backup.label if extraction.backup else None, copy
        )

    async def read(self, copy: RescuedTable) -> list[int]:
        rows: list[int] = await self.source.query(f"SELECT ARRAY(SELECT n FROM {copy.schema}.{copy.name} ORDER BY n)")
        assert len(rows) == copy.rows
        return rows

    @contextlib.asynccontextmanager
    async def run_delayed(self, delay_s: int, reserve_bytes: int = 0) -> AsyncIterator[DelayedStandby]:
        workspace = replace(self.build_workspace("delayed"), reserve_bytes=reserve_bytes)
        socket_dir = self.source.server.instance.layout.socket_dir / "delayed"
        standby = DelayedStandby(delay_s, workspace, socket_dir, self, lambda found: setattr(self, "findings", found))
        task = asyncio.create_task(standby.run())
        try:
            yield standby
        finally:
            if task.done():
                task.result()
            await cancel_and_wait(task)
        assert not find_server_processes(workspace.directory / "data")

    async def wait_until_replayed(self, standby: DelayedStandby) -> None:
        lsn = Lsn.parse(await self.source.query("SELECT pg_current_wal_flush_lsn()::text"))
        await self.source.archive()
        await wait_until(lambda: standby.report and standby.report.is_replaying and (standby.report.lsn or 0) >= lsn)


async def wait_until(condition: Callable[[], object]) -> None:
    async with asyncio.timeout(90):
        while not condition():  # noqa: ASYNC110
            await asyncio.sleep(0.05)


@pytest.fixture
async def rescuer(lab: Lab) -> Rescuer:
    return Rescuer(await Source.start(lab))


async def test_table_of_a_dropped_schema_is_copied_without_running_user_code(rescuer: Rescuer) -> None:
    source = rescuer.source
    await rescuer.run(HOSTILE_SCHEMA)
    await source.back_up()
    digest = "SELECT string_agg(t::text, '' ORDER BY id) FROM {} t"
    async with await rescuer.connect() as writer, await rescuer.connect() as dropper:
        await writer.execute(
            f"SET ROLE app; SET row_security = on; BEGIN; INSERT INTO {ORDERS} DEFAULT VALUES".encode()
        )
        dropping = asyncio.create_task(dropper.execute('DROP SCHEMA "Büro Nord" CASCADE'.encode()))
        while not await source.query("SELECT count(*) FROM pg_locks WHERE NOT granted"):  # noqa: ASYNC110
            await asyncio.sleep(0.01)
        (expected,) = await (await writer.execute(digest.format(ORDERS).encode())).fetchone() or ()
        await writer.execute("COMMIT")
        await dropping

    result = await rescuer.rescue(ORDERS)
    assert (result.event.kind, result.copy.rows, result.copy.owner) == (EventKind.DROP, 4, "app")
    copy = ORDERS.replace('"Büro Nord"', result.copy.schema)
    assert await source.query(digest.format(copy)) == expected
    assert not await source.query(f"SELECT has_table_privilege('reader', '{copy}', 'SELECT')")
    assert await source.query(f"SELECT relrowsecurity FROM pg_class WHERE oid = '{copy}'::regclass")
    assert [note.split()[1] for note in result.copy.notes if note.startswith("Column")] == [
        "code",
        "pair",
        "mood",
        "note",
    ]
    await rescuer.run(" ".join(["SET ROLE app;", *result.copy.restore_sql]))
    assert await source.query(digest.format(ORDERS)) == expected


@pytest.mark.extended
async def test_newest_event_is_found_behind_rewrites_rollbacks_and_newer_backups(rescuer: Rescuer) -> None:
    source = rescuer.source
    first = await source.back_up()
    await rescuer.run("CREATE TABLE old AS SELECT 1 AS n", "ALTER TABLE old RENAME TO u", "VACUUM FULL u")
    await rescuer.run("INSERT INTO u VALUES (2)", "TRUNCATE u; INSERT INTO u VALUES (3)", "VACUUM FULL pg_class")
    await source.wait_until_after(first)
    time_ms = time.time() * 1000
    await rescuer.run("ALTER TABLE u ALTER n TYPE bigint", "INSERT INTO u VALUES (4)")
    await rescuer.run("BEGIN; SAVEPOINT s; DROP TABLE u; RELEASE s; CREATE TABLE u (n int); COMMIT")
    await source.back_up()
    await rescuer.run("INSERT INTO u VALUES (5)", "BEGIN; DROP TABLE u; ROLLBACK", "VACUUM FULL u")
    await rescuer.run("BEGIN; SAVEPOINT s; TRUNCATE u; ROLLBACK TO s; INSERT INTO u VALUES (3); COMMIT")

    result = await rescuer.rescue("u")
    assert (result.event.kind, result.backup, await rescuer.read(result.copy)) == (EventKind.DROP, first.label, [3, 4])
    assert [event.kind for event in result.other_events] == ["rewrite", "TRUNCATE", "rewrite", "rewrite"]
    earlier = await rescuer.rescue("U", xid=result.other_events[1].xid)
    assert await rescuer.read(earlier.copy) == [1, 2]
    timed = await rescuer.rescue("public.u", time_ms=time_ms)
    assert await rescuer.read(timed.copy) == [3]
    await rescuer.run(*timed.copy.restore_sql)
    assert await source.query("SELECT ARRAY(TABLE u ORDER BY n)") == [3, 5]
    with pytest.raises(BackupError, match="already exists"):
        await rescuer.rescue("u")
    with pytest.raises(BackupError, match=r"public\.t has not been dropped or truncated"):
        await rescuer.rescue("t")


@pytest.mark.extended
async def test_delayed_standby_serves_several_rescues_without_advancing(rescuer: Rescuer) -> None:
    source, location = rescuer.source, rescuer.source.lab.root / "space"
    make_directory(location, source.server.instance.user)
    await rescuer.run(
        f"CREATE TABLESPACE space LOCATION '{location}'",
        "CREATE TABLE p (n int, note text) PARTITION BY RANGE (n); CREATE TABLE p1 (note text, n int) TABLESPACE space",
        "ALTER TABLE p ATTACH PARTITION p1 FOR VALUES FROM (0) TO (10); CREATE TABLE p2 PARTITION OF p DEFAULT",
        "ALTER TABLE p ADD twice int GENERATED ALWAYS AS (2 * n) STORED, ADD UNIQUE (n); CREATE INDEX ON p (twice)",
        "CREATE UNLOGGED TABLE unlogged (n int); INSERT INTO t SELECT generate_series(1, 9999); CREATE INDEX ON t (n)",
        "INSERT INTO p SELECT i, string_agg(md5(j::text), '') FROM generate_series(9, 10) i, generate_series(1, 999) j "
        "GROUP BY i; CREATE TABLE other AS SELECT 7 AS n",
    )
    await source.back_up()
    async with rescuer.run_delayed(3600) as standby:
        await rescuer.run("UPDATE t SET n = n + 1", "VACUUM t", "INSERT INTO p VALUES (1), (11)", "TRUNCATE p2")
        await rescuer.run("INSERT INTO p VALUES (12)", "DROP TABLE other, p, unlogged")
        await source.archive()
        await wait_until(lambda: standby.report and standby.report.is_replaying)
        async with standby.hold() as stopped:
            dropped = await rescuer.rescue("p", stopped)
            assert (dropped.backup, await rescuer.read(dropped.copy)) == (None, [1, 9, 12])
            truncated = await rescuer.rescue("p", stopped, xid=dropped.other_events[0].xid)
            assert (truncated.event.partitions, await rescuer.read(truncated.copy)) == (("public.p2",), [10, 11])
            with pytest.raises(BackupError, match="was unlogged"):
                await rescuer.rescue("unlogged", stopped)
        async with standby.hold() as stopped:
            other = await rescuer.rescue("other", stopped)
            assert (other.backup, other.event.xid, await rescuer.read(other.copy)) == (None, dropped.event.xid, [7])


@pytest.mark.extended
async def test_delayed_standby_reports_failures_and_is_reseeded_beyond_them(rescuer: Rescuer) -> None:
    source, location = rescuer.source, rescuer.source.lab.root / "space"
    marker = rescuer.build_workspace("delayed").directory / "data" / "marker"
    first = await source.back_up()
    async with rescuer.run_delayed(1, reserve_bytes=2**62):
        await wait_until(lambda: any("not enough space" in finding.detail for finding in rescuer.findings))
    async with rescuer.run_delayed(1) as standby:
        await rescuer.wait_until_replayed(standby)
    marker.touch()
    async with rescuer.run_delayed(1) as standby:  # a restart of the agent
        await source.insert(1)
        await rescuer.wait_until_replayed(standby)
        assert marker.exists()
        assert rescuer.findings == []
        make_directory(location, source.server.instance.user)
        await rescuer.run(f"CREATE TABLESPACE space LOCATION '{location}'")
        await source.archive()
        await wait_until(lambda: any("symbolic link" in finding.detail for finding in rescuer.findings))
        second = await source.back_up()
        await rescuer.wait_until_replayed(standby)
        assert not marker.exists()
    marker.touch()
    await source.back_up()
    for backup in (first, second):
        await source.repository.remove_records(backup.label)
    await source.repository.engine.expire([first.label, second.label])
    async with rescuer.run_delayed(1) as standby:
        await rescuer.wait_until_replayed(standby)
        assert not marker.exists()
    async with rescuer.run_delayed(0):
        await wait_until(lambda: not marker.parent.parent.exists())


@pytest.mark.extended
async def test_replay_continues_after_the_primary_has_raised_max_connections(rescuer: Rescuer) -> None:
    source = rescuer.source
    await source.back_up()
    await rescuer.run("ALTER SYSTEM SET max_connections = 350")
    await source.server.stop("fast", 60_000)
    await source.server.start(standby=False)
    await source.lab.until(source.server, lambda view: view.status is ServerStatus.PRIMARY)
    await source.server.set_quorum(NO_QUORUM)
    assert await source.query("SHOW max_connections") == "350"
    await rescuer.run("INSERT INTO t VALUES (1)", "TRUNCATE t")
    assert await rescuer.read((await rescuer.rescue("t")).copy) == [1]
    async with rescuer.run_delayed(1) as standby:
        await rescuer.wait_until_replayed(standby)


@pytest.mark.extended
async def test_incomplete_transfer_or_archive_creates_no_copy(rescuer: Rescuer) -> None:
    async def send_one_row() -> AsyncIterator[bytes]:
        yield b"1\n"

    source = rescuer.source
    async with await rescuer.connect() as primary:
        subject = await resolve_subject(primary, "t")
        table = await describe_table(primary, subject)
        with pytest.raises(BackupError, match="interrupted"):
            await load_table(
                primary, LoadRequest("postgres", subject, EventKind.DROP, table, "r1", False), send_one_row()
            )
    assert await source.query("SELECT to_regnamespace('r1')") is None

    await source.back_up()
    await rescuer.run("TRUNCATE t")
    await source.archive()
    await rescuer.run("TRUNCATE t", "SELECT pg_switch_wal()")
    source.archived_lsn += source.segment_bytes  # the second TRUNCATE is lost
    with pytest.raises(BackupError, match=r"most recent DROP or TRUNCATE .* is missing from the archive"):
        await rescuer.rescue("t")


@pytest.mark.extended
async def test_tables_and_objects_that_cascaded_are_named(rescuer: Rescuer) -> None:
    async def find(table: str, **options: Any) -> PastTable:
        request = RescueRequest(FIXTURE_DATABASE, table, **options)
        subject = await resolve_subject(primary, table)
        await source.archive()
        workspace = rescuer.build_workspace("rescue")
        async with open_extraction(source.repository, workspace, request, subject, ignore) as extraction:
            return await extraction.find(None)

    def list_names(past: PastTable) -> list[str]:
        return [dependent.table[1] for dependent in past.dependents]

    source = rescuer.source
    dsn = source.server.instance.build_superuser_conninfo()
    await create_fixture_database(dsn)
    async with await connect(dsn, {"search_path": "public"}, dbname=FIXTURE_DATABASE) as primary:
        await primary.execute("CREATE UNLOGGED TABLE notes (line int REFERENCES order_lines_low ON DELETE CASCADE)")
        await source.wait_until_after(await source.back_up())
        time_ms = time.time() * 1000
        await primary.execute("TRUNCATE customers CASCADE; ALTER TABLE documents ALTER id TYPE bigint")
        await primary.execute("DROP TABLE orders CASCADE")
        deleted = await find("customers", time_ms=time_ms)
        truncated = await find("customers")
        dropped = await find("orders")
    assert list_names(deleted) == ["orders", "order_lines", "notes", "tickets", "reviews"]
    assert list_names(truncated) == ["orders", "order_lines", "reviews", "tickets", "notes"]
    assert not truncated.dependents[-1].is_logged
    assert dropped.dropped_objects == (
        "constraint order_lines_order_fkey on table public.order_lines",
        "constraint tickets_order_fkey on table public.tickets",
        "materialized view public.order_counts",
    )
