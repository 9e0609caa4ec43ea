"""No feature runs the code of a user-defined object in a superuser's session, apart from the listed exceptions."""

import pytest
from psycopg.conninfo import make_conninfo

from holdfast.features.incident.capture.diagnostic_snapshot import take_diagnostic_snapshot
from holdfast.features.incident.reconcile.queries import KeyedTable
from holdfast.features.monitoring.advisor.fact_reader import FactReader
from holdfast.features.monitoring.advisor.queries import suggest_index
from holdfast.postgres.cancelled_commit_waits import CommitWaitMonitor
from holdfast.postgres.catalog import CatalogReader
from holdfast.postgres.durability import DurabilityCheck, _Database
from holdfast.postgres.inventory import read_inventory
from holdfast.postgres.login_check import try_login
from holdfast.postgres.server import Server
from tests.support.postgres.lab import Lab
from tests.support.postgres.session_users import KINDS, OWNER, SCHEMA, USE_EVERYTHING, list_kinds

pytestmark = pytest.mark.live

PLANNED = {"index_expression", "index_predicate", "statistics"}


def build_dsn(server: Server) -> str:
    return make_conninfo(server.instance.build_superuser_conninfo(), dbname="shop")


async def read_log(lab: Lab, node: str) -> str:
    """Return the log, once the collector has written all earlier messages."""
    marker = f"marker {len(lab.server_log(node))}"
    await lab.execute(node, f"DO $$ BEGIN RAISE LOG '{marker}'; END $$")
    await lab.until_log(node, marker)
    return lab.server_log(node)


async def read_catalogs(primary: Server) -> None:
    instance = primary.instance
    await read_inventory(instance.build_superuser_conninfo())
    await take_diagnostic_snapshot(instance, "test", kernel_log=False, secrets=False)
    await DurabilityCheck(instance, CommitWaitMonitor(instance))._scan_database("shop", _Database())
    assert await try_login(instance, "shop") is None
    async with CatalogReader.open(build_dsn(primary)) as catalog:
        await catalog.find_relation_names(["1663/1/1259"])
    async with FactReader.open(build_dsn(primary)) as facts:
        for read in (facts.read_server, facts.list_tables, facts.list_indexes, facts.list_sequences, facts.count_scans):
            assert await read()
        for name in ("items", "parts", "part", "stored"):
            assert await facts.describe_table("app", name)


async def read_tables(primary: Server) -> None:
    for text in ("SELECT *, 'open'::state::text, 'a'::varchar = 'b'::varchar FROM shown, parts", "TABLE items"):
        await suggest_index(primary.instance, "shop", OWNER, text)
    for name in ("app.items", "app.parts"):
        async with KeyedTable.open(build_dsn(primary), name) as keyed:
            assert len(await keyed.fetch_rows(["id"], [("1",)])) == 1


async def test_user_code_sees_no_superuser_outside_the_exceptions(lab: Lab) -> None:
    primary = await lab.primary("a")
    await lab.execute("a", "CREATE DATABASE shop")
    admin = await lab.connect("a", dbname="shop")
    await admin.execute(SCHEMA)
    await admin.execute("REVOKE CONNECT ON DATABASE shop FROM PUBLIC; ALTER EVENT TRIGGER on_ddl ENABLE ALWAYS")

    await read_catalogs(primary)
    await read_tables(primary)
    log = await read_log(lab, "a")
    assert list_kinds(log, as_superuser=True) == set()
    assert list_kinds(log, as_superuser=False) >= {
        *PLANNED,
        "cast",
        "operator",
        "view",
        "policy",
        "partition_key",
    }

    # Each kind of object does report a superuser.
    await (await lab.connect("a", dbname="shop")).execute(USE_EVERYTHING)
    expected = KINDS | {"login_trigger"} if lab.installation.major >= 17 else KINDS
    assert list_kinds(await read_log(lab, "a"), as_superuser=True) == expected
