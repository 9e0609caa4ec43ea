"""Attribution of transactions interrupted by the loss of a primary."""

import asyncio
import socket

import psycopg
import pytest

from holdfast.accounting.attribution import InterruptedTransaction, attribute_transactions
from holdfast.core.model.client_identity import ClientIdentity, InterruptedOutcome
from holdfast.proxy.endpoint.lost_sessions import LISTED_CLIENTS_MAX, InterruptedTransactions
from holdfast.proxy.routing.router import ServerTarget
from tests.support.proxy.cluster import Cluster, Pair, wait_until_active
from tests.support.proxy.servers import USER

PRIMARY = ServerTarget("n1", "127.0.0.1", 5432, 3, True)
STANDBY = ServerTarget("n2", "127.0.0.1", 5432, 3, False)
ALICE = ClientIdentity("alice", "app", "billing", "10.0.0.7:51234")


def test_client_list_is_limited_per_outcome() -> None:
    interrupted = InterruptedTransactions()
    assert interrupted.pop_detail() is None
    for _ in range(LISTED_CLIENTS_MAX + 5):
        interrupted.add(ALICE, PRIMARY, InterruptedOutcome.ROLLED_BACK)
    interrupted.add(ALICE, PRIMARY, InterruptedOutcome.UNKNOWN)
    detail = interrupted.pop_detail()
    assert detail is not None
    assert (detail["unknown"], detail["rolled_back"], detail["omitted_count"]) == (1, LISTED_CLIENTS_MAX + 5, 5)
    assert isinstance(detail["clients"], list)
    assert [c["outcome"] for c in detail["clients"] if isinstance(c, dict)].count("unknown") == 1
    assert interrupted.pop_detail() is None


def test_standby_transactions_are_not_recorded() -> None:
    interrupted = InterruptedTransactions()
    interrupted.add(ALICE, STANDBY, InterruptedOutcome.UNKNOWN)
    assert interrupted.pop_detail() is None


async def wait_for_attribution(cluster: Cluster, count: int) -> dict[str, InterruptedTransaction]:
    """Wait until the event log lists ``count`` clients, and return them by application name."""
    events = await cluster.wait_for_events("", lambda events: len(attribute_transactions(events).transactions) >= count)
    return {client.client.application: client for client in attribute_transactions(events).transactions}


@pytest.mark.live
async def test_primary_crash_records_user_application_and_address(pair: Pair) -> None:
    await pair.cluster.disable_commit_tracking()
    await asyncio.to_thread(pair.n1.query, "alter system set synchronous_standby_names = 'absent'")
    await asyncio.to_thread(pair.n1.query, "select pg_reload_conf()")
    await asyncio.to_thread(pair.n1.wait_for, "select current_setting('synchronous_standby_names') = 'absent'")
    committing = await pair.cluster.connect(application_name="committing")
    thinking = await pair.cluster.connect(application_name="thinking")
    idle = await pair.cluster.connect(application_name="idle")
    for connection in (committing, thinking):
        await connection.execute("begin")
        await connection.execute("insert into ledger values (7, 7)")
    await idle.execute("select 1")
    commit = asyncio.create_task(committing.execute("commit"))
    await wait_until_active(pair.n1, "commit")
    where = {c: "{}:{}".format(*_own_address(c)) for c in (committing, thinking)}
    await pair.fail_over()
    with pytest.raises(psycopg.errors.TransactionResolutionUnknown):
        await commit
    clients = await wait_for_attribution(pair.cluster, 2)
    assert clients.keys() == {"committing", "thinking"}
    assert clients["committing"].client == ClientIdentity(USER, "app", "committing", where[committing])
    assert clients["committing"].outcome is InterruptedOutcome.UNKNOWN
    assert (clients["committing"].node, clients["committing"].epoch) == ("n1", 1)
    assert clients["thinking"].client == ClientIdentity(USER, "app", "thinking", where[thinking])
    assert clients["thinking"].outcome is InterruptedOutcome.ROLLED_BACK
    for connection in (committing, thinking, idle):
        await connection.close()


def _own_address(connection: psycopg.AsyncConnection[object]) -> tuple[str, int]:
    with socket.fromfd(connection.fileno(), socket.AF_INET, socket.SOCK_STREAM) as sock:
        host, port = sock.getsockname()
        return str(host), int(port)
