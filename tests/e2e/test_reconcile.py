"""Reconciling lost transactions with a client's ledger, and re-applying them with the generated script."""

import asyncio
import json
import os
from pathlib import Path
from typing import Any

import pytest

from holdfast_lab.sandbox.cluster import LocalCluster
from tests.e2e.shared.test_lost import walsender
from tests.support.cli.runner import holdfast
from tests.support.e2e.fixtures import connect, current_leader, wait_until_healthy
from tests.support.e2e.scenarios import NEWEST, force_failover, frozen, make_asynchronous, policy_cluster
from tests.support.installations import version_id
from tests.support.project_files import read_commands

__all__ = ["policy_cluster"]
pytestmark = [
    pytest.mark.live,
    pytest.mark.parametrize("installation", NEWEST, indirect=True, ids=version_id, scope="module"),
]

TABLES = """
CREATE TABLE payments (
  id uuid PRIMARY KEY, amount numeric(12,2) NOT NULL, made_at timestamptz NOT NULL, note text);
CREATE TABLE accounts (id int PRIMARY KEY, balance numeric NOT NULL);
INSERT INTO accounts VALUES (1, 100), (2, 100);
"""
PAY = "INSERT INTO payments VALUES (%s, %s, '2026-11-21 12:00:00+01', E'it''s\\r\\n-- transaction 1, committed')"


def number(n: int) -> str:
    return f"a0eebc99-9c0b-4ef8-bb6d-{n:012x}"


async def pay(cluster: LocalCluster, *payments: tuple[int, str]) -> None:
    async with await connect(cluster.write_dsn) as connection:
        for n, amount in payments:
            async with connection.transaction():
                await connection.execute(PAY, (number(n), amount))
                await connection.execute("UPDATE accounts SET balance = balance - %s WHERE id = %s", (amount, n))


async def lose(cluster: LocalCluster, *payments: tuple[int, str]) -> None:
    """Commit payments that reach no standby, then kill the primary."""
    before = await make_asynchronous(cluster)
    old = before.committed.leader.node
    senders = [await walsender(cluster, old, node) for node in cluster.nodes if node != old]
    async with frozen(*senders):
        await pay(cluster, *payments)
        await force_failover(cluster, before)
    await wait_until_healthy(cluster)


def match(cluster: LocalCluster, *arguments: object, status: int = 1) -> dict[str, Any]:
    done = holdfast(
        "incident",
        "lost",
        "reconcile",
        "--dir",
        cluster.layout.root,
        "--table",
        "app.public.payments",
        "--json",
        *arguments,
    )
    assert done.returncode == status, done.stderr + done.stdout
    result: dict[str, Any] = json.loads(done.stdout)
    return result


def nonzero(counts: dict[str, int]) -> dict[str, int]:
    return {name: count for name, count in counts.items() if count}


@pytest.mark.extended
async def test_script_reapplies_ledger_entries_and_leaves_none_unresolved(
    policy_cluster: LocalCluster, tmp_path: Path
) -> None:
    async with await connect(policy_cluster.superuser_dsn(await current_leader(policy_cluster), "app")) as connection:
        await connection.execute(TABLES)
        await connection.execute("ALTER TABLE payments OWNER TO app; ALTER TABLE accounts OWNER TO app")
    await pay(policy_cluster, (10, "1.00"))
    await wait_until_healthy(policy_cluster)
    await lose(policy_cluster, (1, "20.00"), (2, "7.50"))
    ledger = tmp_path / "charged.csv"
    ledger.write_text(
        "charged,reference,at\n"
        f"1,{number(10).upper()},2026-11-21T11:00:00Z\n"
        f'"20.000",{number(1).upper()},2026-11-21 06:00:00-05\n'
        f"3,{number(3)},2026-11-21T11:00:00Z\n"
    )
    ours = ("--key", "id=reference", "--compare", "amount=charged", "--compare", "made_at=at")
    script = tmp_path / "again.sql"
    everything = tmp_path / "found.jsonl"

    result = match(policy_cluster, "--ledger", ledger, *ours, "--sql", script, "--output", everything)
    assert nonzero(result["entries"]) == {"re-apply": 1, "refund": 1, "nothing to do": 1}
    assert nonzero(result["rows"]) == {"re-apply": 1, "ignore": 1}
    assert result["rules"]["refund.not-found"] == {"entries": 1, "rows": 0}
    assert (result["gaps"], result["unreachable"], result["key_is_unique"]) == ([], [], True)
    assert [t["reapply"] for t in result["transactions"]] == [True, False]
    assert len(everything.read_text().splitlines()) == 4
    assert {path.stat().st_mode & 0o777 for path in (script, everything)} == {0o600}
    text = holdfast(
        "incident",
        "lost",
        "reconcile",
        "--dir",
        policy_cluster.layout.root,
        "--table",
        "app.public.payments",
        "--ledger",
        ledger,
        *ours,
    ).stdout
    assert f"line 3: reference '{number(1).upper()}', charged '20.000', at '2026-11-21 06:00:00-05'" in text
    assert "1 transaction to re-apply in full" in text

    required, ignored = (t["xid"] for t in result["transactions"])
    amended = tmp_path / "amended.sql"
    match(policy_cluster, "--ledger", ledger, *ours, "--sql", amended, "--exclude", required, "--include", ignored)
    assert "the ledger does not require it" in script.read_text()
    assert "the ledger does not require it" not in amended.read_text()
    assert "excluded by the operator" in amended.read_text()

    psql = Path(policy_cluster.file.postgresql.path, "psql")
    dsn = policy_cluster.write_dsn
    running = await asyncio.create_subprocess_exec(psql, "-v", "ON_ERROR_STOP=1", "-q", "-f", script, dsn)
    assert await running.wait() == 0
    async with await connect(policy_cluster.write_dsn) as connection:
        balances = await (await connection.execute("SELECT balance::text FROM accounts ORDER BY id")).fetchall()
        notes = await (await connection.execute("SELECT DISTINCT note FROM payments")).fetchall()
    assert balances == [("80.00",), ("100",)]
    assert notes == [("it's\r\n-- transaction 1, committed",)]

    ledger.write_text("".join(ledger.read_text().splitlines(keepends=True)[:3]))  # the third was refunded
    left = match(policy_cluster, "--ledger", ledger, *ours, "--sql", script, status=0)
    assert left["unresolved"] == 0
    assert nonzero(left["entries"]) == {"nothing to do": 2}
    assert nonzero(left["rows"]) == {"ignore": 1, "nothing to do": 1}

    await _check_exported_ledger(policy_cluster, tmp_path)


async def _check_exported_ledger(cluster: LocalCluster, directory: Path) -> None:
    """Export a ledger with the manual's command. It has the cluster's own payments, with one amount changed."""
    async with await connect(cluster.superuser_dsn(await current_leader(cluster), "app")) as connection:
        await connection.execute(
            "CREATE TABLE charges AS SELECT id AS reference, amount + (amount = 1)::int AS charged FROM payments;"
            "ALTER TABLE charges OWNER TO app"
        )
    _, export = read_commands("runbooks/lost-transactions.md", "Step 4: Reconcile with a ledger")
    environment = {"PATH": f"{cluster.file.postgresql.path}:{os.defpath}", "LEDGER_DSN": cluster.write_dsn}
    exporting = await asyncio.create_subprocess_shell(export, cwd=directory, env=environment)
    assert await exporting.wait() == 0
    options = ("--key", "id=reference", "--compare", "amount=charged", "--null", r"\N")
    result = match(cluster, "--ledger", directory / "charged.csv", *options)
    assert nonzero(result["entries"]) == {"differs": 1, "nothing to do": 1}
