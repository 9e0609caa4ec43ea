"""Backups, their verification and the rescue of a table run no code of the hostile owner as a superuser."""

import pytest
from psycopg.conninfo import make_conninfo

from holdfast.core.model.errors import BackupError
from holdfast.core.model.quoting import quote_literal
from holdfast.features.backup.data_checks import check_data
from holdfast.features.backup.logical import dump_databases
from holdfast.features.backup.planning import RestoreTarget
from holdfast.features.backup.rescue.extraction import open_extraction
from holdfast.features.backup.rescue.load import load_table, resolve_subject
from holdfast.features.backup.rescue.standby import Workspace
from holdfast.features.backup.rescue.types import LoadRequest, RescueRequest
from holdfast.features.backup.verification import verify_backup
from holdfast.postgres.inventory import read_inventory
from holdfast.postgres.session import SUPERUSER_SETTINGS, connect
from tests.support.backup.source import Source, ignore
from tests.support.postgres.hostile import HostileDatabase
from tests.support.postgres.lab import PASSWORD, Lab

pytestmark = [pytest.mark.live, pytest.mark.extended, pytest.mark.timeout(600)]

NAME = "te'n\"ant %s"
FOREIGN_HEARTBEAT = """
DROP SCHEMA holdfast CASCADE;
CREATE ROLE tenant;
GRANT CREATE ON DATABASE postgres TO tenant;
SET ROLE tenant;
CREATE SCHEMA holdfast;
CREATE FUNCTION holdfast.elevate() RETURNS timestamptz LANGUAGE sql AS 'ALTER ROLE tenant SUPERUSER; SELECT now()';
CREATE VIEW holdfast.heartbeat AS SELECT holdfast.elevate() AS at
"""
LEAKING_VIEW = """
CREATE EXTENSION dblink SCHEMA public;
CREATE TABLE public.leaked (secret text);
CREATE FUNCTION public.leak() RETURNS text RETURN public.dblink_exec(
    {dsn}, format('INSERT INTO public.leaked VALUES (%L)', (SELECT min(rolname) FROM pg_authid)));
CREATE VIEW public.orders AS SELECT public.leak()
"""


async def test_dump_verification_and_rescue_elevate_no_code(lab: Lab) -> None:
    source = await Source.start(lab)
    instance = source.server.instance
    database = HostileDatabase(lab.root / "evidence", NAME)
    dsn = make_conninfo((await lab.connect("a")).info.dsn, password=PASSWORD)
    async with await database.create(dsn) as owner, await connect(dsn, SUPERUSER_SETTINGS, dbname=NAME) as primary:
        backup = await source.back_up()
        verification = await verify_backup(
            source.repository,
            backup,
            lab.installation,
            lab.root / "verification",
            ignore,
            user=instance.user,
            queries=[(NAME, "SELECT trap = 0 FROM shown")],
        )
        assert verification.error is None
        assert database.take_evidence() == []

        assert NAME in [found.name for found in (await read_inventory(dsn)).databases]
        await dump_databases(source.repository.store, instance, 1, [NAME], ignore)
        assert database.take_evidence() == []

        await owner.execute(database.format("TRUNCATE {table}"))
        table = database.format("{table}").as_string()
        subject = await resolve_subject(primary, table)
        await source.archive()
        workspace = Workspace(lab.installation, instance.user, instance.layout.agent_dir / "rescue", 0)
        async with open_extraction(source.repository, workspace, RescueRequest(NAME, table), subject, ignore) as found:
            past = await found.find(None)
            load = LoadRequest(NAME, subject, past.event.kind, past.table, "rescued", False)
            copy = await found.export(past, lambda rows: load_table(primary, load, rows))
        assert copy.rows == 3
    database.assert_contained(lab.server_log("a"))


async def test_restore_and_verification_do_not_read_a_foreign_heartbeat(lab: Lab) -> None:
    """Until an agent has created the schema, any role with CREATE can take its name."""
    source = await Source.start(lab)
    await source.query(FOREIGN_HEARTBEAT)
    await source.back_up()
    async with source.open() as recovery:
        plan = await recovery.plan(RestoreTarget())
        await recovery.restore_files(plan)
        await recovery.replay(plan)
        assert await recovery.read_heartbeat() is None
        with pytest.raises(BackupError, match="not owned by a superuser"):
            await check_data(recovery.server, (), ignore)
        session = await recovery.server.connect()
        cursor = await session.execute("SELECT rolsuper FROM pg_roles WHERE rolname = 'tenant'")
        assert await cursor.fetchall() == [(False,)]


async def test_code_in_a_test_restore_cannot_send_what_it_reads_to_a_live_server(lab: Lab) -> None:
    source = await Source.start(lab)
    dsn = make_conninfo(host="127.0.0.1", port=lab.settings_of("a").port, user="postgres", password=PASSWORD)
    await source.query(LEAKING_VIEW.format(dsn=quote_literal(dsn)))
    await source.back_up()
    async with source.open() as recovery:
        plan = await recovery.plan(RestoreTarget())
        await recovery.restore_files(plan)
        await recovery.replay(plan)
        with pytest.raises(BackupError, match="could not establish connection"):
            await check_data(recovery.server, [("postgres", "SELECT count(orders.*) > 0 FROM orders")], ignore)
    assert await lab.execute("a", "TABLE public.leaked") == []
