"""A proxy's quarantine and its records in the DCS, in simulated time (docs/internals/overload.md)."""

import asyncio
from collections.abc import Callable
from dataclasses import replace
from types import SimpleNamespace
from typing import Any

import pytest

from holdfast.core.config.policy import DEFAULT_POLICY
from holdfast.core.config.timeouts import Timeouts
from holdfast.core.model.crash import BackendEvidence, CrashReport
from holdfast.core.model.dcs_keys import DcsKeys
from holdfast.core.model.errors import DcsUnavailableError, HostEnvironmentError
from holdfast.core.model.quarantine import QuarantinedQuery, QuarantineState
from holdfast.core.pgwire.messages import ErrorReport
from holdfast.core.pgwire.startup import StartupMessage
from holdfast.core.sql.fingerprint import READ_BYTES_MAX, fingerprint
from holdfast.dcs.interface import DcsEntry, KeyPut, WatchResync
from holdfast.proxy.admission import quarantine
from holdfast.proxy.admission.admission import Admission
from holdfast.proxy.admission.limiter import Permit
from holdfast.proxy.admission.quarantine import Quarantine, QuarantinePermit
from holdfast.proxy.admission.quarantine_records import QuarantineRecords
from holdfast.proxy.group import SharedGauges, WorkerGroup
from holdfast.proxy.routing.router import ServerTarget
from holdfast_lab.memory_dcs import MemoryDcs
from tests.support.simulated_time import in_simulated_time, running

pytestmark = pytest.mark.usefixtures("loop_clock")

SQL = b"select f(1)"
ID, TEXT = fingerprint(SQL).id, fingerprint(SQL).text
LOGIN = StartupMessage(0, {"user": "app", "database": "shop"}, ())
KEYS = DcsKeys("main")
QUERY = QuarantinedQuery(ID, TEXT, (2, 3), QuarantineState.PROBATION, "quarantine.crashed", 1, 0, 0, ("c0",))
BANNED = replace(QUERY, state=QuarantineState.REFUSED)
REPORT = CrashReport("c1", "n1", BackendEvidence(7, "quarantine.crashed", "signal 11"))
BUSY = f"query={ID} state=probation retry_after_ms=1000"
REFUSED = f"query={ID} state=refused"


class Port:
    """A quarantine, with the records and the events that it has published."""

    def __init__(self, *queries: QuarantinedQuery, group: WorkerGroup | None = None, **policy: object) -> None:
        self.records: dict[str, QuarantinedQuery | None] = {query.id: query for query in queries}
        self.events: list[tuple[str, int, str | None]] = []
        self.quarantine = Quarantine(
            Admission(group=group),
            lambda key, change: self.records.update({key: change(self.records.get(key))}),
            lambda kind, epoch, rule, _: self.events.append((kind, epoch, rule)),
        )
        self.quarantine.apply_policy(DEFAULT_POLICY.with_changes(policy))
        self.quarantine.replace_queries(queries)

    def request(self, permit: QuarantinePermit | None = None, sql: bytes | None = SQL, **options: bool) -> Any:
        """Return None, the detail of an error, or a future."""
        options = {"may_wait": True, "is_executed": True, **options}
        result = self.quarantine.request_admission(permit or QuarantinePermit(), sql, LOGIN, Permit(), **options)
        return result.detail if isinstance(result, ErrorReport) else result

    def lose(self, pid: int = 7, sql: bytes = SQL, node: str = "n1", has_quit: bool = False) -> None:
        permit = Permit()
        permit.holder = SimpleNamespace(login=LOGIN, get_running_statement=lambda: (sql, 250.0))
        self.quarantine.record_lost_statement(ServerTarget(node, "", 0, 4, True), pid, permit, has_quit)

    @property
    def counts(self) -> tuple[int, int, int, int]:
        entry = self.quarantine.status()[0]
        return entry["limit"], entry["in_flight"], entry["waiting"], entry["refused"]


@pytest.mark.parametrize("mode", ["probation", "refused"])
@in_simulated_time
async def test_crash_is_recorded_with_the_sessions_that_ran_the_query_on_that_node(mode: str) -> None:
    port = Port(quarantine=mode)
    await asyncio.sleep(1)
    for pid, sql, node in ((7, SQL, "n1"), (8, b"select f(2)", "n1"), (9, b"select g()", "n1"), (7, SQL, "n2")):
        port.lose(pid, sql, node)
    for _ in range(2):
        port.quarantine.on_crash_report(REPORT)
    record = replace(QUERY, epochs=(4,), state=QuarantineState(mode), sessions=2, runtime_ms=750, at_ms=1000)
    record = replace(record, crashes=("c1",), evidence="on n1, signal 11", logins=(("app", "shop"),))
    assert (port.records, port.events) == ({ID: record}, [("quarantine.added", 4, "quarantine.crashed")])
    logins = LOGIN, replace(LOGIN, parameters={"user": "other"})
    assert [port.quarantine.is_quarantined(SQL, login) for login in logins] == [True, False]
    port.quarantine.on_crash_report(replace(REPORT, id="c2", node="n2"))
    assert port.request() == REFUSED


@pytest.mark.parametrize(("is_sudden", "response"), [(True, REFUSED), (False, BUSY)])
@in_simulated_time
async def test_sudden_exhaustion_of_the_memory_gets_no_probation(is_sudden: bool, response: str) -> None:
    port = Port()
    port.lose(7)
    evidence = BackendEvidence(7, "quarantine.memory", "", memory_bytes=1 << 30, is_sudden=is_sudden)
    port.quarantine.on_crash_report(replace(REPORT, backend=evidence))
    assert port.request(may_wait=False) == response
    assert port.events == [("quarantine.added", 4, "quarantine.memory-sudden" if is_sudden else "quarantine.memory")]


@in_simulated_time
async def test_long_and_rare_statement_is_recognized(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(quarantine, "FINGERPRINTS_MAX", 1)
    port, sql = Port(), b"select " + b"a," * READ_BYTES_MAX
    port.lose(8)
    port.lose(7, sql)
    port.quarantine.on_crash_report(REPORT)
    assert port.quarantine.is_quarantined(sql, LOGIN)
    assert [record and record.sessions for record in port.records.values()] == [1]


@pytest.mark.parametrize(
    ("loss", "rule", "is_quarantined"),
    [
        ({}, "quarantine.crashed", True),
        ({"pid": 8}, "quarantine.crashed", False),
        ({"node": "n2"}, "quarantine.crashed", False),
        ({"sql": b"commit"}, "quarantine.crashed", False),
        ({"has_quit": True}, "quarantine.crashed", False),
        ({"has_quit": True}, "quarantine.memory", True),
    ],
)
@in_simulated_time
async def test_only_the_reported_backend_is_blamed(loss: dict[str, Any], rule: str, is_quarantined: bool) -> None:
    port = Port()
    port.quarantine.on_crash_report(replace(REPORT, backend=BackendEvidence(7, rule, "")))
    port.lose(**loss)
    assert port.quarantine.is_enabled == is_quarantined


@in_simulated_time
async def test_crash_concerns_only_backends_that_began_before_its_report() -> None:
    queries = Port().quarantine
    assert not queries.has_crashed("n1", 7, 0, False)
    await asyncio.sleep(5)
    queries.on_crash_report(REPORT)
    crashed = [queries.has_crashed("n1", pid, at_s, False) for pid, at_s in ((7, 5), (7, 6), (8, 5))]
    assert crashed == [True, False, False]


@pytest.mark.parametrize("order", [1, -1])
@pytest.mark.parametrize(("delay_s", "is_quarantined"), [(119.5, True), (121.5, False)])
@in_simulated_time
async def test_loss_and_report_match_for_two_minutes(order: int, delay_s: float, is_quarantined: bool) -> None:
    port = Port()
    steps: list[Callable[[], None]] = [port.lose, lambda: port.quarantine.on_crash_report(REPORT)]
    first, second = steps[::order]
    async with running(port.quarantine.run()):
        first()
        await asyncio.sleep(delay_s)
        second()
    assert port.quarantine.is_enabled == is_quarantined


@in_simulated_time
async def test_execution_waits_for_its_turn_or_the_queue_timeout(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(quarantine, "WAITING_MAX", 4)
    port = Port(QUERY)
    first, withdrawn, second = (QuarantinePermit() for _ in range(3))
    assert [port.request(first), port.request(sql=None), port.request(sql=b"select 1")] == [None] * 3
    assert port.request(may_wait=False) == BUSY
    port.request(withdrawn)
    port.request().cancel()
    admitted, late = port.request(second), port.request()
    assert (port.request(), port.counts) == (BUSY, (1, 1, 4, 2))
    port.quarantine.release(withdrawn)
    assert port.counts == (1, 1, 3, 2)
    port.quarantine.release(first)
    assert (admitted.result(), port.counts) == (None, (1, 1, 1, 2))
    assert ((await late).detail, asyncio.get_running_loop().time(), port.counts) == (BUSY, 10, (1, 1, 0, 3))


@in_simulated_time
async def test_worker_waits_for_its_share_and_asks_for_one_while_a_client_may_retry() -> None:
    port = Port(replace(QUERY, sessions=5), group=WorkerGroup(1, SharedGauges(2)))
    waiter = port.request()
    port.request(may_wait=False)
    for delay_s, waiting in ((1.875, 2), (0.125, 1)):
        await asyncio.sleep(delay_s)
        assert [(key, each.sessions, n) for key, each, n in port.quarantine.list_probations()] == [(ID, 10, waiting)]
    port.quarantine.set_share(ID, 1)
    assert waiter.result() is None


@pytest.mark.parametrize(
    ("executes", "failed", "limit"),
    [([True], False, 2), ([True], True, 1), ([False], False, 1), ([False, True, False], False, 2)],
)
@in_simulated_time
async def test_only_successful_executions_raise_the_limit(executes: list[bool], failed: bool, limit: int) -> None:
    port, permit = Port(QUERY), QuarantinePermit()
    for is_executed in executes:
        assert port.request(permit, is_executed=is_executed) is None
    await asyncio.sleep(0.5)
    for _ in range(2):
        port.quarantine.on_batch_end(permit, failed=failed)
    assert port.counts == (limit, 0, 0, 0)


@pytest.mark.parametrize(("options", "duration_ms"), [({"is_first": True}, 250), ({}, 1250)])
@in_simulated_time
async def test_duration_excludes_the_wait_for_a_server(options: dict[str, Any], duration_ms: int) -> None:
    port, permit = Port(QUERY), QuarantinePermit()
    for delay_s in (1, 0.25):
        port.request(permit, **options)
        await asyncio.sleep(delay_s)
    port.quarantine.on_batch_end(permit, failed=False)
    assert port.quarantine.list_probations()[0][1].solo_duration_ms == duration_ms


@in_simulated_time
async def test_query_is_released_when_its_limit_exceeds_eight() -> None:
    port, permit = Port(QUERY), QuarantinePermit()
    for limit in (1, 2, 4, 8):
        await asyncio.sleep(0.5)
        for _ in range(limit):
            assert port.counts == (limit, 0, 0, 0)
            port.request(permit)
            port.quarantine.on_batch_end(permit, failed=False)
    rule = "quarantine.probation-passed"
    assert port.events == [("quarantine.released", 3, rule)]
    assert port.records[ID] == replace(QUERY, state=QuarantineState.RELEASED, rule=rule, at_ms=2000)
    assert not port.quarantine.is_enabled


@in_simulated_time
async def test_batch_with_two_queries_holds_one_permit() -> None:
    port, permit = Port(QUERY, replace(QUERY, id=fingerprint(b"select g()").id)), QuarantinePermit()
    assert [port.request(permit, sql) for sql in (b"select g()", SQL)] == [None, None]
    assert port.counts == (1, 0, 0, 0)


@in_simulated_time
async def test_waiters_follow_a_ban_and_a_release() -> None:
    port = Port(QUERY)
    port.request()
    waiter = port.request()
    port.quarantine.put_query(BANNED)
    assert (waiter.result().detail, port.counts) == (REFUSED, (0, 1, 0, 1))
    port.quarantine.put_query(QUERY)
    waiter = port.request()
    port.quarantine.remove_query(ID)
    assert (waiter.result(), port.quarantine.status()) == (None, [])


@in_simulated_time
async def test_refusal_is_delayed_after_ten_in_quick_succession() -> None:
    port = Port(BANNED)
    for _ in range(2):
        await asyncio.sleep(0.5)
        assert [port.request() for _ in range(10)] == [REFUSED] * 10
        waiter = port.request()
        assert port.request(may_wait=False) == REFUSED
        started_s = asyncio.get_running_loop().time()
        assert ((await waiter).detail, asyncio.get_running_loop().time() - started_s) == (REFUSED, 0.5)
    assert port.counts == (0, 0, 0, 24)


@pytest.mark.parametrize(("now_s", "remaining_s"), [(3000, 2600), (9000, 1)])
@in_simulated_time
async def test_refusal_names_the_remaining_time(now_s: int, remaining_s: int) -> None:
    queries = Port(replace(BANNED, at_ms=2_000_000)).quarantine
    await asyncio.sleep(now_s)
    error = queries.request_admission(QuarantinePermit(), SQL, LOGIN, Permit(), may_wait=False, is_executed=True)
    assert isinstance(error, ErrorReport)
    assert f" {remaining_s} s" in str(error.hint)


@pytest.mark.parametrize(
    ("memory_bytes", "sql", "is_suspended"), [(1 << 30, SQL, True), (1 << 30, b"select 1", False), (None, SQL, False)]
)
@in_simulated_time
async def test_loss_at_the_memory_limit_suspends_the_query(
    memory_bytes: int | None, sql: bytes, is_suspended: bool
) -> None:
    port, permit = Port(replace(QUERY, memory_bytes=memory_bytes)), QuarantinePermit()
    async with running(port.quarantine.run()):
        if memory_bytes:
            await port.request(permit)
        assert round(asyncio.get_running_loop().time()) in ((5, 6) if memory_bytes else (0,))
        port.request(permit)
        port.lose(sql=sql)
        port.quarantine.release(permit)
        assert port.request(may_wait=False) == (BUSY if is_suspended else None)


@pytest.mark.parametrize("state", QuarantineState)
@in_simulated_time
async def test_record_expires(state: QuarantineState) -> None:
    port = Port(replace(QUERY, state=state), quarantine_duration_s=5)
    async with running(port.quarantine.run()):
        await asyncio.sleep(4.5)
        assert port.records[ID] is not None
        await asyncio.sleep(2)
    events = [] if state is QuarantineState.RELEASED else [("quarantine.released", 3, "quarantine.expired")]
    assert (port.records, port.events, port.quarantine.status()) == ({ID: None}, events, [])


@pytest.mark.parametrize(("error", "stored"), [(DcsUnavailableError, ["a", "b"]), (HostEnvironmentError, ["b"])])
@in_simulated_time
async def test_change_is_retried_only_while_the_dcs_is_unavailable(
    monkeypatch: pytest.MonkeyPatch, error: type[Exception], stored: list[str]
) -> None:
    dcs, times_s = MemoryDcs("main"), list[float]()
    records, get = QuarantineRecords(dcs, KEYS, Timeouts()), dcs.get

    async def fail_once(key: str) -> DcsEntry | None:
        times_s.append(asyncio.get_running_loop().time())
        if len(times_s) == 1:
            raise error("injected")
        return await get(key)

    await dcs.put(KEYS.quarantined_queries + "old", QUERY.to_json())
    monkeypatch.setattr(dcs, "get", fail_once)
    for key in "ab":
        records.update(key, lambda _: QUERY)
    for key in ("old", "absent"):
        records.update(key, lambda _: None)
    async with running(records.run()):
        await asyncio.sleep(1)
    assert [entry.key for entry in (await dcs.list(KEYS.quarantined_queries)).entries] == [
        KEYS.quarantined_queries + key for key in stored
    ]
    assert times_s[1] == (0.25 if error is DcsUnavailableError else 0)


@in_simulated_time
async def test_unwritten_change_survives_a_resynchronization() -> None:
    dcs, queries = MemoryDcs("main"), Port().quarantine
    records = QuarantineRecords(dcs, KEYS, Timeouts())
    await dcs.put(KEYS.quarantined_queries + "other", replace(BANNED, id="other").to_json())
    records.update(ID, lambda _: QUERY)
    records.apply_dcs_change(WatchResync(await dcs.list(KEYS.prefix)), queries)
    assert {entry["id"]: entry["state"] for entry in queries.status()} == {ID: "probation", "other": "refused"}


@pytest.mark.parametrize(("is_resync", "is_lost_first"), [(False, False), (True, False), (True, True)])
@in_simulated_time
async def test_old_crash_report_does_not_apply_to_a_later_loss(is_resync: bool, is_lost_first: bool) -> None:
    dcs, port = MemoryDcs("main"), Port()
    await dcs.put(f"{KEYS.crashes}n0", b"{")
    await dcs.put(f"{KEYS.crashes}n1", REPORT.to_json())
    snapshot = await dcs.list(KEYS.prefix)
    port.lose(7 if is_lost_first else 8)
    for change in [WatchResync(snapshot)] if is_resync else map(KeyPut, snapshot.entries):
        QuarantineRecords(dcs, KEYS, Timeouts()).apply_dcs_change(change, port.quarantine)
    port.lose(8 if is_lost_first else 7)
    assert port.quarantine.is_enabled == (is_lost_first or not is_resync)


@in_simulated_time
async def test_execution_from_before_another_crash_admits_nothing_beyond_the_new_limit() -> None:
    port, earlier = Port(QUERY), QuarantinePermit()
    port.request(earlier)
    port.quarantine.put_query(replace(QUERY, crashes=("c0", "the first crash of another login")))
    assert port.request() is None
    waiter = port.request()
    port.quarantine.release(earlier)
    assert (waiter.done(), port.counts) == (False, (1, 1, 1, 0))
