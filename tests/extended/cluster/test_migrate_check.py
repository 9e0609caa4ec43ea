"""``holdfast migrate check`` on a running cluster."""

from pathlib import Path

from holdfast_lab.drill.hosts.probes import fetch
from holdfast_lab.sandbox.cluster import LocalCluster
from tests.support.backup.commands import attempt, run_json

LONG_QUERY = f"SELECT note, {', '.join(f'id AS column_{n}' for n in range(100))} FROM orders WHERE id = 1 ORDER BY 2"


async def test_check_reports_advice_plan_and_rehearsal_and_changes_nothing(
    cluster: LocalCluster, tmp_path: Path
) -> None:
    await fetch(cluster.write_dsn, "CREATE TABLE orders AS SELECT id, 'a' AS note FROM generate_series(1, 300000) id")
    await fetch(cluster.write_dsn, LONG_QUERY)
    file = tmp_path / "change.sql"
    file.write_text("CREATE INDEX by_id ON orders (id);\nALTER TABLE orders RENAME note TO remark;\n")

    report = await run_json(cluster, "migrate", "check", file)
    handling = {advice["rule"]: advice["handling"] for advice in report["advice"]}
    assert (handling["require-concurrent-index-creation"], handling["renaming-column"]) == (
        "method: index or constraint built beforehand",
        None,
    )
    done = await attempt(cluster, "migrate", "check", file, "--strict")
    assert (done.returncode, done.stdout.splitlines()[-1]) == (1, "FAILED: run does not handle 1 finding")
    done = await attempt(cluster, "migrate", "check", file, "--rehearse")
    assert (done.returncode, "contains no backups" in done.stderr) == (1, True), done.stderr

    await run_json(cluster, "backup", "create")
    file.write_text("DO $$ BEGIN ALTER TABLE orders ALTER id TYPE bigint; END $$;\nALTER TABLE orders DROP note;\n")
    done = await attempt(cluster, "migrate", "check", file, "--rehearse")
    print(done.stdout, done.stderr)
    for text in ("refused: cannot run line 1", "rewrites public.orders", 'column "note" does not exist'):
        assert text in done.stdout
    assert done.stdout.endswith("FAILED: the preflight refuses the file; 1 top statement would fail\n")
    assert done.returncode == 1
    assert len(await fetch(cluster.write_dsn, LONG_QUERY)) == 1
