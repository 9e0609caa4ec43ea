"""Feedback of a primary's subscriptions to their publisher while its standby receives no WAL."""

import asyncio
import contextlib
import subprocess
from collections.abc import AsyncIterator
from dataclasses import dataclass
from functools import partial

import psycopg
import pytest
from psycopg.conninfo import make_conninfo

from holdfast.agent.subscription_service import SubscriptionService
from holdfast.core.model.cluster_state import NO_QUORUM, Member, Quorum
from holdfast.core.model.findings import Severity
from holdfast.core.model.quoting import quote_literal
from holdfast.core.model.server_view import ServerStatus
from holdfast.features.deploy.apply.objects import plan_objects
from holdfast.features.deploy.apply.queries import ObjectManager
from holdfast.features.deploy.apply.types import Declaration
from holdfast.postgres.server import Server
from holdfast.system.tasks import cancel_and_wait
from tests.support.postgres.fixtures import installation, lab, template
from tests.support.postgres.lab import PARAMETERS, PASSWORD, Lab, new_incarnation

__all__ = ["installation", "lab", "template"]
pytestmark = pytest.mark.live

SETTINGS = {**PARAMETERS, "max_prepared_transactions": "2", "logical_decoding_work_mem": "64kB"}
INSERT = "INSERT INTO feed SELECT generate_series(1, 2000)"
"""Large enough to be streamed."""
HAS_ALL_ROWS = "SELECT 1 FROM feed HAVING count(*) = 2000"
SENDS_FEEDBACK = "SELECT 1 WHERE current_setting('wal_receiver_status_interval') <> '0'"
WAITING_WORKER = "SELECT pid FROM pg_stat_subscription JOIN pg_stat_activity USING (pid) WHERE wait_event = 'SyncRep'"
FAILING_TRIGGER = """
CREATE FUNCTION fail() RETURNS event_trigger LANGUAGE plpgsql AS 'BEGIN RAISE ''fired''; END';
CREATE EVENT TRIGGER fail ON ddl_command_start EXECUTE FUNCTION fail();
ALTER EVENT TRIGGER fail ENABLE REPLICA
"""
CREATE_UNCONNECTED = "CREATE SUBSCRIPTION {} CONNECTION 'host=/none password=x' PUBLICATION p WITH (connect = false)"


async def apply_trigger(server: Server, *declared: str) -> list[str]:
    """Install the trigger as `holdfast apply` does, and return the databases that lacked it."""
    manager = ObjectManager(server.instance.build_superuser_conninfo())
    document = {"subscription_trigger": True, "databases": {name: {} for name in declared}}
    plan = await plan_objects(manager, Declaration.model_validate(document), {})
    for database in plan.missing_triggers:
        await manager.install_subscription_trigger(database)
    return plan.missing_triggers


async def list_opt_outs(server: Server) -> list[tuple[Severity, str]]:
    findings = await server.durability.inspect(scan_functions=False)
    return [(finding.severity, finding.message) for finding in findings if finding.code == "durability_opt_out"]


@dataclass
class Subscriber:
    """Primary a and its synchronous standby b. Server p publishes table feed."""

    lab: Lab
    primary: Server
    standby: Server

    async def subscribe(self, options: str = "copy_data = false") -> None:
        publisher = self.lab.upstream("p")
        conninfo = make_conninfo(host=publisher.host, port=publisher.port, user="postgres", password=PASSWORD)
        await self.lab.execute(
            "a", f"CREATE SUBSCRIPTION inbound CONNECTION {quote_literal(conninfo)} PUBLICATION feed WITH ({options})"
        )

    @contextlib.asynccontextmanager
    async def run_service(self) -> AsyncIterator[list[tuple[str, str]]]:
        changed: list[tuple[str, str]] = []
        service = SubscriptionService(self.primary.instance, lambda name, database: changed.append((name, database)))
        task = asyncio.create_task(service.run())
        try:
            yield changed
        finally:
            await cancel_and_wait(task)

    async def wait_for_new_worker(self) -> None:
        """Wait until a worker that started after this call has processed a keepalive message."""
        ((now,),) = await self.lab.execute("a", "SELECT now()::text")
        await self.lab.until_rows(
            "a",
            "SELECT 1 FROM pg_stat_subscription JOIN pg_stat_activity USING (pid) "
            f"WHERE backend_start > '{now}' AND latest_end_lsn IS NOT NULL",
        )

    async def assert_failover_keeps_rows(self) -> None:
        await self.lab.replace(self.primary, self.standby)
        await self.lab.execute("p", "INSERT INTO feed VALUES (0)")
        await self.lab.until_rows("b", "SELECT 1 FROM feed WHERE i = 0")
        assert await self.lab.execute("b", "SELECT count(*) FROM feed") == [(2001,)]


@pytest.fixture
async def subscriber(lab: Lab) -> Subscriber:
    primary = await lab.primary("a", parameters=SETTINGS)
    standby, member = await lab.standby("b", parameters=SETTINGS)
    await lab.primary("p", parameters={**SETTINGS, "wal_level": "logical"})
    await primary.set_quorum(Quorum(frozenset({member}), 1))
    await lab.until(primary, lambda view: view.standby_names_applied)
    await lab.execute("a", "CREATE TABLE feed (i int PRIMARY KEY)")
    await lab.execute("p", "CREATE TABLE feed (i int PRIMARY KEY); CREATE PUBLICATION feed FOR TABLE feed")
    return Subscriber(lab, primary, standby)


async def test_logical_walsender_does_not_delay_a_change_of_the_quorum(lab: Lab) -> None:
    primary = await lab.primary("a", parameters={**SETTINGS, "wal_level": "logical"})
    await primary.set_quorum(NO_QUORUM)
    address = lab.upstream("a")
    consumer = await psycopg.AsyncConnection.connect(
        host=address.host,
        port=address.port,
        user="postgres",
        password=PASSWORD,
        replication="database",
        autocommit=True,
    )
    try:
        await consumer.execute("SET wal_sender_timeout = 0")
        await consumer.execute("CREATE_REPLICATION_SLOT feed LOGICAL test_decoding")
        consumer.pgconn.send_query(b"START_REPLICATION SLOT feed LOGICAL 0/0")
        await lab.execute("a", "CREATE TABLE t ()")
        await lab.until_rows("a", "SELECT 1 FROM pg_stat_replication WHERE state = 'streaming'")
        quorum = Quorum(frozenset({Member("b", new_incarnation())}), 1)
        await primary.set_quorum(quorum)
        await lab.until(
            primary, lambda view: view.standby_names_applied and view.synchronous_standby_names == str(quorum)
        )
    finally:
        await consumer.close()


async def test_rows_applied_before_agent_sees_subscription_survive_failover(lab: Lab, subscriber: Subscriber) -> None:
    await subscriber.subscribe()
    await subscriber.standby.stop_streaming()
    await lab.execute("p", INSERT)
    await lab.until_rows("a", HAS_ALL_ROWS)
    async with subscriber.run_service() as changed:
        await subscriber.wait_for_new_worker()
    assert changed == [("inbound", "postgres")]
    await subscriber.assert_failover_keeps_rows()


@pytest.mark.extended
@pytest.mark.parametrize(
    ("option", "min_major"),
    [("streaming = off", 14), ("streaming = on", 14), ("two_phase = on", 15), ("streaming = parallel", 16)],
)
async def test_worker_terminated_in_commit_wait_confirms_nothing(
    lab: Lab, subscriber: Subscriber, option: str, min_major: int
) -> None:
    if lab.installation.major < min_major:
        pytest.skip(f"not applicable: needs PostgreSQL {min_major}")
    async with subscriber.run_service():
        await subscriber.subscribe(f"copy_data = false, {option}")
        await lab.until_rows("a", SENDS_FEEDBACK)
        await lab.until_rows("p", "SELECT 1 FROM pg_stat_replication WHERE flush_lsn IS NOT NULL")
        await subscriber.standby.stop_streaming()
        await lab.execute("p", f"BEGIN; {INSERT}; PREPARE TRANSACTION 'rows'")
        if "two_phase" not in option:
            await lab.execute("p", "COMMIT PREPARED 'rows'")
        await lab.until_rows("a", WAITING_WORKER)
        await lab.until_rows("a", SENDS_FEEDBACK, present=False)
        await lab.execute("a", f"SELECT pg_terminate_backend(pid) FROM ({WAITING_WORKER}) AS waiting")
        await subscriber.wait_for_new_worker()
        if "two_phase" in option:
            await lab.execute("p", "COMMIT PREPARED 'rows'")
    await subscriber.assert_failover_keeps_rows()


@pytest.mark.extended
async def test_primary_at_barrier_confirms_nothing_beyond_publishers_timeout(lab: Lab, subscriber: Subscriber) -> None:
    async with subscriber.run_service():
        await subscriber.subscribe()
        await lab.until_rows("a", SENDS_FEEDBACK)
        await subscriber.standby.stop_streaming()
        await lab.execute("p", INSERT)
        await lab.until_rows("a", WAITING_WORKER)
        await subscriber.primary.kill()
        await subscriber.primary.start(standby=False)
        await lab.until(subscriber.primary, lambda view: view.status is ServerStatus.PRIMARY)
        assert await lab.execute("a", HAS_ALL_ROWS)
        for _ in range(4):  # together they outlast the 5 s after which the publisher asks for feedback
            await subscriber.wait_for_new_worker()
    await subscriber.assert_failover_keeps_rows()


@pytest.mark.extended
async def test_initial_copy_that_standby_lacks_is_repeated_after_failover(lab: Lab, subscriber: Subscriber) -> None:
    await lab.execute("p", INSERT)
    async with subscriber.run_service():
        await subscriber.subscribe("enabled = false")
        async with await lab.connect("p") as blocker:
            await blocker.execute("BEGIN; LOCK TABLE feed")
            await lab.execute("a", "ALTER SUBSCRIPTION inbound ENABLE")
            await lab.until_rows("b", "SELECT 1 FROM pg_subscription WHERE subsynccommit = 'on'")
            await lab.until_rows("a", "SELECT 1 FROM pg_subscription_rel WHERE srsubstate = 'd'")
            await subscriber.standby.stop_streaming()
        await lab.until_rows("a", WAITING_WORKER)
    await subscriber.assert_failover_keeps_rows()


@pytest.mark.extended
async def test_default_level_is_replaced_and_other_levels_are_reported(lab: Lab, subscriber: Subscriber) -> None:
    inspect = partial(list_opt_outs, subscriber.primary)
    await apply_trigger(subscriber.primary)
    service = SubscriptionService(subscriber.primary.instance, lambda *_: None)
    message = 'subscription inbound in database "postgres" has synchronous_commit = '
    await subscriber.subscribe()
    for level in ("local", "false", "remote_write"):
        await lab.execute("a", f"ALTER SUBSCRIPTION inbound SET (synchronous_commit = {level})")
        await service.check()
        assert await inspect() == [(Severity.WARNING, message + level)]
    async with subscriber.run_service():
        await lab.until_rows("a", SENDS_FEEDBACK)
    await lab.execute("a", "ALTER EVENT TRIGGER holdfast_subscriptions DISABLE")
    await lab.execute("a", "ALTER SUBSCRIPTION inbound SET (synchronous_commit = off)")
    await apply_trigger(subscriber.primary)
    assert await inspect() == []
    assert await inspect() == [(Severity.ALARM, message + "off")]
    await service.check()
    assert await inspect() == []
    assert not await lab.execute("a", SENDS_FEEDBACK)
    await subscriber.primary.instance.get_session("durability").fetch("SET pglogical.synchronous_commit = off")
    assert await inspect() == []
    await lab.execute("a", "SELECT pg_replication_origin_create('pgl_feed')")
    assert await inspect() == [(Severity.WARNING, "pglogical.synchronous_commit is off")]


@pytest.mark.extended
async def test_subscription_created_while_feedback_is_on_needs_no_agent(lab: Lab, subscriber: Subscriber) -> None:
    await apply_trigger(subscriber.primary)
    async with subscriber.run_service():
        await subscriber.subscribe()
        await lab.until_rows("a", SENDS_FEEDBACK)
    await lab.execute("a", "DROP SUBSCRIPTION inbound")
    await subscriber.subscribe()
    await subscriber.standby.stop_streaming()
    await lab.execute("p", INSERT)
    await lab.until_rows("a", WAITING_WORKER)
    await subscriber.assert_failover_keeps_rows()


async def test_agent_creates_no_trigger_and_reports_its_absence_while_a_subscription_is_enabled(lab: Lab) -> None:
    server = await lab.primary("a")
    await server.set_quorum(NO_QUORUM)
    await lab.execute("a", "CREATE DATABASE app")
    app = await lab.connect("a", dbname="app")
    await app.execute(FAILING_TRIGGER)
    await app.execute(CREATE_UNCONNECTED.format("holdfast_upgrade"))
    await app.execute("ALTER SUBSCRIPTION holdfast_upgrade ENABLE")
    await app.execute(CREATE_UNCONNECTED.format("inbound"))
    await SubscriptionService(server.instance, lambda *_: None).check()
    assert await lab.execute("a", "SELECT DISTINCT subsynccommit FROM pg_subscription") == [("on",)]
    assert await (await app.execute("SELECT evtname, evtenabled FROM pg_event_trigger")).fetchall() == [("fail", "R")]
    assert await list_opt_outs(server) == []

    await app.execute("ALTER SUBSCRIPTION inbound ENABLE")
    alarm = (Severity.ALARM, 'database "app" lacks the event trigger holdfast_subscriptions')
    assert await list_opt_outs(server) == [alarm]
    assert await apply_trigger(server) == ["app", "postgres"]
    assert await list_opt_outs(server) == []
    async with app.transaction():
        await app.execute("LOCK pg_class")
        for _ in ("app", "postgres"):
            assert await list_opt_outs(server) == []
    for damage in ("ALTER EVENT TRIGGER holdfast_subscriptions DISABLE", "DROP SCHEMA holdfast_subscriptions CASCADE"):
        await app.execute(damage.encode())
        await list_opt_outs(server)  # each check returns to one of the two databases
        assert await list_opt_outs(server) == [alarm]
        assert await apply_trigger(server) == ["app"]
        assert await list_opt_outs(server) == []


async def test_subscription_that_cannot_be_changed_suspends_feedback_and_delays_no_other(lab: Lab) -> None:
    server = await lab.primary("a")
    await server.set_quorum(NO_QUORUM)
    await lab.execute("a", "CREATE DATABASE closed")
    for name in ("closed", "postgres"):
        async with await lab.connect("a", dbname=name) as session:
            await session.execute(f"{CREATE_UNCONNECTED.format(name)}; ALTER SUBSCRIPTION {name} ENABLE".encode())
    await lab.execute("a", "ALTER DATABASE closed ALLOW_CONNECTIONS false")
    changed = []
    service = SubscriptionService(server.instance, lambda name, _: changed.append(name))
    for _ in range(4):
        await service.check()
    assert changed == ["postgres"]
    assert not server.instance.configuration.allows_apply_feedback


@pytest.mark.extended
async def test_trigger_survives_dump_and_restore(lab: Lab) -> None:
    server = await lab.primary("a")
    await lab.execute("a", "CREATE DATABASE closed ALLOW_CONNECTIONS false")
    await lab.execute("a", "CREATE DATABASE app")
    assert await apply_trigger(server, "closed") == ["app", "postgres"]

    def run(program: str, database: str, option: str, data: bytes = b"") -> bytes:
        conninfo = make_conninfo(server.instance.build_superuser_conninfo(), dbname=database)
        return subprocess.check_output([lab.installation.get_program_path(program), "-d", conninfo, option], input=data)

    await lab.execute("a", "CREATE DATABASE restored")
    run("pg_restore", "restored", "--exit-on-error", run("pg_dump", "app", "--format=custom"))
    assert await apply_trigger(server, "template1") == ["template1"]
    await lab.execute("a", "CREATE DATABASE fresh")
    for name in ("postgres", "restored", "fresh"):
        session = await lab.connect("a", dbname=name)
        if name == "restored":
            await session.execute("SET session_replication_role = replica")
        if name == "fresh" and lab.installation.major >= 16:
            await session.execute("GRANT CREATE ON DATABASE fresh TO PUBLIC; SET ROLE pg_create_subscription")
        for statement, level in (
            (CREATE_UNCONNECTED.format(name), "on"),
            (f"ALTER SUBSCRIPTION {name} SET (synchronous_commit = local)", "local"),
            (f"ALTER SUBSCRIPTION {name} SET (synchronous_commit = off)", "on"),
        ):
            await session.execute(statement.encode())
            query = f"SELECT subsynccommit FROM pg_subscription WHERE subname = '{name}'"
            assert await lab.execute("a", query) == [(level,)]
