"""Upgrades and apply run no code of a user-defined object in a superuser's session."""

import pytest
from psycopg.conninfo import make_conninfo

from holdfast.core.model.errors import PostgresError
from holdfast.features.deploy.apply.queries import ObjectManager
from holdfast.features.deploy.apply.types import DatabaseChange
from holdfast.features.upgrade.comparison import Scan
from holdfast.features.upgrade.inspection import CopySource
from holdfast.features.upgrade.local.queries import UpgradedDatabase
from holdfast.features.upgrade.queries import ReplicatedDatabases
from holdfast.postgres.admin import connect_admin
from holdfast.postgres.analyze import analyze_as_owners
from holdfast.postgres.event_triggers import run_without_event_triggers
from holdfast.postgres.inventory import bind_fetch
from holdfast_lab.sandbox.connection import remove_check
from tests.support.postgres.lab import Lab
from tests.support.postgres.session_users import OWNER, PLANNED, create_shop, list_kinds, read_final_log

pytestmark = pytest.mark.live


async def test_apply_and_the_reads_of_an_upgrade(lab: Lab) -> None:
    instance = (await lab.primary("a")).instance
    dsn = make_conninfo(instance.build_superuser_conninfo(), dbname="shop")
    await create_shop(lab)
    await lab.execute("a", "CREATE DATABASE model TEMPLATE shop IS_TEMPLATE true")

    manager = ObjectManager(dsn)
    await manager.change_database(DatabaseChange("shop", extensions=(("pg_buffercache", "app"),)))
    await manager.install_subscription_trigger("shop")
    async with remove_check(await connect_admin(dsn)) as admin:
        await admin.execute("CREATE TABLE public.parent (id int); ALTER TABLE app.items INHERIT public.parent")
        await admin.execute("ALTER DATABASE shop CONNECTION LIMIT 0")
        (failure,) = await analyze_as_owners(dsn)
        assert failure.startswith(f"tables of role {OWNER}")
        await admin.execute("ALTER TABLE app.items NO INHERIT public.parent; DROP TABLE public.parent")
        await admin.execute("ALTER DATABASE shop CONNECTION LIMIT -1")
    async with UpgradedDatabase.open(dsn) as upgraded:
        assert await upgraded.analyze_missing() == await upgraded.analyze_all() == []
        async with remove_check(await connect_admin(dsn)) as admin:
            await run_without_event_triggers(bind_fetch(admin), "CREATE EXTENSION citext SCHEMA app VERSION '1.4'")
        assert await upgraded.update_extensions() == []
    async with CopySource.open(dsn) as inspected:
        await inspected.read_database()
        script, refusals = await inspected.dump_schema()
        assert refusals
        assert not script
    async with ReplicatedDatabases.open(dsn, "postgres", "shop") as source:
        assert await source.find_refusals()
        with pytest.raises(PostgresError, match="as a superuser"):
            await source.prepare()
        await source.record_template_versions()
        assert await source.list_unreplicated_databases() == []
        await source.read_sequences()
        await source.take_publisher_snapshot("shop")
        digests = await source.scan_tables("shop", None, Scan())
        await source.release_snapshot("shop")
        assert {table: digest.get_group().count for table, digest in digests.items()} == {"app.items": 1, "app.part": 1}
        await source.remove(keeps_fence=False)

    log = await read_final_log(lab)
    assert list_kinds(log, as_superuser=True) == set()
    assert list_kinds(log, as_superuser=False) >= PLANNED


async def test_sequence_in_a_weaker_roles_schema_of_a_template_is_not_read_by_name(lab: Lab) -> None:
    dsn = (await lab.primary("a")).instance.build_superuser_conninfo()
    template = await lab.connect("a", dbname="template1")
    await template.execute("CREATE ROLE tenant; CREATE SCHEMA AUTHORIZATION tenant; CREATE SEQUENCE tenant.numbers")
    async with ReplicatedDatabases.open(dsn, "postgres") as source:
        version = await source._read_template_version("template1")
        assert await source._read_template_version("template1") == version
        await template.execute("SELECT nextval('tenant.numbers')")
        assert await source._read_template_version("template1") != version
    assert await lab.execute("a", "SELECT to_regrole('holdfast_login')") == [(None,)]
