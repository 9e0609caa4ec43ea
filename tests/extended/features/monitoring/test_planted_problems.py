"""Planted problems on a cluster with the default thresholds: ``holdfast check`` and the console name the cause."""

import asyncio
import contextlib
import json
import sys
import time
from collections.abc import AsyncIterator, Callable, Mapping
from contextlib import AbstractAsyncContextManager, asynccontextmanager
from typing import Any

import psycopg
import pytest
from playwright.async_api import expect
from psycopg.conninfo import conninfo_to_dict, make_conninfo

from holdfast.api.proxy_status import read_proxy_status
from holdfast.core.model.finding_codes import Area
from holdfast.core.model.findings import get_group
from holdfast.core.model.quoting import quote_literal
from holdfast.features.monitoring.checks.operations import collect_findings
from holdfast.postgres.installation import Installation
from holdfast.system.tasks import cancel_and_wait
from holdfast_lab.sandbox.cluster import LocalCluster
from tests.support.cli.runner import holdfast
from tests.support.e2e.console import open_console
from tests.support.e2e.fixtures import cluster, connect, current_leader, installation, other_node, running
from tests.support.e2e.scenarios import NEWEST
from tests.support.installations import version_id

__all__ = ["cluster", "installation", "running"]

pytestmark = [
    pytest.mark.live,
    pytest.mark.parametrize("installation", NEWEST, indirect=True, ids=version_id, scope="module"),
]

TIMEOUT_S = 240
VALUE = "confidential"
WRITE = f"INSERT INTO orders (note) VALUES ('{VALUE}')"
READ = "SELECT name FROM products WHERE id = 1"
SCHEMA = """
DROP TABLE IF EXISTS items, orders, products;
CREATE TABLE orders (id bigserial PRIMARY KEY, note text);
CREATE TABLE items (order_id int REFERENCES orders);
CREATE TABLE products (id int PRIMARY KEY, name text);
INSERT INTO products VALUES (1, 'pencil')
"""
RECONNECT = "SELECT pg_terminate_backend(pid) FROM pg_stat_activity WHERE usename = 'app'"

Problem = Callable[[LocalCluster], AbstractAsyncContextManager[None]]
"""A context manager that plants a problem, and repairs it on exit."""


@pytest.fixture(scope="module")
def parameters() -> Mapping[str, str]:
    return {"max_prepared_transactions": "5"}


async def check(cluster: LocalCluster) -> list[dict[str, Any]]:
    done = await asyncio.to_thread(holdfast, "check", "--json", "--dir", cluster.layout.root)
    assert done.stdout, done.stderr
    assert VALUE not in done.stdout
    findings = list(json.loads(done.stdout)["findings"])
    print(time.strftime("%X"), [f"{finding['code']}: {finding['message']}" for finding in findings])
    return findings


async def wait_for_finding(cluster: LocalCluster, code: str, *, is_present: bool) -> None:
    deadline_s = time.monotonic() + TIMEOUT_S
    while True:
        _, report = await collect_findings(cluster, refresh=get_group(code).area is not Area.NOW)
        if any(finding.code == code for finding in report.findings) == is_present:
            return
        assert time.monotonic() < deadline_s, report
        await asyncio.sleep(2)


async def wait_for_console(cluster: LocalCluster, code: str, text: str) -> None:
    """Wait until the data of the console's page begins with a finding."""
    agent = cluster.agent_client(await current_leader(cluster))
    deadline_s = time.monotonic() + TIMEOUT_S
    while True:
        data = (await agent.get("/console/state", json.loads, 1000 * TIMEOUT_S))["sections"]["findings"]["data"]
        if data and any(first["code"] == code and text in str(first) for first in data["findings"][:1]):
            return
        assert time.monotonic() < deadline_s, data
        await asyncio.sleep(2)


async def wait_for_page(cluster: LocalCluster, text: str) -> None:
    async with open_console(cluster, await current_leader(cluster)) as console:
        await console.sign_in(cluster.layout.read_secret("read-token"))
        await expect(console.page.locator("ul.findings li[data-code]").first).to_contain_text(text)
        await expect(console.page.locator("#headline")).not_to_contain_text("Healthy")


@asynccontextmanager
async def client(cluster: LocalCluster, statement: str, pause_s: float) -> AsyncIterator[None]:
    """Repeat a statement through the proxy whatever its result, reconnecting regularly."""

    async def repeat() -> None:
        while True:
            with contextlib.suppress(psycopg.Error):
                async with await connect(cluster.write_dsn) as connection:
                    for _ in range(round(5 / pause_s)):
                        await connection.execute(statement.encode())
                        await asyncio.sleep(pause_s)
            await asyncio.sleep(0.5)

    task = asyncio.create_task(repeat())
    try:
        yield
    finally:
        await cancel_and_wait(task)


def change(plant: str, repair: str, *, reconnects: bool = False, on_standby: bool = False) -> Problem:
    """Return a problem that an administrator causes with SQL."""

    @asynccontextmanager
    async def apply(cluster: LocalCluster) -> AsyncIterator[None]:
        primary = await current_leader(cluster)
        node = other_node(cluster, primary) if on_standby else primary
        async with await connect(cluster.superuser_dsn(node, "app")) as connection:

            async def execute(statement: str) -> None:
                await connection.execute(statement.encode())
                if reconnects:
                    await connection.execute(RECONNECT)

            await execute(plant)
            try:
                yield
            finally:
                await execute(repair)

    return apply


def rotate_password(cluster: LocalCluster) -> AbstractAsyncContextManager[None]:
    password = quote_literal(cluster.layout.read_secret("app"))
    return change(f"ALTER ROLE app PASSWORD '{VALUE}'", f"ALTER ROLE app PASSWORD {password}", reconnects=True)(cluster)


def sort_on_disk(cluster: LocalCluster) -> AbstractAsyncContextManager[None]:
    report = f"SELECT repeat('{VALUE}', 80) || i FROM generate_series(1, 40000) i ORDER BY -i, 1 OFFSET 40000"
    return client(cluster, report, 2)


@asynccontextmanager
async def leak_connections(cluster: LocalCluster) -> AsyncIterator[None]:
    dsn = make_conninfo(cluster.superuser_dsn(await current_leader(cluster), "app"), application_name="leaking_job")
    query = """SELECT FROM pg_stat_activity WHERE backend_type = 'client backend'
               HAVING count(*) < 0.92 * current_setting('max_connections')::int"""
    async with contextlib.AsyncExitStack() as stack:
        while True:
            connection = await stack.enter_async_context(await connect(dsn))
            if not (await connection.execute(query)).rowcount:
                break
        yield


@asynccontextmanager
async def kill_migration(cluster: LocalCluster) -> AsyncIterator[None]:
    root = cluster.layout.root
    script = root / "add_quantity.sql"
    script.write_text("ALTER TABLE items ADD quantity int;")
    arguments = "migrate", "run", str(script), "--dir", str(root)
    async with await connect(cluster.write_dsn) as reader, reader.transaction():
        await reader.execute("SELECT FROM items")
        process = await asyncio.create_subprocess_exec(sys.executable, "-m", "holdfast.cli", *arguments)
        try:
            async with asyncio.timeout(TIMEOUT_S):
                while not any(event.kind == "procedure.started" for event in await cluster.events()):
                    assert process.returncode is None
                    await asyncio.sleep(0.5)
        finally:
            process.kill()
            await process.wait()
    try:
        yield
    finally:
        done = await asyncio.to_thread(holdfast, *arguments)
        assert done.returncode == 0, done.stderr


PROBLEMS: dict[str, tuple[Problem, str, str]] = {
    "read_only_database": (
        change(
            "ALTER DATABASE app SET default_transaction_read_only = on", "ALTER DATABASE app RESET ALL", reconnects=True
        ),
        "statements_failing",
        "the transaction is read-only",
    ),
    "revoked_privilege": (
        change("REVOKE INSERT ON orders FROM app", "GRANT INSERT ON orders TO app"),
        "statements_failing",
        "permission denied",
    ),
    "new_required_column": (
        change(
            "ALTER TABLE orders ADD shop int NOT NULL DEFAULT 1; ALTER TABLE orders ALTER shop DROP DEFAULT",
            "ALTER TABLE orders ALTER shop SET DEFAULT 1",
        ),
        "statements_failing",
        "not-null constraint",
    ),
    "rotated_password": (rotate_password, "logins_failing", "password authentication failed"),
    "sort_on_disk": (sort_on_disk, "temp_file_spill", "from generate_series"),
    "forgotten_prepared_transaction": (
        change(f"BEGIN; {WRITE}; PREPARE TRANSACTION 'payment'", "ROLLBACK PREPARED 'payment'"),
        "prepared_transaction",
        "has not been committed",
    ),
    "narrow_foreign_key": (
        change("SELECT setval('orders_id_seq', 2100000000)", "ALTER TABLE items ALTER order_id TYPE bigint"),
        "sequence_limit",
        "items.order_id",
    ),
    "killed_migration": (kill_migration, "procedure_interrupted", "add_quantity.sql"),
    "idle_lock_holder": (
        change("BEGIN; LOCK orders IN SHARE MODE", "ROLLBACK"),
        "lock_holder",
        "idle in a transaction",
    ),
    "paused_replay": (
        change("SELECT pg_wal_replay_pause()", "SELECT pg_wal_replay_resume()", on_standby=True),
        "replay_paused",
        "paused",
    ),
    "connection_leak": (leak_connections, "connections_exhausted", "leaking_job"),
    "exhausted_sequence": (
        change(
            "ALTER SEQUENCE orders_id_seq AS int; SELECT setval('orders_id_seq', 2147483647)",
            "ALTER SEQUENCE orders_id_seq AS bigint; ALTER TABLE items ALTER order_id TYPE bigint",
        ),
        "sequence_limit",
        "orders_id_seq",
    ),
}
"""Each with the code and a part of the text of the finding that must come first."""


async def test_pgbench_with_constraint_violations_gives_no_finding(
    cluster: LocalCluster, installation: Installation
) -> None:
    pgbench = installation.get_program_path("pgbench")
    login = conninfo_to_dict(cluster.write_dsn)
    environment = {"PGPASSWORD": str(login.pop("password"))}
    dsn = make_conninfo("", **login)
    assert await (await asyncio.create_subprocess_exec(pgbench, "-iq", "-s5", dsn, env=environment)).wait() == 0
    # pgbench itself stops at a constraint violation.
    async with await connect(cluster.write_dsn) as connection:
        process = await asyncio.create_subprocess_exec(pgbench, "-c2", "-T90", "-R100", dsn, env=environment)
        try:
            while process.returncode is None:
                for key in ("1", "NULL") * 25:
                    with pytest.raises(psycopg.IntegrityError):
                        await connection.execute(f"INSERT INTO pgbench_branches VALUES ({key}, 0)".encode())
                    await asyncio.sleep(0.1)
                # On a slow host, the tuning checks may still be running.
                assert [finding for finding in await check(cluster) if finding["code"] != "scheduled_checks"] == []
        finally:
            if process.returncode is None:
                process.kill()
            await process.wait()
    assert process.returncode == 0
    assert (await read_proxy_status(cluster))["client_errors"]["totals"]["app"]["23505"] >= 25


@pytest.mark.parametrize("name", PROBLEMS)
async def test_cause_is_named_first_and_clears_after_the_repair(cluster: LocalCluster, name: str) -> None:
    problem, code, text = PROBLEMS[name]
    async with await connect(cluster.write_dsn) as connection:
        await connection.execute(SCHEMA)
    async with client(cluster, READ, 0.02), client(cluster, WRITE, 0.5):
        async with problem(cluster):
            if name == "exhausted_sequence":  # the cause must precede this effect
                await wait_for_finding(cluster, "statements_failing", is_present=True)
            await wait_for_finding(cluster, code, is_present=True)
            findings = await check(cluster)
            assert findings[0]["code"] == code, findings
            assert text in str(findings[0])
            await wait_for_console(cluster, code, text)
            if name == "read_only_database":
                await wait_for_page(cluster, text)
        for cleared in dict.fromkeys((code, "statements_failing")):
            await wait_for_finding(cluster, cleared, is_present=False)
