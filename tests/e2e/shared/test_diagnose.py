"""The diagnosis of a running cluster."""

import asyncio
import json
from contextlib import AsyncExitStack

import psycopg
import pytest

from holdfast.core.model.findings import Finding
from holdfast.features.monitoring.checks.operations import collect_findings
from holdfast.features.monitoring.response.operations import diagnose
from holdfast_lab.sandbox.cluster import LocalCluster
from tests.support.cli import runner
from tests.support.e2e.fixtures import TIMEOUT_S, connect, current_leader, wait_until_healthy
from tests.support.installations import oldest_and_newest, version_id

pytestmark = [
    pytest.mark.live,
    pytest.mark.parametrize("installation", oldest_and_newest(), indirect=True, ids=version_id, scope="module"),
]


async def test_lock_holder_and_paused_standby_are_named(cluster: LocalCluster) -> None:
    primary = await current_leader(cluster)
    standby = next(node for node in cluster.nodes if node != primary)
    async with (
        await connect(cluster.write_dsn) as holder,
        await connect(cluster.write_dsn) as waiter,
        await connect(cluster.superuser_dsn(standby, "postgres")) as operator,
    ):
        await holder.execute("BEGIN")
        row = await (await holder.execute("SELECT pg_backend_pid(), pg_advisory_xact_lock(1), 'secret'")).fetchone()
        assert row is not None
        waiting = asyncio.create_task(waiter.execute("SELECT pg_advisory_xact_lock(1)"))
        problems: dict[tuple[str | None, str], Finding] = {}
        await operator.execute("SELECT pg_wal_replay_pause()")
        try:
            async with asyncio.timeout(TIMEOUT_S):
                while not {(primary, "lock_holder"), (standby, "replay_paused")} <= problems.keys():
                    problems = {(p.subject, p.code): p for p in (await diagnose(cluster))[1]}
        finally:
            await operator.execute("SELECT pg_wal_replay_resume()")
            await holder.execute("ROLLBACK")
            await waiting
    message = problems[primary, "lock_holder"].message
    assert f"backend {row[0]}, idle in a transaction" in message
    assert "secret" not in message


async def test_status_shows_current_and_scheduled_findings_that_block_no_operation(cluster: LocalCluster) -> None:
    async def run(command: str) -> set[str]:
        done = await asyncio.to_thread(runner.holdfast, command, "--dir", cluster.layout.root, "--json")
        report = json.loads(done.stdout)
        assert (done.returncode, report["healthy"]) == (1, False), report
        return {finding["code"] for finding in report["findings"]}

    await wait_until_healthy(cluster)
    lock = "SELECT pg_advisory_xact_lock(1)"
    async with AsyncExitStack() as stack:
        holder, *waiters = [await stack.enter_async_context(await connect(cluster.write_dsn)) for _ in range(3)]
        await holder.execute("CREATE TABLE twice (id int PRIMARY KEY); CREATE INDEX ON twice (id)")
        _, report = await collect_findings(cluster, refresh=True)
        await holder.execute("BEGIN")
        await holder.execute(lock)
        waiting = asyncio.gather(*(waiter.execute(lock) for waiter in waiters))
        try:
            async with asyncio.timeout(TIMEOUT_S):
                while report.healthy or not report.ready or "duplicate_index" not in str(report):
                    _, report = await collect_findings(cluster)
            assert report.findings[0].code == "lock_holder"
            assert await run("status") >= {"lock_holder", "duplicate_index"}
            await wait_until_healthy(cluster)
        finally:
            await holder.execute("ROLLBACK")
            await waiting
            await holder.execute("DROP TABLE twice")


async def test_failing_logins_and_a_spill_are_named_without_values(cluster: LocalCluster) -> None:
    for _ in range(10):
        with pytest.raises(psycopg.OperationalError):
            await connect(psycopg.conninfo.make_conninfo(cluster.write_dsn, user="secret"))
    async with await connect(cluster.write_dsn) as connection:
        await connection.execute(
            "SELECT repeat('secret', 200), i FROM generate_series(1, 1e5) i ORDER BY -i OFFSET 1e5"
        )
    problems: dict[str, Finding] = {}
    async with asyncio.timeout(TIMEOUT_S):
        while not {"logins_failing", "temp_file_spill"} <= problems.keys():
            problems |= {problem.code: problem for problem in (await diagnose(cluster))[1]}
    assert "from generate_series" in problems["temp_file_spill"].detail
    assert "secret" not in str(problems)
