"""An exercise for each feature. It returns the evidence that the feature has run, or raises `HoldfastError`."""

import json
import re
import time
from collections.abc import Awaitable, Callable
from typing import Any, Final

from holdfast_lab.drill.hostile.bystanders import cause_index_advice
from holdfast_lab.drill.hostile.context import (
    CLERK,
    TENANT,
    Context,
    execute,
    parse_output,
    repeating,
    require,
    wait_for,
)
from holdfast_lab.drill.hostile.tenant import DISARM_SQL, Tenant
from holdfast_lab.drill.major_upgrade import find_versions
from holdfast_lab.sandbox.cluster import LocalCluster
from holdfast_lab.sandbox.companion import remove_companion

_CHANGED_DEFINITIONS: Final = re.compile(
    "objects were altered or dropped|pg_dump: (error: query failed|detail: Query was)"
)
"""The documented results of renames during a dump: Holdfast refuses it, or pg_dump itself fails."""
_UNTRUSTED_CODE: Final = "as a superuser"
_SPENT_BUDGET: Final = "error budget is spent"
_PLAIN_QUERY: Final = "SELECT id FROM public.orders WHERE total = 7::bigint"
_ARMED_QUERY: Final = f"{_PLAIN_QUERY} AND notes.fold('planner') IS NOT NULL"
"""Planning it runs the tenant's code. hypopg then ignores its simulated index, so nothing is suggested."""
_MIGRATION: Final = """
ALTER TABLE vault.entries ADD COLUMN label text DEFAULT lower('X');
CREATE INDEX by_code ON vault.entries (code);
"""
_CLUSTER_FILE: Final = f"""
[roles.auditor]

[databases.{TENANT}]
extensions = ["tablefunc", {{name = "pg_buffercache", schema = "buffers"}}]
"""


async def _run_with_dump(context: Context, tenant: Tenant, *arguments: str) -> Any:
    """Run a command that dumps the tenant's database. If it refuses the renames, it must succeed without them."""
    done = await context.attempt(*arguments)
    if done.returncode != 0 and _CHANGED_DEFINITIONS.search(" ".join((done.stdout + done.stderr).split())):
        context.report(f"`holdfast {' '.join(arguments[:3])}` has refused the renames")
        async with tenant.pause_renames():
            done = await context.attempt(*arguments)
    return parse_output(done)


async def _exercise_adopt(context: Context, _: Tenant) -> str:
    config = context.cluster.layout.node_config(context.primary)
    adoption = await context.run("adopt", "--dry-run", config=config)
    require(adoption["role"] == "primary", f"the adoption found a {adoption['role']}")
    # The status is 1 because the agent is running.
    release = await context.run("cluster", "release", "--dry-run", config=config, statuses=(1,))
    require(release.get("changes"), f"the release has no plan: {release}")
    return f"examined the primary, and planned {len(release['changes'])} changes to release it"


async def _exercise_backup(context: Context, tenant: Tenant) -> str:
    await context.run("backup", "create")
    await context.run("backup", "verify")
    await execute(context.build_dsn(TENANT), "DROP TABLE public.dropped")
    rescue = await context.run("restore", "rescue", "dropped", f"--dbname={TENANT}")
    require(rescue["copy"]["rows"] == 1, f"the rescue copied {rescue['copy']['rows']} rows")
    # An upgrade by replication refuses a table without a key.
    await context.administer(f"DROP SCHEMA {rescue['copy']['schema']} CASCADE", TENANT)
    logical = await _run_with_dump(context, tenant, "backup", "create", "--type=logical")
    await context.run("backup", "verify", logical["label"])
    kinds = {event.kind for event in await context.cluster.events()}
    require("table.rescued" in kinds, "the event log lacks the rescue")
    return f"verified a full and a logical backup, and rescued a table into {rescue['copy']['schema']}"


async def _exercise_canary(context: Context, _: Tenant) -> str:
    async with repeating(context.cluster.read_dsn, ["SELECT max(key) FROM writes"], 0.05, clients=4):
        change = await context.run("config", "set", "--canary", "work_mem=5MB")
    context.audited.update(["procedure.started", "procedure.finished"])
    require(await context.administer("SHOW work_mem") == [("5MB",)], f"the change was not kept: {change}")
    return "tested a change on a standby, and kept it"


async def _exercise_cdc(context: Context, _: Tenant) -> str:
    async def is_ready() -> bool:
        await context.administer("SELECT pg_replication_slot_advance('changes', pg_current_wal_lsn())", TENANT)
        report = await context.run("status", "slots", statuses=(0, 1))
        return [len(slot["ready_on"]) for slot in report.get("slots", ())] == [len(context.cluster.nodes) - 1]

    async with context.planned_change():  # before PostgreSQL 16, a standby restarts to load a slot
        await context.administer("SELECT pg_create_logical_replication_slot('changes', 'pgoutput')", TENANT)
        try:
            await wait_for("the copies of the slot", is_ready)
        finally:
            await context.administer("SELECT pg_drop_replication_slot('changes')", TENANT)
    return "copied a slot of the tenant's database to every standby"


async def _exercise_console(context: Context, _: Tenant) -> str:
    async def shows_tenant() -> bool:
        states = [await context.get(node, "/v1/console/state") for node in context.cluster.nodes]
        return all(json.dumps(TENANT) in state for state in states)

    await wait_for("the console to show the tenant", shows_tenant)
    now_s = int(time.time())
    await context.get(context.primary, f"/v1/console/activity?since_s={now_s - 300}&until_s={now_s}")
    return "showed the tenant's activity on every node"


async def _exercise_deploy(context: Context, _: Tenant) -> str:
    await context.run("apply", context.write_file("cluster.toml", _CLUSTER_FILE))
    context.audited.update(["roles.changed", "database.changed"])
    query = "SELECT FROM pg_extension WHERE extname IN ('tablefunc', 'pg_buffercache')"
    require(len(await context.administer(query, TENANT)) == 2, "an extension was not created")
    return "created a role, and a trusted and an untrusted extension in the tenant's database"


async def _exercise_incident(context: Context, _: Tenant) -> str:
    await context.run("incident", "report", "--output=report.html")
    context.audited.update(["incident.reported"])
    require((context.work_dir / "report.html").exists(), "no report was written")
    require(await context.run("incident", "export"), "no event was exported")
    ledger = context.write_file("ledger.csv", "id,amount\n1,1\n")
    table = f"--table={TENANT}.public.armed"
    result = await context.run("incident", "lost", "reconcile", f"--ledger={ledger}", table, "--key=id")
    require(result["rules"] and not result["unreachable"], f"the ledger was not compared: {result}")
    return "reported and exported a switchover, and reconciled a table of the tenant"


async def _exercise_migrate(context: Context, tenant: Tenant) -> str:
    path = context.write_file("V1.sql", _MIGRATION)
    database = f"--dbname=user={CLERK} dbname={TENANT} options=-csearch_path=pg_catalog"
    await _run_with_dump(context, tenant, "migrate", "run", path, database)
    context.audited.update(["procedure.started", "procedure.finished"])
    await execute(context.build_dsn(CLERK), "SELECT 'vault.by_code'::regclass")
    return "ran a migration of another role in the tenant's database"


async def _exercise_monitoring(context: Context, _: Tenant) -> str:
    for query in (_ARMED_QUERY, _PLAIN_QUERY):
        await cause_index_advice(context, TENANT, query)
    advice = await context.run("check", "index", "list")
    require("orders" in json.dumps(advice), f"no index on the tenant's table was suggested: {advice}")
    for area in ("now", "setup", "tuning"):
        report = await context.run("check", area, statuses=(0, 1))
        require("findings" in report, f"`holdfast check {area}` failed: {report}")
    report = await context.run("traffic", "activity")
    require(json.dumps(TENANT) in json.dumps(report), "`holdfast traffic activity` does not show the tenant")
    return "suggested an index, ran the checks, and showed the tenant's activity"


async def _exercise_region(context: Context, _: Tenant) -> str:
    async def is_streaming() -> bool:
        status = await context.run("region", "status", statuses=(0, 1))
        return bool(status.get("healthy") and status["replication"]["streaming"])

    layout = context.cluster.layout.second_region
    try:
        await context.run("region", "add")
        await wait_for("the standby region", is_streaming)
        await context.run("region", "remove")
    finally:
        if layout.exists():
            await remove_companion(LocalCluster.open(layout.root))
    context.audited.update(["region.added", "region.removed"])
    return "added a standby region, which streamed, and removed it"


async def _exercise_slo(context: Context, _: Tenant) -> str:
    await context.run("status", "slo")
    async with context.planned_change():
        done = await context.attempt("cluster", "game-day", "run", "switchover")
        if _SPENT_BUDGET in " ".join(done.stderr.split()):
            await context.run("switchover")
            evidence = "refused a game day, because slow requests have spent an error budget"
        else:
            day = parse_output(done)
            context.audited.update(["game_day.started"])
            evidence = f"passed a game day from {day['old_primary']} to {day['new_primary']}"
        context.switchovers += 1
    return evidence


async def _exercise_upgrade(context: Context, tenant: Tenant) -> str:
    _, new = find_versions()
    options = (f"--bin-dir={new.bin_dir}", "--dry-run")
    await context.administer("DROP EXTENSION IF EXISTS hypopg", TENANT)  # the new version may lack it
    refusal = await context.attempt("upgrade", "major", "--in-place", *options)
    text = " ".join((refusal.stdout + refusal.stderr).split())
    require(refusal.returncode and _UNTRUSTED_CODE in text, f"the tenant's code was not refused: {text[-500:]}")
    await execute(context.build_dsn(TENANT), DISARM_SQL)
    plan = await _run_with_dump(context, tenant, "upgrade", "major", "--in-place", *options)
    require(plan["steps"], "the upgrade in place has no plan")
    await _run_with_dump(context, tenant, "upgrade", "major", "start", *options)
    return f"refused the tenant's code, and then rehearsed both kinds of upgrade to version {new.major}"


EXERCISES: Final[dict[str, Callable[[Context, Tenant], Awaitable[str]]]] = {
    "adopt": _exercise_adopt,
    "backup": _exercise_backup,
    "canary": _exercise_canary,
    "console": _exercise_console,
    "deploy": _exercise_deploy,
    "monitoring": _exercise_monitoring,
    "migrate": _exercise_migrate,
    "slo": _exercise_slo,
    "incident": _exercise_incident,
    "cdc": _exercise_cdc,
    "region": _exercise_region,
    "upgrade": _exercise_upgrade,
}
"""In the order in which they run. The upgrade removes some of the tenant's code."""
