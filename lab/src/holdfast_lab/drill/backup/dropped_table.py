"""Drill ``dropped-table``: ``holdfast restore rescue`` under load, with a failover between the backup and the
mistake.
"""

import time
from typing import Final

from holdfast_lab.drill.adoption.hosts import wait_for
from holdfast_lab.drill.backup.context import BackupDrill, BackupDrillContext
from holdfast_lab.drill.hosts.probes import fetch

_DELAY_S: Final = 30
_CREATE_SQL: Final = """
CREATE TABLE orders (id int PRIMARY KEY);
CREATE TABLE invoices (id int PRIMARY KEY);
CREATE FUNCTION copy_commit() RETURNS trigger LANGUAGE plpgsql AS
$$ BEGIN INSERT INTO orders VALUES (NEW.id); INSERT INTO invoices VALUES (NEW.id); RETURN NULL; END $$;
CREATE TRIGGER copy_commit AFTER INSERT ON commits FOR EACH ROW EXECUTE FUNCTION copy_commit()
"""
"""Each commit of the load also writes both tables, so table ``commits`` shows what they should contain."""


async def _run(context: BackupDrillContext) -> None:
    cluster = context.cluster
    load = context.load
    await fetch(cluster.write_dsn, _CREATE_SQL)
    async with load.run():
        await load.wait_for_commits()
        context.report("taking a backup")
        await context.run_command("backup", "create")
        await load.wait_for_commits()
        await _wait_for_delayed_standby(context, 0)
        primary = await context.wait_for_primary()
        context.report(f"killing PostgreSQL on the primary {primary}")
        await cluster.kill_postgres(primary)
        await load.wait_for_commits(100)
        primary = await context.wait_for_primary()

        context.report(f"TRUNCATE invoices; waiting for the delayed standby to replay it {_DELAY_S} s later")
        await fetch(cluster.write_dsn, "TRUNCATE invoices")
        ((lsn,),) = await context.fetch(primary, "SELECT (pg_current_wal_flush_lsn() - '0/0')::bigint")
        await _wait_for_delayed_standby(context, lsn)
        context.report("DROP TABLE orders, and an empty table in its place")
        await fetch(cluster.write_dsn, "DROP TABLE orders; CREATE TABLE orders (id int PRIMARY KEY)")
        ((lsn,),) = await context.fetch(primary, "SELECT (pg_current_wal_flush_lsn() - '0/0')::bigint")
        await _rescue(context, "orders", "DROP", "delayed standby")
        await _rescue(context, "invoices", "TRUNCATE", "temporary restore")
        context.report("waiting for the delayed standby to continue beyond the DROP")
        await _wait_for_delayed_standby(context, lsn)
    for table in ("orders", "invoices"):
        present = {row_id for (row_id,) in await fetch(cluster.write_dsn, f"TABLE {table}")}
        context.result.lost += len(load.acknowledged.keys() - present)
    context.expect("acknowledged rows that are missing after the rescues", context.result.lost, 0)


async def _rescue(context: BackupDrillContext, table: str, kind: str, source: str) -> None:
    """Rescue a table, check that the copy and the live table together hold each commit once, and put the rows back."""
    dsn = context.cluster.write_dsn
    started_s = time.monotonic()
    ((dbname,),) = await fetch(dsn, "SELECT current_database()")
    result = await context.run_command("restore", "rescue", table, "--dbname", dbname)
    duration_s = time.monotonic() - started_s
    copy = result["copy"]
    used = "delayed standby" if result["backup"] is None else "temporary restore"
    context.report(f"rescued {copy['rows']} rows of {table} through the {used} in {duration_s:.1f} s")
    context.result.measurements |= {f"{table}_rescued_rows": copy["rows"], f"{table}_rescue_s": round(duration_s, 1)}
    context.expect(f"event of {table}", result["event"]["kind"], kind)
    context.expect(f"source of {table}", used, source)
    ((rescued, live, committed),) = await fetch(
        dsn,
        f"SELECT ARRAY(TABLE {copy['schema']}.{table}), ARRAY(TABLE {table}), ARRAY(SELECT id FROM commits)",
    )
    context.expect(f"reported rows of {table}", copy["rows"], len(rescued))
    context.expect(f"rows missing from the copy of {table}", len(set(committed).difference(rescued, live)), 0)
    context.expect(f"surplus rows in the copy of {table}", len(set(rescued) - set(committed).difference(live)), 0)
    await fetch(dsn, " ".join(copy["restore_sql"]))


async def _wait_for_delayed_standby(context: BackupDrillContext, lsn: int) -> None:
    async def has_replayed() -> bool:
        standbys = [report.delayed_standby for report in (await context.cluster.fetch_reports()).values() if report]
        return any(standby and standby.is_replaying and (standby.lsn or 0) >= lsn for standby in standbys)

    await wait_for(has_replayed, "the delayed standby to replay the WAL")


DROPPED_TABLE: Final = BackupDrill(
    "dropped-table",
    "A table is dropped and another is truncated",
    "After a backup and a failover, and under load, one table is truncated and another is dropped.",
    "`holdfast restore rescue` recovers exactly the rows committed before each, "
    "from the delayed standby or from the backup.",
    _run,
    settings={"delayed_standby_s": _DELAY_S},
)
