"""Sampling, recording and stopping of sessions on a real server."""

import asyncio
import threading
from typing import Any

import psycopg
import pytest

from holdfast.core.model.cluster_state import Member, Quorum
from holdfast.core.model.server_rules import check_locks
from holdfast.features.monitoring.activity import queries, rules, service
from holdfast.features.monitoring.activity.sampler import ActivitySampler, StopRefusedError
from holdfast.features.monitoring.activity.store import ActivityStore, decode_slots
from holdfast.features.monitoring.activity.types import StopAction, StopRequest
from holdfast.features.monitoring.advisor.types import SlowExecution
from holdfast.features.monitoring.relation_names import RelationNames
from holdfast.features.monitoring.response.queries import sample_server
from holdfast.features.monitoring.response.usage import UsageHistory
from holdfast.postgres.instance import Instance
from holdfast.system.tasks import cancel_and_wait
from tests.support.postgres.lab import PARAMETERS, Lab, new_incarnation

pytestmark = pytest.mark.live

ACTIONS: tuple[StopAction, ...] = ("cancel", "terminate")


async def start_waiting(lab: Lab, statement: str, **options: Any) -> tuple[int, asyncio.Task[object]]:
    client = await lab.connect("a", **options)
    pid = client.info.backend_pid
    task = asyncio.create_task(client.execute(statement.encode()))
    waits = "wait_event_type IN ('Lock', 'Timeout') OR wait_event = 'SyncRep'"
    await lab.until_rows("a", f"SELECT FROM pg_stat_activity WHERE pid = {pid} AND ({waits})")
    return pid, task


async def read_row(instance: Instance, pid: int) -> rules.BackendRow:
    return (await queries.list_backends(instance, [pid]))[pid]


async def stop(instance: Instance, row: rules.BackendRow, action: StopAction) -> None:
    sampler = ActivitySampler(instance)
    request = StopRequest(rules.identify("a", row), action)
    await sampler.stop(request, await sampler.find_stoppable(request))


async def test_queues_lead_to_prepared_and_idle_blockers(lab: Lab, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(rules, "NOTABLE_AGE_MS", 0)
    monkeypatch.setattr(queries, "_LOCKS_QUERY", queries._LOCKS_QUERY.replace(str(queries.EXAMINED_WAITERS_MAX), "2"))
    instance = (await lab.primary("a", parameters={**PARAMETERS, "max_prepared_transactions": "2"})).instance
    await lab.execute("a", "CREATE TABLE t (note text)")
    await lab.execute("a", "BEGIN; LOCK t IN ACCESS SHARE MODE; PREPARE TRANSACTION 'compatible'")
    await lab.execute("a", "BEGIN; INSERT INTO t VALUES (''); PREPARE TRANSACTION 'forgotten'")
    holder = await lab.connect("a")
    await holder.execute("SELECT pg_advisory_lock(1), $$hunter2$$ /* hunter2 */")
    insert = f"INSERT INTO t VALUES ('{'hunter2 ' * 200}')"
    statements = ["CREATE INDEX ON t ((1))", insert, insert, insert, "SELECT pg_advisory_lock(1)"]
    tasks = [(await start_waiting(lab, statement))[1] for statement in statements]

    sample = await ActivitySampler(instance).sample(100, 1)
    assert "hunter2" not in repr(sample)
    assert (sample.waits_s["Lock:relation"], sample.waits_s["Lock:advisory"]) == (4, 1)
    assert sorted(query.total_s for query in sample.queries if query.user) == [1, 1, 3]
    prepared, advisory = sample.queues
    assert [(s.depth, s.similar, s.statement) for s in prepared.tree] == [
        (0, 0, "PREPARE TRANSACTION 'forgotten'"),
        (1, 0, "CREATE INDEX ON t ((?))"),
        (2, 2, "INSERT INTO t VALUES (?…"),
    ]
    assert (prepared.waiting, prepared.tree[0].action) == (4, None)
    assert [(s.state, s.action) for s in advisory.tree] == [("idle", "terminate"), ("active", "cancel")]
    await stop(instance, await read_row(instance, advisory.tree[0].pid), "terminate")
    await lab.execute("a", "ROLLBACK PREPARED 'forgotten'")
    await asyncio.gather(*tasks)

    failed = await lab.connect("a")
    await failed.execute("BEGIN")
    with pytest.raises(psycopg.errors.SyntaxError):
        await failed.execute("ALTER ROLE r PASSWORD 'it's hunter2'")
    assert "hunter2" not in repr(ActivitySampler(instance).describe(await read_row(instance, failed.info.backend_pid)))


async def test_no_signal_reaches_a_later_transaction_an_own_backend_or_a_waiting_commit(lab: Lab) -> None:
    primary = await lab.primary("a")
    instance = primary.instance
    await lab.standby("b")
    pooled = await lab.connect("a")
    await pooled.execute("BEGIN")
    earlier = await read_row(instance, pooled.info.backend_pid)
    await pooled.execute("COMMIT")
    await pooled.execute("BEGIN")
    with pytest.raises(StopRefusedError, match="has ended"):
        await stop(instance, earlier, "terminate")
    assert not await queries.signal_backend(instance, earlier, "terminate")
    await pooled.execute("CREATE ROLE impostor LOGIN PASSWORD 'x'; COMMIT")

    own = "application_name = 'holdfast_agent' AND state = 'idle' OR backend_type IN ('walsender', 'checkpointer')"
    for (pid,) in await lab.execute("a", f"SELECT pid FROM pg_stat_activity WHERE {own}"):
        assert "belongs to" in str(rules.find_refusal(await read_row(instance, pid), "terminate"))
    for name in ("holdfast_agent", "holdfast reads"):
        login = {"user": "impostor", "password": "x", "application_name": name}
        pid, task = await start_waiting(lab, "SELECT pg_sleep(600)", **login)
        await stop(instance, await read_row(instance, pid), "cancel")
        with pytest.raises(psycopg.errors.QueryCanceled):
            await task

    pid, task = await start_waiting(lab, "CREATE TABLE t AS SELECT pg_sleep(600)::text")
    with pytest.raises(StopRefusedError, match="Terminate it instead"):
        await stop(instance, await read_row(instance, pid), "cancel")
    await stop(instance, await read_row(instance, pid), "terminate")
    with pytest.raises(psycopg.OperationalError):
        await task

    await primary.set_quorum(Quorum(frozenset({Member("c", new_incarnation())}), 1))
    pid, task = await start_waiting(lab, "CREATE TABLE unreplicated ()")
    for action in ACTIONS:
        with pytest.raises(StopRefusedError, match="synchronous standby"):
            await stop(instance, await read_row(instance, pid), action)
        assert not await queries.signal_backend(instance, await read_row(instance, pid), action)
    await primary.stop("immediate", 5000)
    with pytest.raises(psycopg.OperationalError):
        await task


async def test_recorder_outlasts_a_failing_disk_and_a_stopped_server(lab: Lab, monkeypatch: pytest.MonkeyPatch) -> None:
    primary = await lab.primary("a")
    primary.instance.state_dir.mkdir(exist_ok=True)
    recorder = service.ActivityRecorder(primary.instance)
    with monkeypatch.context() as patch:
        patch.setattr("holdfast.features.monitoring.activity.store.FREE_MIN_BYTES", 2**62)
        await recorder.record(100)
        await recorder.save()
        assert "are free" in recorder.problem
        resumed = threading.Event()
        patch.setattr(ActivityStore, "save", lambda *_: resumed.wait())
        patch.setattr(service, "ACTIVITY_DISK_TIMEOUT_MS", 10)
        await recorder.save()
        await recorder.record(101)
        resumed.set()
        assert "did not answer" in recorder.problem
    await primary.stop("immediate", 5000)
    await recorder.record(110)
    await recorder.save()
    assert not recorder.problem
    restarted = service.ActivityRecorder(primary.instance)
    assert [(i.start_s, i.observed_s) for i in decode_slots(await restarted.read(range(0, 200, 10)))] == [(100, 2)]


async def test_locks_name_their_table_in_another_database(lab: Lab) -> None:
    instance = (await lab.primary("a")).instance
    holder = await lab.connect("a", dbname="template1")
    await holder.execute("CREATE TABLE orders (); CREATE TABLE stock AS SELECT 1 AS n")
    await holder.execute("BEGIN; LOCK orders; UPDATE stock SET n = 2")
    reader, reading = await start_waiting(lab, "TABLE orders", dbname="template1")
    writer, writing = await start_waiting(lab, "UPDATE stock SET n = 3", dbname="template1")

    _, waits = await queries.list_lock_waits(instance, RelationNames(instance))
    assert waits[reader].lock == "AccessShareLock on table public.orders"
    assert waits[writer].lock == "ShareLock on a row of table public.stock"
    (finding,) = check_locks((await sample_server(instance, 0, UsageHistory(instance))).sessions, is_failing=True)
    assert finding.message.endswith("on table public.orders, table public.stock")

    await holder.execute("LOCK pg_class")
    _, waits = await queries.list_lock_waits(instance, RelationNames(instance))
    assert waits[reader].lock.startswith("AccessShareLock on relation ")
    await holder.execute("ROLLBACK")
    await asyncio.gather(reading, writing)


async def test_sample_offers_working_but_not_waiting_statements_for_index_advice(lab: Lab) -> None:
    instance = (await lab.primary("a")).instance
    _, sleeping = await start_waiting(lab, "SELECT pg_sleep(600)")
    statement = "SELECT count(*) FROM (SELECT generate_series(1, 1000000000000)) numbers"
    working = asyncio.create_task((await lab.connect("a")).execute(statement.encode()))
    is_slow = f"query = '{statement}' AND now() - xact_start > '0.1 s'"
    await lab.until_rows("a", f"SELECT FROM pg_stat_activity WHERE {is_slow}")
    offered: list[SlowExecution] = []
    await ActivitySampler(instance, offered.extend).sample(0, 1)
    await cancel_and_wait(sleeping, working)
    assert [execution.query for execution in offered] == [statement]
