"""The work before an online transaction, and the removal of what it leaves. Both can be repeated."""

import contextlib
from collections.abc import Collection
from typing import Final

import psycopg

from holdfast.features.migrate.forms import PlannedTransaction, Prebuilt
from holdfast.features.migrate.key_log import list_key_logs
from holdfast.features.migrate.pacing import Pacer
from holdfast.features.migrate.rewrite.preflight import check_login
from holdfast.features.migrate.rewrite.steps import Rewrite
from holdfast.features.migrate.session import MigrationSession
from holdfast.features.migrate.types import PREPARED_NAME, MigrationError, NoOnlineFormError
from holdfast.postgres.inventory import read_database_inventory

_PREPARED: Final = f"""
SELECT ARRAY[conname, nspname, relname], convalidated,
       format('ALTER TABLE %s DROP CONSTRAINT %I', conrelid::regclass, conname)
FROM pg_constraint JOIN pg_class c ON c.oid = conrelid JOIN pg_namespace n ON n.oid = relnamespace
WHERE conname ~ '{PREPARED_NAME}' AND conislocal AND pg_has_role(relowner, 'USAGE')
UNION ALL
SELECT ARRAY[i.relname, nspname, t.relname], indisvalid, format('DROP INDEX %s', i.oid::regclass)
FROM pg_class i JOIN pg_index ON indexrelid = i.oid JOIN pg_class t ON t.oid = indrelid
     JOIN pg_namespace n ON n.oid = t.relnamespace
WHERE i.relname ~ '{PREPARED_NAME}' AND pg_has_role(i.relowner, 'USAGE')
UNION ALL
SELECT ARRAY[nspname], pg_get_userbyid(nspowner) = current_user, concat(  -- in the order of the clients' locks
       (SELECT string_agg(format('LOCK ONLY %s; ', tgrelid::regclass), '') FROM pg_trigger JOIN pg_proc p
        ON p.oid = tgfoid WHERE pronamespace = n.oid), format('DROP SCHEMA %I CASCADE', nspname))
FROM (SELECT * FROM pg_namespace ORDER BY oid DESC) n  -- a shadow table before the types that it uses
WHERE nspname ~ '{PREPARED_NAME}' AND pg_has_role(nspowner, 'USAGE')
"""
"""The name of each prepared object and of its table, whether it can be used, and the statement that removes it.

The names can be predicted, so any role can give one to an index or a constraint of its own table.
"""
_TYPE_PRIVILEGES: Final = """
SELECT defaclnamespace::regnamespace::text FROM pg_default_acl WHERE defaclobjtype = 'T' AND defaclnamespace <> 0
"""
_UNUSED_TAG_SUFFIXES: Final = (" SUBSCRIPTION", " EXTENSION")
"""No online form runs such a command."""


async def check_database(session: MigrationSession, plan: PlannedTransaction) -> None:
    """Raise `NoOnlineFormError` if the database would treat the preparations differently from the file's statements."""
    for (schema,) in await session.read_catalog(_TYPE_PRIVILEGES) if plan.types else ():
        raise NoOnlineFormError(f"a type that is created beforehand would lack the default privileges of {schema}")
    for log in list_key_logs(session, plan.prebuilt):
        await log.check_tables()
    for trigger in (await read_database_inventory(session.read_catalog)).event_triggers:
        if trigger.tags and all(tag.endswith(_UNUSED_TAG_SUFFIXES) for tag in trigger.tags):
            continue
        raise NoOnlineFormError(f"event trigger {trigger.name} would fire for statements that are not in the file")


async def remove_preparations(session: MigrationSession, keep: Collection[list[str]] = ()) -> set[str]:
    """Drop the prepared objects, except for usable ones in ``keep``, whose names are returned.

    An object is given by its name, followed by the schema and name of its table unless it is a schema.
    """
    kept = set()
    for names, is_usable, removal in await session.read_catalog(_PREPARED):
        if names in keep and is_usable:
            kept.add(names[0])
        else:
            await session.run_ddl(removal)
    return kept


async def prepare(session: MigrationSession, plan: PlannedTransaction, pacer: Pacer) -> list[Rewrite]:
    """Do the slow work of a transaction, and return its shadow tables. Raises `MigrationError`."""
    await check_database(session, plan)
    rewrites = [await Rewrite.open(session, shadow, pacer) for shadow in plan.shadows]
    schemas = [[name] for name in (*plan.types, *(rewrite.name for rewrite in rewrites))]
    parts = [[item.name, item.table.schema, item.table.name] for item in plan.prebuilt if item.logged is None]
    existing = await remove_preparations(session, schemas + parts)
    missing = [item for item in plan.prebuilt if item.name not in existing]
    async with session.setting("statement_timeout", "0"), session.setting("lock_timeout", "0"):
        for item in missing:
            await _check_rows(session, item)
        for schema, creation in plan.types.items():
            if schema not in existing:
                await session.run_ddl(f"CREATE SCHEMA {schema}; {creation}")
        for rewrite in rewrites:
            await rewrite.fill(is_resumed=rewrite.name in existing)
        for item in sorted(missing, key=lambda item: bool(item.violations)):  # a foreign key may need an index
            if not item.create:
                continue
            session.report(f"building {item.title}")
            if item.violations:
                await session.run_ddl(item.create)
                await session.execute(f"ALTER TABLE {item.table.sql} VALIDATE CONSTRAINT {item.name}")
            else:
                await session.execute(item.create)
    for log in list_key_logs(session, plan.prebuilt):
        await log.start()
    for rewrite in rewrites:
        await rewrite.verify()
    for rewrite in rewrites:
        await rewrite.catch_up()
    return rewrites


async def _check_rows(session: MigrationSession, item: Prebuilt) -> None:
    """Fail before a constraint that cannot become valid rejects a client's write."""
    if not item.violations:
        return
    with contextlib.suppress(psycopg.errors.InsufficientPrivilege, psycopg.errors.UndefinedFunction):
        async with session.connection.transaction():
            # The lock blocks no client, and keeps the owner from adding code after the check.
            await session.execute(f"SET LOCAL row_security = off; LOCK {item.table.sql} IN SHARE UPDATE EXCLUSIVE MODE")
            await session.execute("SET LOCAL constraint_exclusion = off")
            await check_login(session, item.table)
            if await session.fetch(item.violations):
                raise MigrationError(f"a row of {item.table} violates {item.title}")
