"""Commit tracking on a real cluster: every COMMIT interrupted by a failover is resolved."""

import asyncio
from functools import partial
from typing import Any

import psutil
import pytest
from psycopg import generators

from holdfast.accounting.commit_token_rules import MAX_SCAN_BYTES
from holdfast.api.proxy_status import read_proxy_status
from holdfast.api.requests import send_request
from holdfast.core.model.cluster_state import EpochPhase
from holdfast.core.model.proxy_status import CommitTrackingStatus
from holdfast_lab.drill.checks.commit_outcomes import CommitOutcomeChecker, ReportedOutcome
from holdfast_lab.sandbox.cluster import LocalCluster
from tests.support.e2e.fixtures import connect, current_leader, read_cluster_state, wait_until_healthy
from tests.support.e2e.scenarios import NEWEST, policy_cluster, wait_for_state
from tests.support.installations import version_id
from tests.support.proxy.cluster import until

__all__ = ["policy_cluster"]
pytestmark = [
    pytest.mark.live,
    pytest.mark.parametrize("installation", NEWEST, indirect=True, ids=version_id, scope="module"),
]
MIN_CRASHES = 2
MAX_CRASHES = 8
SAMPLED_SINCE = """select true from pg_stat_activity
  where query_start > %s and query ~ 'concat.pg_postmaster_start_time' and pid <> pg_backend_pid()"""


async def read_tracking_status(cluster: LocalCluster) -> CommitTrackingStatus:
    return (await read_proxy_status(cluster))["commit_tracking"]


async def test_reported_commit_outcomes_match_rows_after_crashes(policy_cluster: LocalCluster) -> None:
    await send_request(policy_cluster, "/policy", {"capture_timeout_s": 0})
    checker = CommitOutcomeChecker(policy_cluster.write_dsn, 16)
    await checker.start()
    for crashes in range(1, MAX_CRASHES + 1):
        before, rows = await read_cluster_state(policy_cluster), len(checker.outcomes)
        async with asyncio.timeout(60):
            while len(checker.outcomes) < rows + 80:  # noqa: ASYNC110  # polling
                await asyncio.sleep(0.02)
        await policy_cluster.kill_postgres(await current_leader(policy_cluster))
        await wait_for_state(policy_cluster, lambda r, e=before.epoch: r.phase is EpochPhase.SERVING and r.epoch > e)  # type: ignore[misc]
        await wait_until_healthy(policy_cluster)
        status = await read_tracking_status(policy_cluster)
        # A crash can come at a moment when no COMMIT is in flight.
        if crashes >= MIN_CRASHES and status["resolved_committed"] + status["resolved_aborted"]:
            break
    await checker.stop()
    result = await checker.check()
    status = await read_tracking_status(policy_cluster)
    print(result.outcomes, result.by_mode, status)
    assert not result.mismatches
    assert result.unknown == 0, result.by_mode
    assert result.outcomes[ReportedOutcome.COMMITTED] > 100
    assert status["commits"] + status["resolved_committed"] >= result.tracked[ReportedOutcome.COMMITTED]
    assert status["resolved_committed"] + status["resolved_aborted"] >= 1


async def test_write_of_a_quiet_proxy_is_resolved_after_much_wal_of_others(policy_cluster: LocalCluster) -> None:
    leader = await current_leader(policy_cluster)
    direct_dsn = policy_cluster.superuser_dsn(leader, "app")
    async with await connect(policy_cluster.write_dsn) as client, await connect(direct_dsn) as direct:

        async def fetch(query: str, *values: object) -> Any:
            row = await (await direct.execute(query, values or None)).fetchone()
            return row and row[0]

        await client.execute("create table quiet (n int); set application_name = quiet")
        await client.execute("insert into quiet values (1)")
        start = await fetch("select pg_current_wal_lsn()")
        while await fetch("select pg_current_wal_lsn() - %s", start) <= MAX_SCAN_BYTES:
            await direct.execute("select pg_logical_emit_message(false, 'other', ''), pg_switch_wal()")
        await policy_cluster.wait_for_replay(direct)
        for _ in range(2):  # the second request shows that the proxy has the first response
            await until(partial(fetch, SAMPLED_SINCE, await fetch("select now()")))
        psutil.Process(await fetch("select pid from pg_stat_activity where application_name = 'quiet'")).suspend()
        client.pgconn.send_query(b"insert into quiet values (2)")
        await policy_cluster.kill_postgres(leader)
        (result,) = await client.wait(generators.execute(client.pgconn))
        assert result.command_status == b"INSERT 0 1", result.error_message
        assert await (await client.execute("select sum(n) from quiet")).fetchall() == [(3,)]
    await wait_until_healthy(policy_cluster)
