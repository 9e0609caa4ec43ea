"""The conditions that the retry of a read and the replay of a transaction have in common."""

import asyncio
from contextlib import AsyncExitStack

import psycopg
import pytest

from holdfast.core.config.timeouts import ProxyTimeouts
from holdfast.core.model.outcome import TransactionOutcome
from holdfast.proxy.endpoint.endpoint import EndpointKind
from tests.integration.proxy.test_admission import set_policy
from tests.integration.proxy.test_quarantine import find_backend, report_crash
from tests.integration.proxy.test_transaction_replay import WAITING_SESSIONS, enable_replay, get_results
from tests.support.proxy.cluster import Pair, fetch, until
from tests.support.proxy.servers import Server
from tests.support.proxy.standby_reads import AUTO, CREATE_IS_STANDBY, both_pool_modes, wait_for_standby_read

pytestmark = pytest.mark.live

SCHEMA = """
create function pause() returns int language plpgsql as 'begin perform from blocked; return 1; end';
create function log_access() returns int language plpgsql
    as 'begin insert into orders values (1); return 1; exception when others then return 0; end';
create function draw() returns int language plpgsql
    as $$ begin return nextval('numbers'); exception when others then return 0; end $$;
create function lock_counter() returns int language plpgsql
    as 'begin perform from counter for share; return 1; exception when others then return 0; end';
create function fire() returns trigger language plpgsql as 'begin perform pause(); return new; end';
create sequence numbers; create table deferred (n int);
create constraint trigger t after insert on deferred initially deferred for each row execute function fire();
create view plain as select pause();
create view other as select pause();
create view emptied as select pause() * count(*) from staging;
create view audited as select pause() * log_access();
create view numbered as select pause() * draw();
create view locking as select pause() * lock_counter();
create view advisory as select pause() * pg_try_advisory_xact_lock(1)::int;
grant all on all tables in schema public to app; grant all on numbers to app;
"""


@pytest.fixture(autouse=True)
def allow_slow_hosts(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(ProxyTimeouts, "max_retryable_read_ms", 60_000)
    monkeypatch.setattr(ProxyTimeouts, "max_replay_execution_ms", 60_000)


async def prepare(pair: Pair, pooling: str, schema: str = SCHEMA, quarantine: str = "probation") -> None:
    await enable_replay(pair, pooling)
    await set_policy(pair.cluster, admission=False, quarantine=quarantine)
    await asyncio.to_thread(pair.n1.query, schema, "app")
    await until(lambda: pair.n2.query("select to_regclass('plain') is not null", "app") == [(True,)])


def block(stack: AsyncExitStack, server: Server) -> None:
    """Make pause() wait."""
    locking = server.session("app")
    stack.callback(locking.close)
    locking.execute("begin; lock table blocked")


async def crash(pair: Pair, server: Server, pid: int) -> None:
    """Kill a server, and attribute that to a backend after the proxy has lost it, as the agent does."""
    await asyncio.to_thread(server.kill)
    await until(lambda: any(endpoint.counters.servers_lost for endpoint in pair.proxy.endpoints.values()))
    await report_crash(pair.cluster, server, pid)


@both_pool_modes
async def test_read_is_retried_only_if_it_gives_the_usual_answer(pair: Pair, pooling: str) -> None:
    await prepare(pair, pooling)
    refused = ("emptied", "audited", "numbered", "locking", "advisory")
    async with AsyncExitStack() as stack:
        connections = {view: await pair.cluster.connect() for view in ("plain", *refused)}
        block(stack, pair.n1)
        reads = {}
        for view, connection in connections.items():
            stack.push_async_callback(connection.close)
            reads[view] = asyncio.create_task(fetch(connection, f"table {view}"))
        await until(lambda: pair.n1.query(WAITING_SESSIONS) == [(len(reads),)])
        await pair.fail_over()
        await asyncio.wait(reads.values())
    results = {view: type(read.exception()) if read.exception() else read.result() for view, read in reads.items()}
    assert results == {"plain": 1} | dict.fromkeys(refused, psycopg.errors.TransactionResolutionUnknown)


@pytest.mark.parametrize(
    ("statements", "pooling", "quarantine"),
    [
        (["table plain"], "session", "probation"),
        (["table plain"], "transaction", "off"),
        (["begin", "table plain"], "transaction", "probation"),
        (["begin", "table plain"], "session", "off"),
        (["begin", "insert into deferred values (1)", "commit"], "session", "probation"),
    ],
)
async def test_work_that_crashed_the_primary_is_not_repeated_and_other_work_is(
    pair: Pair, statements: list[str], pooling: str, quarantine: str
) -> None:
    async def resolve_outcome(*arguments: object) -> TransactionOutcome:
        return TransactionOutcome.ABORTED

    await prepare(pair, pooling, quarantine=quarantine)
    tracker = pair.proxy.endpoints[EndpointKind.WRITE].commit_tracker
    tracker.resolve_outcome = resolve_outcome  # type: ignore[method-assign,assignment]
    async with AsyncExitStack() as stack:
        culprit, twin, reader, writer = connections = [await pair.cluster.connect() for _ in range(4)]
        for connection in connections:
            stack.push_async_callback(connection.close)
        block(stack, pair.n1)
        for sql in statements[:-1]:
            await culprit.execute(sql)
            await twin.execute(sql)
        await writer.execute("begin; insert into orders values (2)")
        crashing = asyncio.create_task(culprit.execute(statements[-1]))
        await until(lambda: pair.n1.query(WAITING_SESSIONS) == [(1,)])
        ((pid,),) = pair.n1.query("select pid from pg_locks where not granted")
        alike = asyncio.create_task(twin.execute(statements[-1]))
        others = asyncio.gather(fetch(reader, "table other"), fetch(writer, "table other"))
        await until(lambda: pair.n1.query(WAITING_SESSIONS) == [(4,)])
        await crash(pair, pair.n1, int(str(pid)))
        await pair.fail_over()
        with pytest.raises(psycopg.OperationalError):
            await crashing
        await asyncio.wait([alike])
        is_quarantined = quarantine != "off" and statements[-1] != "commit"
        assert (alike.exception() is not None) is is_quarantined
        assert list(await others) == [1, 1]
        await writer.execute("commit")
    assert pair.n2.query("table orders", "app") == [(2,)]


@pytest.mark.parametrize("is_routed", [True, False], ids=["routed", "read-only-port"])
async def test_read_that_crashed_a_standby_is_not_sent_to_the_primary(
    pair: Pair, is_routed: bool, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(ProxyTimeouts, "crash_report_wait_ms", 3000)
    view = "create view plain as select pg_sleep(60 * is_standby()::int)::text; grant select on plain to app"
    await prepare(pair, "session", f"{CREATE_IS_STANDBY}; {view}")
    connecting = pair.cluster.connect(options=AUTO) if is_routed else pair.cluster.connect(read=True)
    async with await connecting as connection:

        async def repeat_until_error() -> None:
            while True:  # the primary answers while the standby's position is not known
                if is_routed:
                    await wait_for_standby_read(pair, connection)
                await connection.execute("table plain")
                assert not any(endpoint.counters.servers_lost for endpoint in pair.proxy.endpoints.values())

        reading = asyncio.create_task(repeat_until_error())
        await crash(pair, pair.n2, await find_backend(pair.n2, "table plain"))
        with pytest.raises(psycopg.OperationalError):
            await reading
    if is_routed:
        assert get_results(pair) == {"suspected": 1}
