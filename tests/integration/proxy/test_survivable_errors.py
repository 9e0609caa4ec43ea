"""A client never continues unawares after lost or rejected work: its session ends, unless it has opted in."""

import asyncio
import subprocess
from collections.abc import AsyncIterator, Awaitable, Callable, Iterator
from contextlib import AbstractAsyncContextManager, asynccontextmanager, contextmanager
from dataclasses import dataclass, replace

import psycopg
import pytest
from psycopg.pq import TransactionStatus

from holdfast.core.config.timeouts import ProxyTimeouts
from holdfast.core.model.first_response import WriteRestriction
from holdfast.core.model.quarantine import QuarantineState
from holdfast.proxy.endpoint.endpoint import Endpoint, EndpointKind
from tests.integration.proxy.test_admission import Connection, set_policy, waiting
from tests.integration.proxy.test_quarantine import add_to_quarantine
from tests.support.proxy.cluster import SURVIVABLE, Cluster, fetch, until
from tests.support.proxy.servers import USER, Server

pytestmark = pytest.mark.live

COPY = "insert into archived select id from kept"
DELETE = "delete from kept"
ROWS = 3
CONNECTION_LOST = 2
"""The exit status of psql."""


@dataclass
class Setup:
    """A proxy with one pooled connection at most, and the tables of a script that moves rows."""

    cluster: Cluster
    server: Server
    endpoint: Endpoint

    async def count_rows(self) -> tuple[int, ...]:
        """Return the number of kept and of archived rows."""
        sql = "select (select count(*) from kept), (select count(*) from archived)"
        return (await asyncio.to_thread(self.server.query, sql, "app"))[0]

    async def terminate(self, condition: str) -> None:
        """Wait for a backend that meets a condition on pg_stat_activity, and terminate it."""
        sql = f"select bool_or(pg_terminate_backend(pid, 60000)) from pg_stat_activity where {condition}"
        await asyncio.to_thread(self.server.wait_for, f"{sql} and usename = '{USER}'")

    @asynccontextmanager
    async def open_psql(self, **parameters: str) -> AsyncIterator[Psql]:
        arguments = ("-XAtq", "--set=VERBOSITY=verbose", self.cluster.dsn(read=False, **parameters))
        process = await asyncio.create_subprocess_exec(
            self.server.bin_dir / "psql",
            *arguments,
            stdin=subprocess.PIPE,
            stdout=subprocess.PIPE,
            stderr=subprocess.STDOUT,
        )
        try:
            psql = Psql(process)
            psql.send("select 1")
            assert await psql.read_line() == "1"
            yield psql
        finally:
            if process.returncode is None:
                process.kill()
            await process.communicate()


@dataclass
class Psql:
    """A psql process whose script arrives in parts."""

    process: asyncio.subprocess.Process

    def send(self, sql: str) -> None:
        assert self.process.stdin is not None
        self.process.stdin.write(f"{sql};\n".encode())

    async def read_line(self) -> str:
        assert self.process.stdout is not None
        return (await self.process.stdout.readline()).decode().strip()

    async def finish(self, sql: str) -> tuple[int | None, str]:
        """Send the rest of the script, and return the exit status and the unread output."""
        output, _ = await self.process.communicate(f"{sql};\n".encode())
        return self.process.returncode, output.decode()


@pytest.fixture
async def setup(cluster: Cluster, shared_primary: Server, pool_mode: str, monkeypatch: pytest.MonkeyPatch) -> Setup:
    monkeypatch.setattr(ProxyTimeouts, "activity_timeout_ms", 600_000)
    tables = (
        f"set role {USER}; drop table if exists kept, archived; create table archived (id int); "
        f"create table kept as select generate_series(1, {ROWS}) as id"
    )
    await asyncio.to_thread(shared_primary.query, tables, "app")
    await cluster.serve(shared_primary, 1)
    proxy = await cluster.start(pool_mode=pool_mode, default_pool_size=1)
    return Setup(cluster, shared_primary, proxy.endpoints[EndpointKind.WRITE])


@contextmanager
def shorten_hold_timeout(endpoint: Endpoint) -> Iterator[None]:
    """Shorten the timeout only for the statements that must exceed it, so that a slow machine fails no others."""
    timeouts = endpoint.settings.timeouts.model_copy(update={"hold_timeout_ms": 10})
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(endpoint, "settings", endpoint.settings.model_copy(update={"timeouts": timeouts}))
        for pool in endpoint.pools:
            patch.setattr(pool, "limits", replace(pool.limits, wait_timeout_s=0.01))
        yield


Cause = Callable[[Setup, str], AbstractAsyncContextManager[str]]
"""A block in which the sessions with the given options are rejected. It provides the SQLSTATE."""


@asynccontextmanager
async def pause(setup: Setup, options: str) -> AsyncIterator[str]:
    """Hold new transactions as the switch of a major upgrade does."""
    proxy = setup.cluster.proxy
    assert proxy is not None
    proxy.set_switching(True)
    with shorten_hold_timeout(setup.endpoint):
        yield "57P03"
    proxy.set_switching(False)


@asynccontextmanager
async def exhaust_pool(setup: Setup, options: str) -> AsyncIterator[str]:
    async with await setup.cluster.connect(options=options) as holder, holder.transaction():
        with shorten_hold_timeout(setup.endpoint):
            yield "53300"


@asynccontextmanager
async def close_admission(setup: Setup, options: str, timeout_ms: int = 10) -> AsyncIterator[str]:
    await set_policy(setup.cluster, max_concurrent_statements=1)
    async with await setup.cluster.connect(dbname="postgres") as holder, holder.transaction():
        await set_policy(
            setup.cluster, max_concurrent_statements=1, classes={"normal": {"queue_timeout_ms": timeout_ms}}
        )
        yield "53400"
    await set_policy(setup.cluster)


@asynccontextmanager
async def quarantine_copy(setup: Setup, options: str) -> AsyncIterator[str]:
    await add_to_quarantine(setup.cluster, QuarantineState.REFUSED, sql=COPY)
    yield "53400"


@asynccontextmanager
async def restrict_writes(setup: Setup, options: str) -> AsyncIterator[str]:
    throttle = setup.endpoint.throttle
    throttle.restrict_writes(WriteRestriction("no space"), setup.endpoint.admission.epoch)
    throttle.update(None)
    yield "53100"


POOL_MODES = ("session", "transaction")
OUTAGES = [*((mode, cause) for mode in POOL_MODES for cause in (pause, close_admission)), ("transaction", exhaust_pool)]
"""Causes that reject any statement."""
REFUSALS = [(mode, cause) for mode in POOL_MODES for cause in (quarantine_copy, restrict_writes)]
"""Causes that reject `COPY`, but admit `DELETE`."""
both_pool_modes = pytest.mark.parametrize("pool_mode", POOL_MODES)


@both_pool_modes
async def test_script_stops_when_its_backend_is_terminated(setup: Setup) -> None:
    blocked = "wait_event = 'relation'"
    scripts = (
        (COPY, blocked, "was not committed"),
        (f"do 'begin commit; {COPY}; end'", blocked, "may or may not have been committed"),
        ("select count(*) from archived", blocked, "was not committed"),
        (f"begin; {COPY}", blocked, "was not committed"),
        ("begin; select 7", "state = 'idle in transaction' and query = 'select 7;'", "was not committed"),
        ("begin; select 1 / 0", "state = 'idle in transaction (aborted)'", "was not committed"),
    )
    with setup.server.session("app") as blocker, blocker.transaction():
        blocker.execute("lock table archived")
        for beginning, condition, outcome in scripts:
            for port in (setup.server.port, setup.cluster.write_port):
                async with setup.open_psql(port=str(port)) as psql:
                    psql.send(beginning)
                    await setup.terminate(condition)
                    status, output = await psql.finish(f"select 8; commit; {DELETE}")
                assert status == CONNECTION_LOST, output
                assert "terminating connection due to administrator command" in output
                assert port == setup.server.port or outcome in output
    assert await setup.count_rows() == (ROWS, 0)


@both_pool_modes
async def test_extended_query_ends_like_a_direct_one_when_its_backend_is_terminated(setup: Setup) -> None:
    results = []
    for port in (setup.server.port, setup.cluster.write_port):
        async with await setup.cluster.connect(port=str(port)) as connection:
            await connection.execute("begin")
            running = asyncio.create_task(connection.execute("select pg_sleep(%s)", [600]))
            await setup.terminate("wait_event = 'PgSleep' and query = 'select pg_sleep($1)'")
            with pytest.raises(psycopg.errors.AdminShutdown) as caught:
                await running
            results.append((caught.value.diag.severity, caught.value.diag.message_primary, connection.closed))
    assert results[0] == results[1]


@pytest.mark.parametrize(("pool_mode", "cause"), OUTAGES + REFUSALS)
async def test_rejection_ends_the_session_unless_it_has_opted_in(setup: Setup, cause: Cause) -> None:
    async with setup.open_psql() as psql, await setup.cluster.connect() as extended:
        async with cause(setup, "") as sqlstate:
            psql.send(COPY)
            assert f"FATAL:  {sqlstate}" in await psql.read_line()
            with pytest.raises(psycopg.errors.lookup(sqlstate), match="Reconnect"):
                await extended.execute(COPY, binary=True)
        status, output = await psql.finish(DELETE)
        assert status == CONNECTION_LOST, output
        assert extended.closed
    async with await setup.cluster.connect(options=SURVIVABLE) as connection:
        async with cause(setup, SURVIVABLE) as sqlstate:
            for is_extended in (False, True):
                with pytest.raises(psycopg.errors.lookup(sqlstate)):
                    await connection.execute(COPY, binary=is_extended)
        assert await fetch(connection, "select 1") == 1
    assert await setup.count_rows() == (ROWS, 0)


async def begin_in_pipeline(connection: Connection) -> None:
    """Send one batch in which BEGIN follows the statement that is rejected."""
    async with connection.pipeline():
        await connection.execute(COPY)
        await connection.execute("begin")


BEGINNINGS: dict[str, Callable[[Connection], Awaitable[object]]] = {
    "simple": lambda connection: connection.execute("/* a /* b */ */ START TRANSACTION"),
    "second in a query": lambda connection: connection.execute("select 1; begin"),
    "extended": lambda connection: connection.execute("begin work", binary=True),
    "prepared": lambda connection: connection.execute("begin", prepare=True),
    "second in a pipeline": begin_in_pipeline,
}


async def check_failed_block(connection: Connection, form: str) -> None:
    assert connection.info.transaction_status == TransactionStatus.INERROR, form
    for is_extended in (False, True):
        with pytest.raises(psycopg.errors.InFailedSqlTransaction):
            await connection.execute(DELETE, binary=is_extended)
    assert (await connection.execute("commit")).statusmessage == "ROLLBACK", form
    assert await fetch(connection, "select count(*) from kept") == ROWS, form


@pytest.mark.parametrize(("pool_mode", "cause"), OUTAGES)
async def test_nothing_commits_after_a_rejected_begin(setup: Setup, cause: Cause) -> None:
    for options, expected_status in (("", CONNECTION_LOST), (SURVIVABLE, 0)):
        async with setup.open_psql(options=options) as psql:
            async with cause(setup, options) as sqlstate:
                psql.send("begin")
                assert sqlstate in await psql.read_line()
            status, output = await psql.finish(f"{DELETE}; rollback")
        assert status == expected_status, output
        assert await setup.count_rows() == (ROWS, 0)


@both_pool_modes
async def test_rejected_begin_leaves_a_failed_block_in_every_protocol_form(setup: Setup) -> None:
    async with await setup.cluster.connect(options=SURVIVABLE) as connection:
        for form, begin in BEGINNINGS.items():
            await connection.execute("begin", prepare=True)
            await connection.execute("commit")
            async with close_admission(setup, SURVIVABLE) as sqlstate:
                with pytest.raises(psycopg.errors.lookup(sqlstate)):
                    await begin(connection)
            await check_failed_block(connection, form)


@both_pool_modes
async def test_canceled_begin_leaves_a_failed_block_by_default(setup: Setup) -> None:
    async with await setup.cluster.connect() as connection:
        async with close_admission(setup, "", timeout_ms=600_000):
            beginning = asyncio.create_task(connection.execute("begin"))
            await until(lambda: waiting(setup.cluster) == 1)
            await connection.cancel_safe()
            with pytest.raises(psycopg.errors.QueryCanceled):
                await beginning
        await check_failed_block(connection, "canceled")


@pytest.mark.parametrize("pool_mode", ["transaction"])
async def test_set_overrides_the_startup_option_which_overrides_the_policy(setup: Setup) -> None:
    async def survives(options: str, *statements: str) -> bool:
        async with await setup.cluster.connect(options=options) as connection:
            for statement in statements:
                await connection.execute(statement.format(pid=connection.info.backend_pid).encode())
            with pytest.raises(psycopg.errors.ConfigurationLimitExceeded):
                await connection.execute(COPY)
            return not connection.closed

    name = "holdfast.survivable_errors"
    await add_to_quarantine(setup.cluster, QuarantineState.REFUSED, sql=COPY)
    await set_policy(setup.cluster, survivable_errors="other")
    assert await survives("", f"set {name} = on")
    assert not await survives(""), "the previous client of the pooled connection had opted in"
    assert not await survives("", f"set {name} = on", "discard all")
    assert not await survives("", "begin", f"set {name} = on", "rollback")
    assert await survives("", f"set {name} = 'pid:{{pid}}'")
    assert not await survives("", f"set {name} = 'pid:-1'")
    assert not await survives(SURVIVABLE, f"set {name} to 0")
    assert await survives(SURVIVABLE, f"set {name} = off", f"reset {name}")
    with pytest.raises(psycopg.errors.InvalidParameterValue, match="requires a Boolean value"):
        await survives("", f"set {name} = perhaps")
    await set_policy(setup.cluster, survivable_errors=USER)
    assert await survives("")
    assert not await survives(f"-c {name}=off")
    assert not await survives(f"-c {name}=perhaps")
