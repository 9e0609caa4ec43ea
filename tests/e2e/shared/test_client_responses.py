"""The responses that the clients of lost commits received, as a real proxy and real agents record them."""

import asyncio
import contextlib
from pathlib import Path

import psycopg
import pytest

from holdfast.accounting.client_responses import classify_responses
from holdfast.accounting.lost_reports import read_lost_reports
from holdfast.core.model.client_response import INTERRUPTED_EVENT, ClientResponse
from holdfast.core.model.cluster_state import EpochPhase
from holdfast.core.model.lost_transactions import LostTransactionReport
from holdfast.core.model.outcome import TransactionOutcome
from holdfast.features.incident.lost.operations import read_script
from holdfast.features.incident.lost.salvage.selection import Selection
from holdfast_lab.sandbox.cluster import LocalCluster
from holdfast_lab.sandbox.processes import kill_postgres
from tests.e2e.shared.test_application_token import emit_token, look_up
from tests.support.e2e.fixtures import TIMEOUT_S, children_named, connect, read_cluster_state, wait_until_healthy
from tests.support.e2e.scenarios import NEWEST, frozen, postmaster, process_of, wait_for_state
from tests.support.installations import version_id
from tests.support.postgres.recovery import run_psql

pytestmark = [
    pytest.mark.live,
    pytest.mark.parametrize("installation", NEWEST, indirect=True, ids=version_id, scope="module"),
]
EXPECTED = {
    "retried": ClientResponse.ROLLED_BACK,
    "timed_out": ClientResponse.DISCONNECTED,
    "acknowledged": ClientResponse.POSSIBLY_COMMITTED,
    "direct": ClientResponse.REPORTED_ABSENT,
    "autocommit": ClientResponse.REPLAYED,
    "untracked": ClientResponse.NOT_RECORDED,
}
WAITING = "SELECT count(*) FROM pg_stat_activity WHERE wait_event = 'SyncRep' AND datname = 'app'"


def get_responses(reports: list[LostTransactionReport]) -> dict[str, ClientResponse]:
    prefix = "app.public.paid_"
    responses = {name: t.client_response for a in reports for t in a.transactions for name in t.relations}
    return {name.removeprefix(prefix): response for name, response in responses.items() if name.startswith(prefix)}


async def lose_payments(cluster: LocalCluster, stack: contextlib.AsyncExitStack) -> None:
    """Make one payment for each of `EXPECTED` that reaches only the primary, which then fails."""
    before = await read_cluster_state(cluster)
    old = before.committed.leader.node
    observer = await connect(cluster.superuser_dsn(old, "postgres"))
    stack.push_async_callback(observer.close)
    clients = {}
    for name in EXPECTED:
        clients[name] = client = await connect(await cluster.direct_dsn(old) if name == "direct" else cluster.write_dsn)
        stack.push_async_callback(client.close)
        await client.execute(f"CREATE TABLE paid_{name} (amount int)".encode())
        if name not in ("autocommit", "untracked"):
            await client.execute("BEGIN")
            await client.execute(f"INSERT INTO paid_{name} VALUES (500)".encode())
            await emit_token(client, name)
    await clients["acknowledged"].execute("SET LOCAL synchronous_commit = local")
    server = postmaster(cluster, old)
    async with frozen(server, *children_named(server, "walsender")):
        await clients["acknowledged"].execute("COMMIT")
        for name in ("timed_out", "direct"):
            clients[name].pgconn.send_query(b"COMMIT")
        retried = asyncio.create_task(clients["retried"].execute("COMMIT"))
        autocommit = asyncio.create_task(clients["autocommit"].execute("INSERT INTO paid_autocommit VALUES (500)"))
        script = "SELECT 1; INSERT INTO paid_untracked VALUES (500)"
        untracked = asyncio.create_task(clients["untracked"].execute(script.encode()))
        while await (await observer.execute(WAITING)).fetchone() != (5,):  # noqa: ASYNC110
            await asyncio.sleep(0.01)
        await clients["timed_out"].close()
        await clients["acknowledged"].execute("SELECT 1")  # the proxy has now seen the other client leave
        async with frozen(process_of(cluster, old)):
            kill_postgres(cluster.layout.data_dir(old))
            await wait_for_state(cluster, lambda r: r.phase is EpochPhase.SERVING and r.epoch > before.epoch)
            assert (await look_up(cluster, "direct", before.epoch)).is_present is False
    with pytest.raises(psycopg.errors.SerializationFailure):
        await retried
    assert (await autocommit).rowcount == 1
    with pytest.raises(psycopg.errors.TransactionResolutionUnknown):
        await untracked


async def test_only_the_acknowledged_payment_is_restored_by_default(cluster: LocalCluster) -> None:
    async with asyncio.timeout(TIMEOUT_S), contextlib.AsyncExitStack() as stack:
        await lose_payments(cluster, stack)
    await wait_until_healthy(cluster)
    assert (await look_up(cluster, "acknowledged")).outcome is TransactionOutcome.LOST
    reports, _ = await read_lost_reports(cluster)
    assert get_responses(reports) == EXPECTED

    script = await read_script(cluster, [report for report in reports if get_responses([report])], Selection())
    leader = (await read_cluster_state(cluster)).committed.leader.node
    async with await connect(cluster.superuser_dsn(leader, "app")) as client:
        await client.execute("INSERT INTO paid_retried VALUES (500)")
        run = await run_psql(Path(cluster.file.postgresql.path, "psql"), cluster.write_dsn, script)
        assert "1 restored, 0 already restored, 2 not selected, 3 left" in run.summary, run
        for name in EXPECTED:
            payments = await (await client.execute(f"TABLE paid_{name}".encode())).fetchall()
            assert payments == ([(500,)] if name in ("retried", "acknowledged", "autocommit") else [])

    # A proxy that dies after its response loses its buffered events. The agent's record precedes the response.
    events = [event for event in await cluster.events() if event.kind != INTERRUPTED_EVENT]
    responses = get_responses(classify_responses(reports, events))
    assert responses["retried"] is ClientResponse.ROLLED_BACK_OR_REPLAYED
    assert responses["acknowledged"].is_restored_by_default
