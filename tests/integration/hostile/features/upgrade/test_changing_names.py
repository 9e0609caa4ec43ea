"""An owner who changes names during an upgrade gets no code run as a superuser."""

import asyncio

import pytest

from holdfast.core.model.errors import PostgresError
from holdfast.core.model.lsn import Lsn
from holdfast.features.upgrade.inspection import CopySource
from holdfast.features.upgrade.queries import ReplicatedDatabases
from holdfast.postgres.schema_dump import DefinitionsChangedError, dump_unchanged
from tests.integration.hostile.test_changing_names import EXCHANGE, PASSWORD, Tenant, connect_owner, tenant
from tests.support.postgres.lab import Lab

__all__ = ["tenant"]
pytestmark = pytest.mark.live


CHANGES = (
    f"{EXCHANGE}; COMMIT; {EXCHANGE}",
    "CREATE OR REPLACE FUNCTION mine.soundex(text) RETURNS text IMMUTABLE RETURN 'other'",
    f"{EXCHANGE}; COMMIT; {EXCHANGE}; COMMIT; ALTER SCHEMA mine RENAME TO gone; DROP SCHEMA gone CASCADE",
    "ALTER TABLE gate RENAME TO other; COMMIT; ALTER TABLE other RENAME TO gate",
    "ALTER TABLE names RENAME code TO other; COMMIT; ALTER TABLE names RENAME other TO code",
)


TEMPORARY_OBJECTS = """
CREATE TEMPORARY TABLE work (id serial PRIMARY KEY, note text DEFAULT '' CHECK (note <> 'x'));
CREATE TEMPORARY VIEW seen AS TABLE work;
CREATE FUNCTION pg_temp.helper() RETURNS int RETURN 1
"""


ROUTINE_WORK = (
    "DISCARD TEMP",
    TEMPORARY_OBJECTS,
    "TRUNCATE names RESTART IDENTITY",
    "VACUUM (FULL, ANALYZE) names",
    "REINDEX TABLE names",
    "REFRESH MATERIALIZED VIEW stored",
    "REFRESH MATERIALIZED VIEW CONCURRENTLY stored",
    "GRANT SELECT ON names TO PUBLIC",
    "SELECT lo_unlink(oid), lo_create(0) FROM pg_largeobject_metadata",
    "CREATE TABLE added ()",
    "BEGIN; DROP TABLE gate; ROLLBACK",
)


FORGED_OBJECTS = """
CREATE SEQUENCE calls;
GRANT ALL ON calls TO PUBLIC;
CREATE SCHEMA holdfast_upgrade;
GRANT USAGE ON SCHEMA holdfast_upgrade TO PUBLIC;
CREATE FUNCTION holdfast_upgrade.read_fence() RETURNS bigint RETURN nextval('calls');
CREATE FUNCTION holdfast_upgrade.settle(bigint, bool) RETURNS bigint RETURN nextval('calls');
CREATE TABLE holdfast_upgrade.marker (number bigint CHECK (nextval('calls') > 0));
INSERT INTO holdfast_upgrade.marker VALUES (0)
"""


async def dump_for_upgrade(dsn: str) -> str:
    async with CopySource.open(dsn) as source:
        script, refusals = await source.dump_schema()
    assert refusals == []
    return script


async def test_schemas_exchanged_during_a_dump_do_not_change_the_function_called(lab: Lab, tenant: Tenant) -> None:
    async with tenant.owner.transaction():
        await tenant.owner.execute("LOCK gate")
        task = asyncio.create_task(dump_for_upgrade(tenant.dsn))
        await lab.until_rows("a", "SELECT FROM pg_stat_activity WHERE wait_event = 'relation'")
        await tenant.owner.execute(EXCHANGE)
    script = await task
    assert "fuzzystrmatch WITH SCHEMA mine;" in script
    assert "code <> mine.soundex(" in script


async def test_dump_is_repeated_after_a_change_even_if_undone_but_not_after_routine_work(tenant: Tenant) -> None:
    async def count_attempts(*statements: str, disturbed: int = 1) -> int:
        snapshots = []

        async def dump(snapshot: str) -> int:
            snapshots.append(snapshot)
            for statement in statements if len(snapshots) <= disturbed else ():
                await tenant.owner.execute(statement.encode())
            return len(snapshots)

        return await dump_unchanged(source.fetch, dump)

    await tenant.owner.execute(f"{TEMPORARY_OBJECTS}; SELECT lo_create(0)")
    await tenant.owner.execute("CREATE MATERIALIZED VIEW stored AS SELECT 1 AS n; CREATE UNIQUE INDEX ON stored (n)")
    async with CopySource.open(tenant.dsn) as source:
        assert await count_attempts(*ROUTINE_WORK) == 1
        with pytest.raises(DefinitionsChangedError):
            await count_attempts(CHANGES[0], disturbed=100)
        for change in CHANGES:
            assert await count_attempts(change) == 2, change


async def test_transaction_from_before_the_block_of_schema_changes_prevents_a_switch(tenant: Tenant) -> None:
    owner = tenant.owner
    async with ReplicatedDatabases.open(tenant.dsn, "shop") as source:
        await owner.execute("BEGIN")
        await source.prepare()
        (refusal,) = await source.find_untrusted_code()
        assert f"process {owner.info.backend_pid} runs a transaction" in refusal.problem

        await owner.execute("ALTER TABLE names ADD CHECK (mine.soundex(code) = '')")  # no event trigger fires
        await owner.execute("PREPARE TRANSACTION 'late'")
        (refusal,) = await source.find_untrusted_code()
        assert "prepared transaction 'late'" in refusal.problem

        await owner.execute("COMMIT PREPARED 'late'")
        (refusal,) = await source.find_untrusted_code()
        assert "could run function mine.soundex" in refusal.problem


async def test_database_that_takes_the_name_of_a_replicated_one_is_not_used(lab: Lab, tenant: Tenant) -> None:
    await lab.execute("a", "CREATE DATABASE other OWNER tenant")
    async with ReplicatedDatabases.open(tenant.dsn, "other") as source:
        await source.prepare()
    async with await connect_owner(lab, "postgres") as session:
        await session.execute("ALTER DATABASE other RENAME TO moved")
        await session.execute("CREATE DATABASE other")
    async with await connect_owner(lab, "other") as owner, ReplicatedDatabases.open(tenant.dsn, "other") as source:
        await owner.execute(FORGED_OBJECTS)
        await source.set_password(PASSWORD)
        await source.subscribe([("127.0.0.1", str(lab.settings_of("a").port))], PASSWORD, False, Lsn(1))
        for use in (
            source.read_settlement,
            source.write_markers,
            source.read_sequences,
            lambda: source.settle(2, is_active=True),
            lambda: source.settle_publishers(2, is_active=True),
        ):
            with pytest.raises(PostgresError, match="belongs to another role"):
                await use()
        assert await (await owner.execute("SELECT last_value FROM calls")).fetchall() == [(1,)]
