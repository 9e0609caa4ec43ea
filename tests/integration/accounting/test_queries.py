"""Queries for transaction status, the first XID of an epoch, and the XIDs assigned in divergent WAL."""

import asyncio
from dataclasses import replace
from types import SimpleNamespace
from typing import Any

import psycopg
import pytest

from holdfast.accounting import service
from holdfast.accounting.commit_token_rules import TokenScan
from holdfast.accounting.queries import read_transaction_status
from holdfast.accounting.token_queries import find_tokens
from holdfast.core.config.timeouts import Timeouts
from holdfast.core.model.client_identity import ClientIdentity
from holdfast.core.model.cluster_state import NO_QUORUM, LeaderConfiguration
from holdfast.core.model.commit_token import TokenMessage, TokenQuery
from holdfast.core.model.dcs_keys import DcsKeys
from holdfast.core.model.lost_transactions import LostTransactionReport
from holdfast.core.model.outcome import EpochStart, XactStatus
from holdfast.core.model.server_view import ServerStatus
from holdfast.postgres.epochs import read_epoch_starts
from holdfast.system.security.tokens import Tokens
from holdfast_lab.memory_dcs import MemoryDcs
from tests.support.ha.builders import N1, make_state
from tests.support.postgres.lab import PARAMETERS, Lab, ignore_progress

pytestmark = pytest.mark.live

EPOCH = "SELECT ('x' || left(pg_walfile_name(pg_current_wal_lsn()), 8))::bit(32)::int"
"""The query that docs/client/outcomes.md recommends to clients."""
TWO_PHASES = {**PARAMETERS, "max_prepared_transactions": "5"}


async def begin_transaction(session: psycopg.AsyncConnection[tuple[Any, ...]]) -> int:
    """Begin a transaction and return its XID."""
    await session.execute("BEGIN")
    row = await (await session.execute("SELECT pg_current_xact_id()::text::bigint")).fetchone()
    assert row is not None
    return int(row[0])


async def test_transaction_status_is_reported_for_each_state(lab: Lab) -> None:
    server = await lab.primary()
    session, other = await lab.connect("a"), await lab.connect("a")
    committed = await begin_transaction(session)
    await session.execute("COMMIT")
    aborted = await begin_transaction(session)
    await session.execute("ROLLBACK")
    await session.execute("CREATE ROLE unprivileged")
    await session.execute("SET ROLE unprivileged")
    assert await (await session.execute(EPOCH.encode())).fetchall() == [(1,)]
    running = await begin_transaction(other)
    statuses = [
        await read_transaction_status(server.instance, xid) for xid in (committed, aborted, running, running + 1, 3)
    ]
    assert statuses == [
        XactStatus.COMMITTED,
        XactStatus.ABORTED,
        XactStatus.IN_PROGRESS,
        XactStatus.FUTURE,
        XactStatus.TOO_OLD,  # frozen by initdb
    ]
    assert await read_transaction_status(server.instance, 2**63 + 5) is XactStatus.FUTURE


async def test_epoch_starts_at_first_xid_assigned_by_new_primary(lab: Lab) -> None:
    """Neither prepared transactions nor transactions started since the promotion affect the result."""
    lab.settings_of("b", parameters=TWO_PHASES)
    old = await lab.primary("a", parameters=TWO_PHASES)
    new, _ = await lab.standby("b")
    session = await lab.connect("a")
    await session.execute("CREATE TABLE t (i int)")
    for statement in ("BEGIN", "INSERT INTO t VALUES (1)", "PREPARE TRANSACTION 'waits'", "INSERT INTO t VALUES (2)"):
        await session.execute(statement.encode())
    await lab.until_equal(old, new)
    first, second = await lab.connect("b"), await lab.connect("b")
    await new.stop_streaming()
    lost = await begin_transaction(session)
    await session.execute("INSERT INTO t VALUES (3)")
    await session.execute("COMMIT")
    aborted = await begin_transaction(session)
    await session.execute("INSERT INTO t VALUES (4)")
    await session.execute("ROLLBACK")
    await session.execute("CHECKPOINT")  # flushes the abort record, which is written asynchronously
    await old.stop("immediate", 5000)
    await new.promote(2)
    await lab.until(new, lambda v: v.status is ServerStatus.PRIMARY)
    reused = await begin_transaction(first)
    await begin_transaction(second)
    await second.execute("ROLLBACK")
    assert await lab.execute("b", EPOCH) == [(2,)]
    await new.set_quorum(NO_QUORUM)
    await new.write_epoch_record(2)
    await new.write_epoch_record(2)
    divergence_lsn = (await new.read_timeline_history(2))[0].switch_lsn
    assert reused == lost
    assert (await read_epoch_starts(new.instance))[1:] == (EpochStart(2, divergence_lsn, lost),)
    report = await old.rewind(lab.upstream("b"), await old.find_end_of_wal(), ignore_progress)
    assert isinstance(report, LostTransactionReport)
    assert ([t.xid for t in report.client_transactions], report.next_xid) == ([lost], aborted + 1)


async def test_requests_about_an_ended_epoch_share_a_scan(lab: Lab, monkeypatch: pytest.MonkeyPatch) -> None:
    old = await lab.primary("a")
    new, _ = await lab.standby("b")
    await new.repairs.open_primary_sessions()
    start_lsn = await old.read_flush_lsn()
    session = await lab.connect("a")
    for token, end in (("ab-1-7", b"ROLLBACK"), ("cd-1-8", b"COMMIT")):
        content = TokenMessage(token, ClientIdentity("", "", "", "")).to_text()
        await session.execute("BEGIN")
        await session.execute("SELECT pg_logical_emit_message(true, 'holdfast', %s::text)", (content,))
        await session.execute(end)
    await lab.until_equal(old, new)
    await new.stop_streaming()
    await new.promote(2)
    await lab.until(new, lambda v: v.status is ServerStatus.PRIMARY)
    await new.set_quorum(NO_QUORUM)
    await new.write_epoch_record(2)
    dcs = MemoryDcs("main")
    state = replace(make_state(), epoch=2, committed=LeaderConfiguration(N1, 2, NO_QUORUM))
    await dcs.put(DcsKeys("main").cluster_state, state.to_json())
    names = {"node": SimpleNamespace(name="n1"), "cluster": SimpleNamespace(name="main")}
    timeouts = Timeouts(agent_statement_timeout_ms=60_000)
    agent: Any = SimpleNamespace(dcs=dcs, settings=SimpleNamespace(**names, timeouts=timeouts, tls=None))
    outcomes = service.OutcomeService(agent, new.instance, list, Tokens())
    scanned_epochs = []

    async def scan(*arguments: Any) -> TokenScan:
        scanned_epochs.append(arguments[1].timeline)
        return await find_tokens(*arguments)

    monkeypatch.setattr(service, "find_tokens", scan)
    running = await lab.connect("b")
    pid = running.info.backend_pid
    expected = {
        TokenQuery("ab-1-7", 1, start_lsn, 7): "token.rolled-back",
        TokenQuery(f"ab-2-{pid}", 2, start_lsn, pid): "token.running",
        TokenQuery("cd-1-8", 1, start_lsn, 8): "token.committed",
        TokenQuery("ef-1-9", 1, start_lsn, 9): "token.absent",
    }
    results = await asyncio.gather(*(outcomes.resolve_tokens([query]) for query in expected))
    assert [result.rule for (result,) in results] == list(expected.values())
    assert scanned_epochs == [1, 2]

    # A lookup outlasts its timeout if the agent spends that time waiting for a CPU.
    async def scan_slowly(*arguments: Any) -> TokenScan:
        await asyncio.sleep(0.6)
        return await find_tokens(*arguments)

    with monkeypatch.context() as starved:
        starved.setattr(service, "find_tokens", scan_slowly)
        starved.setattr(Timeouts, "commit_lookup_timeout_ms", 500)
        starved.setattr("holdfast.system.waiting.WaitClock.measure_cpu_wait_s", lambda _, elapsed_s: elapsed_s)
        (slow,) = await outcomes.resolve_tokens([TokenQuery("cd-1-8", 1, start_lsn, 8)])
    assert slow.rule == "token.committed"

    # The barrier has confirmed the WAL of the ended epoch, but nothing confirms that of the current one.
    await new.set_quorum(None)
    agent.settings.timeouts = Timeouts(agent_statement_timeout_ms=200)
    blocked = service.OutcomeService(agent, new.instance, list, Tokens())
    (ended,) = await blocked.resolve_tokens([TokenQuery("cd-1-8", 1, start_lsn, 8)])
    (current,) = await blocked.resolve_tokens([TokenQuery("gh-2-1", 2, start_lsn, 1)])
    await blocked.close()
    assert (ended.rule, current.rule) == ("token.committed", "token.unconfirmed")
