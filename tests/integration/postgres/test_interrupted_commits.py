"""A commit whose wait for synchronous replication is interrupted is not acknowledged through the proxy."""

import asyncio
import time
from collections.abc import AsyncIterator, Awaitable, Callable
from dataclasses import dataclass
from pathlib import Path
from typing import Any

import psycopg
import pytest
from aiohttp import web

from holdfast.agent.backend_waits_route import build_backend_waits_route
from holdfast.agent.catalog_routes import build_catalog_routes
from holdfast.core.config.timeouts import ProxyTimeouts
from holdfast.core.model.cluster_state import (
    ClusterState,
    EpochPhase,
    LeaderConfiguration,
    Member,
    NodeRecord,
    NodeState,
    Quorum,
)
from holdfast.postgres.catalog_version import CatalogSampler
from holdfast.postgres.server import Server
from holdfast.proxy import cancellation
from holdfast.proxy.endpoint import commit_verifier
from holdfast.proxy.endpoint.endpoint import EndpointKind
from tests.support.ports import free_port
from tests.support.postgres.lab import PARAMETERS, Lab
from tests.support.proxy.cluster import KEYS, SURVIVABLE, Cluster, fetch, member, until
from tests.support.proxy.servers import PASSWORD

pytestmark = pytest.mark.live

Connection = psycopg.AsyncConnection[tuple[Any, ...]]
Commit = Callable[[Connection], Awaitable[object]]

INSERT = "INSERT INTO t VALUES (1)"
QUIET = "SET client_min_messages = error"
INVISIBLY_QUIET = f"DO $$ BEGIN PERFORM set_config('client_min' || '_messages', 'error', true); {INSERT}; END $$"
WAITING = "FROM pg_stat_activity WHERE wait_event = 'SyncRep'"
SCHEMA = f"""
CREATE ROLE app SUPERUSER LOGIN PASSWORD '{PASSWORD}';
CREATE ROLE quiet SUPERUSER LOGIN PASSWORD '{PASSWORD}';
ALTER ROLE quiet SET client_min_messages = error;
CREATE TABLE t (n int);
CREATE FUNCTION hide() RETURNS void LANGUAGE plpgsql
    AS $$ BEGIN SET LOCAL client_min_messages = error; {INSERT}; END $$;
CREATE TABLE audited (n int);
CREATE FUNCTION audit() RETURNS trigger LANGUAGE plpgsql AS $$ BEGIN PERFORM hide(); RETURN new; END $$;
CREATE TRIGGER audit BEFORE INSERT ON audited FOR EACH ROW EXECUTE FUNCTION audit();
CREATE PROCEDURE store() LANGUAGE plpgsql AS $$ BEGIN {INSERT}; COMMIT; END $$;
"""


@dataclass
class Setup:
    """A proxy, and a primary whose only synchronous standby does not run yet."""

    lab: Lab
    primary: Server
    standby: Member
    cluster: Cluster
    agent: web.AppRunner

    async def connect(self, **options: str) -> Connection:
        options["options"] = f"{SURVIVABLE} {options.get('options', '')}"
        return await self.cluster.connect(read=False, dbname="postgres", **options)

    async def cancel_on_server(self, after_s: float = 0) -> None:
        waited = f"{WAITING} AND clock_timestamp() - query_start >= interval '{after_s} s'"
        await self.lab.until_rows("a", f"SELECT pg_cancel_backend(pid) {waited}")

    async def assert_unknown_after_cancel(self, commit: Awaitable[object], case: str = "", after_s: float = 0) -> None:
        """Cancel the commit on the server, and shorten the time for which the proxy then waits for the quorum."""

        async def cancel() -> None:
            await self.lab.until_rows("a", f"SELECT 1 {WAITING}")
            self.limit_hold(300)
            await self.cancel_on_server(after_s)

        await assert_unknown(commit, cancel(), case)
        self.limit_hold(20_000)

    async def cancel_through_proxy(self, connection: Connection) -> None:
        """Cancel as if the backend had reached its commit just after the proxy's last sample."""
        await self.lab.until_rows("a", f"SELECT 1 {WAITING}")
        with pytest.MonkeyPatch.context() as patch:
            patch.setattr(cancellation, "decide_cancel", lambda samples: True)
            await connection.cancel_safe()

    def limit_hold(self, hold_timeout_ms: int) -> None:
        assert self.cluster.proxy is not None
        self.cluster.proxy.configure(self.cluster.settings(hold_timeout_ms=hold_timeout_ms))


@pytest.fixture
async def setup(lab: Lab, tmp_path: Path, request: pytest.FixtureRequest) -> AsyncIterator[Setup]:
    parameters = {**PARAMETERS, "max_prepared_transactions": "2"}
    primary = await lab.primary(parameters=parameters, hba=("host all all 127.0.0.1/32 scram-sha-256",))
    await lab.execute("a", SCHEMA)
    lab.settings_of("b", parameters=parameters)
    quorum = Quorum(frozenset({member("b")}), 1)
    await primary.set_quorum(quorum)
    await lab.until(primary, lambda view: view.standby_names_applied and view.synchronous_standby_names == str(quorum))

    async def report(request: web.Request) -> web.Response:
        assert request.headers["Authorization"] == "Bearer reader"
        return web.Response(text=(await primary.commit_waits.sample()).model_dump_json())

    async def resolve(request: web.Request) -> web.Response:
        unknown = {"outcome": "unknown", "rule": "token.wal-unavailable", "reason": ""}
        return web.json_response([{"token": query["token"], **unknown} for query in await request.json()])

    app, port, cluster = web.Application(), free_port(), Cluster(tmp_path)
    app.router.add_get("/v1/replication", report)
    app.router.add_get("/v1/backend-waits", build_backend_waits_route(primary.instance).handler)
    app.router.add_post("/v1/outcomes", resolve)
    sampler = CatalogSampler.for_instance(primary.instance)
    for route in build_catalog_routes(sampler):
        app.router.add_route(route.method, f"/v1{route.path}", route.handler)
    agent = web.AppRunner(app)
    await agent.setup()
    await web.TCPSite(agent, "127.0.0.1", port).start()
    await primary.commit_waits.sample()
    url = f"http://127.0.0.1:{port}"
    record = NodeRecord(member("a"), NodeState.PRIMARY, 1, "127.0.0.1", lab.upstream("a").port, url)
    await cluster.dcs.put(KEYS.node("a"), record.to_json())
    committed = LeaderConfiguration(member("a"), 1, quorum)
    await cluster.write(ClusterState("main", "c" * 32, "1", 1, EpochPhase.SERVING, None, ("a", "b"), committed))
    await cluster.start(users=f'app "{PASSWORD}"\nquiet "{PASSWORD}"\n', pool_mode=getattr(request, "param", "session"))
    yield Setup(lab, primary, member("b"), cluster, agent)
    await cluster.close()
    await agent.cleanup()
    await sampler.close()


@pytest.fixture(autouse=True)
def tolerate_slow_agent(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(ProxyTimeouts, "commit_verification_timeout_ms", 30_000)
    monkeypatch.setattr(ProxyTimeouts, "cancel_sample_timeout_ms", 30_000)


@pytest.fixture
def never_slow(monkeypatch: pytest.MonkeyPatch) -> None:
    """Keep the verification of slow commits from standing in for the rule under test."""
    monkeypatch.setattr(commit_verifier, "SLOW_COMMIT_S", 3600)


def statements(*texts: str) -> Commit:
    async def run(connection: Connection) -> None:
        for text in texts:
            await connection.execute(text.encode())

    return run


async def copy(connection: Connection) -> None:
    async with connection.cursor().copy("COPY t FROM STDIN") as stream:
        await stream.write("1\n")


async def pipeline(connection: Connection) -> None:
    async with connection.pipeline():
        await statements("BEGIN", INSERT, "COMMIT", "SELECT 1")(connection)


async def bound_set_config(connection: Connection) -> None:
    await connection.execute("INSERT INTO t SELECT length(set_config(%s, %s, true))", ("client_min_messages", "error"))


AS_QUIET = {"user": "quiet"}
CASES: dict[str, tuple[dict[str, str], Commit]] = {
    "SET": ({}, statements(QUIET, INSERT)),
    "SET in the same query": ({}, statements(f"{QUIET}; {INSERT}")),
    "SET LOCAL": ({}, statements("BEGIN", "SET LOCAL client_min_messages TO 'ERROR'", INSERT, "COMMIT")),
    "set_config": ({}, bound_set_config),
    "DO": ({}, statements(f"DO $$ BEGIN SET LOCAL client_min_messages = error; {INSERT}; COMMIT; END $$")),
    "startup option": ({"options": "-c client_min_messages=error"}, statements(INSERT)),
    "extended protocol": (AS_QUIET, lambda connection: connection.execute("INSERT INTO t VALUES (%s)", (1,))),
    "COMMIT AND CHAIN": (AS_QUIET, statements("BEGIN", INSERT, "COMMIT AND CHAIN")),
    "procedure": (AS_QUIET, statements("CALL store()")),
    "PREPARE TRANSACTION": (AS_QUIET, statements("BEGIN", INSERT, "PREPARE TRANSACTION 'p'")),
    "COMMIT PREPARED": (AS_QUIET, statements("COMMIT PREPARED 'p'")),
    "COPY": (AS_QUIET, copy),
    "pipeline": (AS_QUIET, pipeline),
}


async def assert_unknown(commit: Awaitable[object], interruption: Awaitable[None], case: str = "") -> None:
    result, failure = await asyncio.gather(commit, interruption, return_exceptions=True)
    assert failure is None
    assert isinstance(result, psycopg.errors.TransactionResolutionUnknown), f"{case}: {result!r}"


@pytest.mark.usefixtures("never_slow")
@pytest.mark.parametrize("setup", ["session", "transaction"], indirect=True)
async def test_commit_cancelled_on_server_is_unknown_when_warnings_are_suppressed(setup: Setup) -> None:
    for case, (options, commit) in CASES.items():
        connection = await setup.connect(**options)
        await setup.assert_unknown_after_cancel(commit(connection), case)
        await connection.close()
    async with await setup.connect(user="quiet", options="-c statement_timeout=500") as connection:
        await connection.execute("SELECT 1")  # on a slow host, connecting takes longer than the limit
        setup.limit_hold(1000)
        with pytest.raises(psycopg.errors.TransactionResolutionUnknown):
            await connection.execute("CALL store()")


@pytest.mark.usefixtures("never_slow")
@pytest.mark.parametrize("setup", ["session", "transaction"], indirect=True)
async def test_cancelled_commit_is_unknown_when_routine_or_reload_suppresses_warning(setup: Setup) -> None:
    cases: dict[str, Commit] = {
        "first call, before the catalog is read": statements("SELECT hide()"),
        "earlier in the transaction": statements("BEGIN", "SELECT hide()", "COMMIT"),
        "before the end of the batch": statements("BEGIN", "SELECT hide()", "COMMIT AND CHAIN"),
        "trigger": lambda connection: connection.execute("INSERT INTO audited VALUES (%s)", (1,)),
    }
    for case, commit in cases.items():
        async with await setup.connect() as connection:
            await setup.assert_unknown_after_cancel(commit(connection), case)
            await connection.execute("ROLLBACK")
    async with await setup.connect() as first, await setup.connect() as second:
        await setup.lab.execute("a", "ALTER SYSTEM SET client_min_messages = error")
        await setup.lab.execute("a", "SELECT pg_reload_conf()")
        await setup.lab.until_rows("a", "SELECT 1 WHERE current_setting('client_min_messages') = 'error'")
        await setup.assert_unknown_after_cancel(first.execute(INSERT), "reload")
        chained = statements("BEGIN", INSERT, "COMMIT AND CHAIN")
        await setup.assert_unknown_after_cancel(chained(second), "reload seen by another session")


async def test_slow_cancelled_commit_is_unknown_when_suppression_is_invisible(setup: Setup) -> None:
    async with await setup.connect() as connection:
        await setup.assert_unknown_after_cancel(
            connection.execute(INVISIBLY_QUIET), after_s=commit_verifier.SLOW_COMMIT_S
        )


@pytest.mark.parametrize("is_undone", [False, True])
async def test_commit_released_by_emptied_standby_names_is_unknown(setup: Setup, is_undone: bool) -> None:
    async def release() -> None:
        waited = f"clock_timestamp() - query_start >= interval '{commit_verifier.SLOW_COMMIT_S} s'"
        await setup.lab.until_rows("a", f"SELECT 1 {WAITING} AND {waited}")
        async with setup.primary.commit_waits._lock:
            await setup.lab.execute("a", "ALTER SYSTEM SET synchronous_standby_names = ''")
            await setup.lab.execute("a", "SELECT pg_reload_conf()")
            await setup.lab.until_rows("a", f"SELECT 1 {WAITING}", present=False)
            if is_undone:
                await setup.primary.instance.update_config()

    async with await setup.connect() as connection:
        await connection.execute("SELECT 1")  # on a slow host, connecting takes longer than the limit
        setup.limit_hold(500)
        await assert_unknown(connection.execute(INSERT), release())


@pytest.mark.usefixtures("never_slow")
async def test_interrupted_commit_is_unknown_without_server_log_or_agent(setup: Setup) -> None:
    async with (
        await setup.connect() as connection,
        await setup.connect(user="quiet", options="-c log_min_messages=panic") as unlogged,
    ):
        for session in (connection, unlogged):
            await session.execute("SELECT 1")
        setup.limit_hold(1000)
        await assert_unknown(connection.execute(INVISIBLY_QUIET), setup.cancel_through_proxy(connection))
        await assert_unknown(unlogged.execute(INSERT), setup.cancel_on_server())
        await setup.agent.cleanup()
        await assert_unknown(connection.execute(INVISIBLY_QUIET), setup.cancel_through_proxy(connection))
        assert await fetch(connection, "SELECT 1") == 1


async def test_verification_does_not_fail_reads_opt_outs_or_replicated_commits(setup: Setup) -> None:
    async with await setup.connect() as connection:
        await connection.execute("SET LOCAL synchronous_commit = local; SELECT hide()")
    async with await setup.connect(user="quiet") as connection:
        await connection.execute("SELECT pg_sleep(0.1)")
        await connection.execute(f"SET LOCAL synchronous_commit = local; {INSERT}")
        await connection.execute("SET log_min_messages = panic")
        withheld = asyncio.create_task(connection.execute(INSERT))
        await setup.cancel_through_proxy(connection)
        standby = setup.lab.server("b")
        await setup.lab.make("b", standby)
        assert not withheld.done()
        await setup.lab.join(standby, "a", setup.standby)
        assert (await withheld).rowcount == 1
        await pipeline(connection)
        await copy(connection)
    await setup.agent.cleanup()
    async with await setup.connect() as connection:
        await connection.execute("INSERT INTO t SELECT 1 FROM pg_sleep(0.1)")


async def test_withheld_commit_begins_an_outage_at_its_arrival_and_ends_one_at_its_delivery(setup: Setup) -> None:
    assert setup.cluster.proxy is not None
    endpoint = setup.cluster.proxy.endpoints[EndpointKind.WRITE]
    async with await setup.connect(user="quiet") as connection:
        await connection.execute("SET log_min_messages = panic")
        sent_s, withheld = time.monotonic(), asyncio.create_task(connection.execute(INSERT))
        await setup.cancel_on_server()
        await until(lambda: bool(endpoint.commit_verifier._pending))
        arrived_s = time.monotonic()
        await setup.lab.make("b", standby := setup.lab.server("b"))
        await setup.lab.join(standby, "a", setup.standby)
        await withheld
    assert sent_s < endpoint.commit_tracker.last_commit_s < arrived_s < endpoint.commit_tracker.first_commit_s


async def test_sessions_that_lower_synchronous_commit_are_reported(setup: Setup) -> None:
    proxy = setup.cluster.proxy
    assert proxy is not None
    async with await setup.connect() as connection:
        await statements("SHOW synchronous_commit", "SET synchronous_commit = remote_apply")(connection)
        assert proxy.status()["durability_opt_outs"] == []
        await statements("BEGIN", "SET LOCAL synchronous_commit TO OFF", INSERT, "COMMIT")(connection)
    await (await setup.connect(user="quiet", options="--synchronous-commit=local")).close()
    events = await setup.cluster.wait_for_events("durability.weakened", lambda found: len(found) == 2)
    expected = [
        f"sessions of role '{r}' in database 'postgres' have lowered synchronous_commit" for r in ("app", "quiet")
    ]
    assert proxy.status()["durability_opt_outs"] == [event.detail["reason"] for event in events] == expected


DEFERRED_TRIGGER = """
SET synchronous_commit = local;
CREATE TABLE blocker ();
CREATE FUNCTION delay() RETURNS trigger LANGUAGE plpgsql AS $$ BEGIN
    IF new.n = 2 THEN SET LOCAL application_name = 'spinning'; LOOP END LOOP; END IF;
    LOCK blocker IN SHARE MODE;
    RETURN new;
END $$;
CREATE CONSTRAINT TRIGGER delay AFTER INSERT ON t INITIALLY DEFERRED FOR EACH ROW EXECUTE FUNCTION delay();
"""
BLOCKED = "SELECT FROM pg_stat_activity WHERE wait_event_type = 'Lock' OR application_name = 'spinning'"
FORBID_LOGINS = "SET synchronous_commit = local; ALTER ROLE app NOLOGIN"


async def commit_as_prepared_statement(connection: Connection) -> None:
    await statements("BEGIN", INSERT)(connection)
    await connection.execute("COMMIT", prepare=True)


COMMITS: dict[str, Commit] = {
    "COMMIT": statements("BEGIN", INSERT, "COMMIT"),
    "prepared statement": commit_as_prepared_statement,
    "autocommit": statements(INSERT),
    "several statements": statements(f"BEGIN; {INSERT}; COMMIT; SELECT 1"),
    **{
        case: CASES[case][1]
        for case in ("extended protocol", "COMMIT AND CHAIN", "procedure", "PREPARE TRANSACTION", "COPY", "pipeline")
    },
}


async def assert_cancel_aborts(setup: Setup, connection: Connection, commit: Commit, case: str) -> None:
    running = asyncio.ensure_future(commit(connection))
    await setup.lab.until_rows("a", BLOCKED)
    await connection.cancel_safe()
    with pytest.raises(psycopg.errors.QueryCanceled):
        await running
    assert connection.info.transaction_status is psycopg.pq.TransactionStatus.IDLE, case
    assert await fetch(connection, "SELECT count(*) FROM t") == 0, case


@pytest.mark.parametrize("setup", ["session", pytest.param("transaction", marks=pytest.mark.extended)], indirect=True)
async def test_cancel_aborts_a_commit_that_waits_for_a_lock_or_runs_a_trigger(setup: Setup) -> None:
    await setup.lab.execute("a", DEFERRED_TRIGGER)
    standby = setup.lab.server("b")
    await setup.lab.make("b", standby)
    await setup.lab.join(standby, "a", setup.standby)
    async with await setup.connect(user="quiet") as holder, await setup.connect() as connection:
        await holder.execute("BEGIN; LOCK blocker")
        await setup.lab.execute("a", FORBID_LOGINS)
        for case, commit in COMMITS.items():
            await assert_cancel_aborts(setup, connection, commit, case)
        await assert_cancel_aborts(setup, connection, statements("BEGIN", "INSERT INTO t VALUES (2)", "END"), "busy")
        await setup.lab.execute("a", FORBID_LOGINS.replace("NOLOGIN", "LOGIN"))
        await setup.agent.cleanup()
        await assert_cancel_aborts(setup, connection, COMMITS["COMMIT"], "no agent")
        await holder.execute("ROLLBACK")


async def test_cancel_does_not_interrupt_the_wait_for_standbys(setup: Setup) -> None:
    connections = [await setup.connect() for _ in COMMITS]
    running = asyncio.gather(*(commit(client) for commit, client in zip(COMMITS.values(), connections, strict=True)))
    all_waiting = f"SELECT 1 {WAITING} HAVING count(*) = {len(COMMITS)}"

    async def assert_ignored(clients: list[Connection]) -> None:
        await asyncio.gather(*(client.cancel_safe() for client in clients))
        assert setup.cluster.proxy is not None
        assert setup.cluster.proxy.endpoints[EndpointKind.WRITE].counters.cancels == 0
        await setup.lab.until_rows("a", all_waiting)

    await setup.lab.until_rows("a", all_waiting)
    await assert_ignored(connections)
    await setup.agent.cleanup()
    await assert_ignored(connections[:3])
    await setup.lab.execute("a", FORBID_LOGINS)
    await assert_ignored(connections[:3])
    await setup.lab.execute("a", "ALTER SYSTEM SET synchronous_standby_names = ''")
    await setup.lab.execute("a", "SELECT pg_reload_conf()")
    await running
    for connection in connections:
        await connection.close()
