"""Replication connections through the proxy, with a primary, two synchronous standbys and the agent's route."""

import asyncio
import contextlib
import os
import signal
from collections.abc import AsyncIterator
from dataclasses import dataclass, field, replace
from pathlib import Path
from typing import Any

import psycopg
import pytest

from holdfast.agent.quorum_lsn_route import build_quorum_lsn_route
from holdfast.core.model.cluster_state import NO_QUORUM, NodeRecord, NodeState, Quorum
from holdfast.core.model.errors import HoldfastError
from holdfast.postgres.quorum_lsn import sample_quorum_progress, wait_for_quorum
from holdfast.postgres.server import Server
from holdfast.proxy.net.limits import REPLICATION_HELD_BYTES_MAX
from holdfast.proxy.run import Proxy
from holdfast.system.http_server import HttpRoute, HttpServer
from holdfast.system.sockets import listen
from holdfast_lab.sandbox.kafka.programs import provide_programs
from holdfast_lab.sandbox.kafka.servers import run_kafka
from shop_drills.kafka.pipeline import CONNECTOR, FILES, build_connector_settings
from tests.integration.proxy.test_login import login_error
from tests.support.ports import free_port
from tests.support.postgres.fixtures import installation, lab, template
from tests.support.postgres.lab import PARAMETERS, Lab
from tests.support.proxy.cluster import KEYS, Cluster, fetch, member, until
from tests.support.proxy.servers import PASSWORD, USER

__all__ = ["installation", "lab", "template"]
pytestmark = pytest.mark.live

SETTINGS: dict[str, Any] = {
    "parameters": {**PARAMETERS, "wal_level": "logical", "wal_sender_timeout": "120s"},
    "hba": ("host all all 127.0.0.1/32 scram-sha-256", f"host replication {USER} 127.0.0.1/32 scram-sha-256"),
}
REFUSAL = "FATAL:  cannot accept a replication connection because"
WALSENDER = f"FROM pg_stat_replication WHERE usename = '{USER}'"


@dataclass
class Program:
    """A client program whose standard output and error go to one file."""

    process: asyncio.subprocess.Process
    path: Path

    @property
    def output(self) -> str:
        return self.path.read_text()

    async def wait_for(self, text: str) -> None:
        await until(lambda: self.process.returncode is not None or text in self.output)
        assert text in self.output

    async def finish(self) -> str:
        await self.process.wait()
        return self.output


@dataclass
class Publisher:
    """The primary ``a`` with the standbys ``b`` and ``c``, a table ``t``, a slot ``s`` and a proxy."""

    lab: Lab
    cluster: Cluster
    primary: Server
    quorum: Quorum
    http: HttpServer
    port: int
    name: str = "a"
    api_port: int = field(default_factory=free_port)
    programs: list[Program] = field(default_factory=list)
    refusals: dict[str, int] = field(default_factory=dict)
    """The slots that the agent cannot record, with the number of attempts."""

    @property
    def proxy(self) -> Proxy:
        assert self.cluster.proxy is not None
        return self.cluster.proxy

    @property
    def dsn(self) -> str:
        return self.cluster.dsn(dbname="postgres")

    async def publish(self) -> None:
        await self.cluster.serve(self, 1)
        url = f"http://127.0.0.1:{self.api_port}"
        record = NodeRecord(member(self.name), NodeState.PRIMARY, 1, "127.0.0.1", self.port, url)
        await self.cluster.dcs.put(KEYS.node(self.name), record.to_json())
        assert self.cluster.state is not None
        await self.cluster.write(self.cluster.state.with_quorum(self.quorum))

    async def execute(self, sql: str) -> None:
        """Run SQL whose commit is flushed locally, but does not wait for the standbys."""
        await self.lab.execute(self.name, f"SET synchronous_commit = local; {sql}")

    async def run(self, program: str, *arguments: str | Path) -> Program:
        path = self.cluster.tmp_path / f"program-{len(self.programs)}"
        with path.open("wb") as file:
            process = await asyncio.create_subprocess_exec(
                self.lab.installation.bin_dir / program, "-d", self.dsn, *arguments, stdout=file, stderr=file
            )
        self.programs.append(Program(process, path))
        return self.programs[-1]

    async def consume(self, *arguments: str) -> Program:
        """Start pg_recvlogical, which sends a status update only on request and exits when it is disconnected."""
        return await self.run("pg_recvlogical", "-S", "s", "--start", "-n", "-s", "0", "-F", "0", "-f", "-", *arguments)

    async def stream(self, *arguments: str) -> Program:
        """Start a consumer and wait until it has received a row."""
        consumer = await self.consume(*arguments)
        await self.execute("INSERT INTO t VALUES ('first')")
        await consumer.wait_for("'first'")
        return consumer

    @contextlib.asynccontextmanager
    async def without_agent(self) -> AsyncIterator[None]:
        """Stop the agent's route, and shorten the proxy's wait for it."""
        self.proxy.configure(self.cluster.settings(hold_timeout_ms=2000, server_connect_timeout_ms=30_000))
        await until(lambda: self.proxy.replication.status()["held_bytes"] == 0)  # a running wait keeps its deadline
        await self.http.stop()
        yield
        self.proxy.configure(self.cluster.settings(hold_timeout_ms=60_000, server_connect_timeout_ms=30_000))
        await self.http.start(await listen("127.0.0.1", self.api_port, 16))

    async def wait_until_sent(self) -> None:
        """Wait until the walsender has sent all WAL, and the client has then answered two of the proxy's keepalives."""
        await self.lab.until_rows("a", f"SELECT {WALSENDER} AND sent_lsn >= '{await self.primary.read_flush_lsn()}'")
        await self.wait_for_replies()

    async def wait_for_replies(self) -> None:
        for _ in range(2):
            ((now,),) = await self.lab.execute("a", "SELECT now()::text")
            await self.lab.until_rows("a", f"SELECT {WALSENDER} AND reply_time > '{now}'")


@pytest.fixture
async def publisher(lab: Lab, cluster: Cluster) -> AsyncIterator[Publisher]:
    primary = await lab.primary(**SETTINGS)
    await lab.execute("a", f"CREATE ROLE {USER} LOGIN REPLICATION PASSWORD '{PASSWORD}'")
    await lab.execute("a", f"CREATE TABLE t (v text); GRANT SELECT ON t TO {USER}")
    await lab.execute("a", "SELECT pg_create_logical_replication_slot('s', 'test_decoding')")
    quorum = Quorum(frozenset([(await lab.standby(node, **SETTINGS))[1] for node in "bc"]), 1)
    await primary.set_quorum(quorum)
    refusals: dict[str, int] = {}

    async def record_slot(name: str) -> None:
        if name in refusals:
            refusals[name] += 1
            raise HoldfastError("the DCS is unavailable")

    route = build_quorum_lsn_route(primary.instance, record_slot)
    http = HttpServer({}, [HttpRoute(route.method, route.path, route.handler, ("reader",))])
    made = Publisher(lab, cluster, primary, quorum, http, lab.settings_of("a").port, refusals=refusals)
    await http.start(await listen("127.0.0.1", made.api_port, 16))
    await made.publish()
    await cluster.start(hold_timeout_ms=60_000, server_connect_timeout_ms=30_000)
    yield made
    for program in made.programs:
        with contextlib.suppress(ProcessLookupError):
            program.process.kill()
        await program.process.wait()
    await made.proxy.stop()
    await http.stop()


async def test_no_row_is_delivered_before_a_standby_has_its_commit(publisher: Publisher) -> None:
    lab, consumer = publisher.lab, await publisher.stream()
    with lab.frozen("b"):
        await publisher.execute("INSERT INTO t VALUES ('one standby')")
        await consumer.wait_for("'one standby'")
        writer = await lab.connect("a")
        await writer.execute("BEGIN; SET synchronous_commit = local; INSERT INTO t VALUES ('discarded')")
        await publisher.execute("INSERT INTO t VALUES ('later')")
        await consumer.wait_for("'later'")  # so the standby has the open transaction's row
        with lab.frozen("c"):
            await writer.execute("COMMIT")
            await publisher.wait_until_sent()
            assert publisher.proxy.replication.status()["held_bytes"] > 0
            await publisher.cluster.open_epoch()
            output = await consumer.finish()
    assert "terminating replication connection because epoch 2 has started" in output
    assert "discarded" not in output


async def test_switchover_ends_the_walsender_of_a_frozen_client_and_holds_new_logins(publisher: Publisher) -> None:
    cluster, consumer = publisher.cluster, await publisher.stream()
    serving = cluster.state
    assert serving is not None
    os.kill(consumer.process.pid, signal.SIGSTOP)
    await cluster.write(replace(serving, switchover_target="n2"))
    await publisher.lab.until_rows("a", "SELECT FROM pg_replication_slots WHERE slot_name = 's' AND NOT active")
    successor = await publisher.consume()
    await until(lambda: publisher.proxy.replication.endpoint.held_count == 1)
    await cluster.write(serving)
    await successor.wait_for("'first'")


async def test_start_beyond_the_end_of_wal_is_refused_and_leaves_the_slot_unchanged(publisher: Publisher) -> None:
    await publisher.execute("INSERT INTO t VALUES ('kept')")
    output = await (await publisher.consume("-I", "1/0")).finish()
    assert "requested starting point 1/0 is ahead of the primary's WAL" in output
    await publisher.lab.until_rows("a", f"SELECT {WALSENDER}", present=False)
    await (await publisher.consume("-I", "0/1")).wait_for("'kept'")


async def test_unrecorded_slot_holds_only_its_own_consumer(publisher: Publisher) -> None:
    publisher.refusals.update(s=0, new=0)
    await publisher.execute("INSERT INTO t VALUES ('kept')")
    creator = await publisher.run("pg_recvlogical", "-S", "new", "--create-slot")
    consumer = await publisher.consume()
    await until(lambda: min(publisher.refusals.values()) >= 2)
    is_active = "SELECT active FROM pg_replication_slots WHERE slot_name = 's'"
    assert await publisher.lab.execute("a", is_active) == [(False,)]
    assert consumer.output == ""
    del publisher.refusals["s"]
    await consumer.wait_for("'kept'")
    assert creator.process.returncode is None
    del publisher.refusals["new"]
    assert await creator.process.wait() == 0


async def test_login_that_waits_for_the_agent_survives_the_loss_of_its_walsender(publisher: Publisher) -> None:
    await publisher.execute("INSERT INTO t VALUES ('kept')")
    await publisher.http.stop()
    consumer = await publisher.consume()
    await until(lambda: publisher.proxy.replication.sampler._requests > 0)
    assert await publisher.lab.execute("a", f"SELECT pg_terminate_backend(pid, 30000) {WALSENDER}") == [(True,)]
    assert publisher.proxy.replication.status()["connections"] == 0
    await publisher.http.start(await listen("127.0.0.1", publisher.api_port, 16))
    await consumer.wait_for("'kept'")


@pytest.mark.extended
async def test_consumers_retry_until_the_agent_returns(publisher: Publisher, tmp_path: Path) -> None:
    lab = publisher.lab
    await publisher.execute("CREATE PUBLICATION p FOR TABLE t")
    await lab.primary("d")
    await lab.execute("d", "CREATE TABLE t (v text)")
    subscribe = f"CONNECTION $${publisher.dsn}$$ PUBLICATION p WITH (copy_data = false)"
    await lab.execute("d", f"CREATE SUBSCRIPTION sub {subscribe}")
    wal_dir = tmp_path / "wal"
    wal_dir.mkdir()
    physical = await publisher.run("pg_receivewal", "-D", wal_dir)
    logical = await publisher.run("pg_recvlogical", "-S", "s", "--start", "-f", "-")
    await lab.until_rows("a", f"SELECT {WALSENDER} AND state = 'streaming' HAVING count(*) = 3")
    async with publisher.without_agent():
        await publisher.execute("INSERT INTO t VALUES ('during the outage')")
        for consumer in (logical, physical):
            await consumer.wait_for(f"{REFUSAL} the quorum LSN is unknown")
        with pytest.raises(psycopg.errors.ConnectionFailure, match=REFUSAL):
            await lab.execute("d", f"CREATE SUBSCRIPTION refused {subscribe}")
    await logical.wait_for("'during the outage'")
    await until(lambda: any(b"during the outage" in path.read_bytes() for path in wal_dir.iterdir()))
    await lab.until_rows("d", "SELECT FROM t WHERE v = 'during the outage'")


@pytest.mark.extended
async def test_login_is_refused_while_no_standby_confirms_wal(publisher: Publisher) -> None:
    publisher.proxy.configure(publisher.cluster.settings(hold_timeout_ms=3000))
    with publisher.lab.frozen("b"), publisher.lab.frozen("c"):
        await publisher.execute("INSERT INTO t VALUES ('unconfirmed')")
        for mode in ("database", "true"):
            error = await login_error(publisher.cluster, dbname="postgres", replication=mode)
            assert f"{REFUSAL} the synchronous standbys are not confirming WAL" in error
    await publisher.lab.until_rows("a", f"SELECT {WALSENDER}", present=False)


@pytest.mark.extended
async def test_login_that_waits_for_a_standby_survives_the_start_of_a_switchover(publisher: Publisher) -> None:
    serving = publisher.cluster.state
    assert serving is not None
    with publisher.lab.frozen("b"), publisher.lab.frozen("c"):
        await publisher.execute("INSERT INTO t VALUES ('kept')")
        consumer = await publisher.consume()
        await until(lambda: publisher.proxy.replication.sampler._requests > 0)
        await publisher.cluster.write(replace(serving, switchover_target="n2"))
        await publisher.lab.until_rows("a", f"SELECT {WALSENDER}", present=False)
    await publisher.cluster.write(serving)
    await consumer.wait_for("'kept'")


@pytest.mark.extended
@pytest.mark.timeout(900)
async def test_debezium_retries_until_the_agent_returns(publisher: Publisher, tmp_path: Path) -> None:
    await publisher.execute((FILES / "database.sql").read_text())
    await publisher.execute(f"GRANT debezium TO {USER}")
    settings = build_connector_settings(publisher.dsn) | {"database.user": USER, "heartbeat.action.query": ""}
    worker_settings = (FILES / "worker.properties").read_text()
    programs = await asyncio.to_thread(provide_programs, print)
    async with run_kafka(programs, tmp_path / "kafka", worker_settings, {"DEBEZIUM_PASSWORD": PASSWORD}) as kafka:

        async def wait_for_log(text: str) -> None:
            while text not in await asyncio.to_thread(kafka.read_log, "worker"):  # noqa: ASYNC110
                await asyncio.sleep(0.2)

        await kafka.request("PUT", f"{CONNECTOR}/config", settings)
        await wait_for_log("Processing messages")
        async with publisher.without_agent():
            await publisher.execute("SELECT pg_logical_emit_message(true, 'holdfast', '')")
            await publisher.execute("INSERT INTO debezium.outbox VALUES (gen_random_uuid(), 'orders', 'key', '{}')")
            await wait_for_log("cannot accept a replication connection")
        while "shop.orders" not in (topics := (await kafka.request("GET", f"{CONNECTOR}/topics"))["shop"]["topics"]):  # noqa: ASYNC110
            await asyncio.sleep(0.2)
    assert "shop.message" not in topics


@pytest.mark.extended
async def test_held_output_is_bounded_and_delivered_when_a_standby_returns(publisher: Publisher) -> None:
    lab, consumer = publisher.lab, await publisher.stream()
    with lab.frozen("b"), lab.frozen("c"):
        await publisher.execute("INSERT INTO t SELECT repeat('x', 1000000) || i FROM generate_series(1, 30) i")
        await until(lambda: publisher.proxy.replication.status()["held_bytes"] >= REPLICATION_HELD_BYTES_MAX)
        await publisher.wait_for_replies()
        assert publisher.proxy.replication.status()["held_bytes"] < 2 * REPLICATION_HELD_BYTES_MAX
        assert b"holdfast_proxy_replication_connections 1" in publisher.proxy.metrics()
        assert "xxx" not in consumer.output
    # Reading the file at every poll would block the event loop that the proxy and the agent's route share.
    await until(lambda: consumer.process.returncode is not None or consumer.path.stat().st_size > 30_000_000)
    await consumer.wait_for("x30'")
    rows = [line.rpartition(":")[2] for line in consumer.output.splitlines() if "xxx" in line]
    assert rows == [f"'{'x' * 1_000_000}{i}'" for i in range(1, 31)]


@pytest.mark.extended
async def test_commit_of_a_streamed_transaction_waits_for_a_standby(publisher: Publisher) -> None:
    lab = publisher.lab
    await publisher.execute(f"ALTER ROLE {USER} SET logical_decoding_work_mem = '64kB'")
    consumer, writer = await publisher.stream("-o", "stream-changes=1"), await lab.connect("a")
    await writer.execute("BEGIN; SET synchronous_commit = local; INSERT INTO t SELECT generate_series(1, 5000)")
    await publisher.execute("INSERT INTO t VALUES ('later')")
    await consumer.wait_for("streaming change for")
    with lab.frozen("b"), lab.frozen("c"):
        await writer.execute("COMMIT")
        await publisher.wait_until_sent()
        assert "committing streamed transaction" not in consumer.output
    await consumer.wait_for("committing streamed transaction")


@pytest.mark.extended
async def test_subscriber_copies_the_table_and_receives_changes(publisher: Publisher) -> None:
    lab = publisher.lab
    await publisher.execute("INSERT INTO t SELECT generate_series(1, 50000); CREATE PUBLICATION p FOR TABLE t")
    await lab.primary("d")
    await lab.execute("d", "CREATE TABLE t (v text)")
    await lab.execute("d", f"CREATE SUBSCRIPTION sub CONNECTION $${publisher.dsn}$$ PUBLICATION p")
    await lab.until_rows("d", "SELECT FROM pg_subscription_rel WHERE srsubstate = 'r'")
    await publisher.execute("INSERT INTO t VALUES ('streamed')")
    await lab.until_rows("d", "SELECT FROM t WHERE v = 'streamed'")
    assert await lab.execute("d", "SELECT count(*), count(DISTINCT v) FROM t") == [(50001, 50001)]


@pytest.mark.extended
async def test_pg_basebackup_and_pg_receivewal_receive_only_replicated_wal(
    publisher: Publisher, tmp_path: Path
) -> None:
    lab = publisher.lab
    backup = await publisher.run("pg_basebackup", "-D", tmp_path / "backup", "-c", "fast", "-N")
    assert (await backup.finish(), backup.process.returncode) == ("", 0)
    verify = await asyncio.create_subprocess_exec(lab.installation.bin_dir / "pg_verifybackup", tmp_path / "backup")
    assert await verify.wait() == 0

    (wal_dir := tmp_path / "wal").mkdir()

    def has_received(value: bytes) -> bool:
        return any(value in path.read_bytes() for path in wal_dir.iterdir())

    await publisher.run("pg_receivewal", "-D", wal_dir, "-n", "-s", "0")
    await lab.until_rows("a", f"SELECT {WALSENDER} AND application_name = 'pg_receivewal' AND state = 'streaming'")
    with lab.frozen("b"), lab.frozen("c"):
        await publisher.execute("INSERT INTO t VALUES ('only on the primary')")
        await publisher.wait_until_sent()
        assert not has_received(b"only on the primary")
    await until(lambda: has_received(b"only on the primary"))


@pytest.mark.extended
async def test_fast_shutdown_is_not_blocked_by_a_held_stream(publisher: Publisher) -> None:
    consumer = await publisher.stream()
    await publisher.primary.set_quorum(None)
    await publisher.execute("INSERT INTO t VALUES ('behind the barrier')")
    await publisher.wait_until_sent()
    await publisher.primary.instance.stop("fast", 30_000, escalate=False)
    assert "behind the barrier" not in await consumer.finish()


@pytest.mark.extended
async def test_frozen_direct_client_does_not_block_the_shutdown_of_a_switchover(publisher: Publisher) -> None:
    consumer = await publisher.stream("-d", publisher.cluster.dsn(dbname="postgres", port=str(publisher.port)))
    assert publisher.proxy.replication.status()["connections"] == 0
    os.kill(consumer.process.pid, signal.SIGSTOP)
    await publisher.primary.terminate_logical_walsenders()
    await publisher.primary.stop("fast", 30_000, escalate=False)


@pytest.mark.extended
async def test_drain_ends_replication_connections(publisher: Publisher) -> None:
    consumer = await publisher.stream()
    await publisher.proxy.drain()
    assert not publisher.proxy.clients
    assert "the proxy is shutting down" in await consumer.finish()


@pytest.mark.extended
async def test_stream_is_held_while_the_agent_restarts(publisher: Publisher) -> None:
    consumer = await publisher.stream()
    await publisher.http.stop()
    await publisher.execute("INSERT INTO t VALUES ('second')")
    await publisher.wait_until_sent()
    assert "second" not in consumer.output
    await publisher.http.start(await listen("127.0.0.1", publisher.api_port, 16))
    await consumer.wait_for("'second'")


@pytest.mark.extended
async def test_rejected_agent_token_refuses_the_login_with_the_fix(publisher: Publisher) -> None:
    (path := publisher.cluster.tmp_path / "wrong-token").write_text("wrong")
    publisher.proxy.configure(publisher.cluster.settings(agent_token_file=path))
    assert "Set proxy.agent_token_file" in await (await publisher.consume()).finish()


@pytest.mark.extended
async def test_asynchronous_replication_delivers_at_once_after_a_warning(publisher: Publisher) -> None:
    publisher.quorum = NO_QUORUM
    await publisher.primary.set_quorum(NO_QUORUM)
    await publisher.publish()
    with publisher.lab.frozen("b"), publisher.lab.frozen("c"):
        assert "replication to the standbys is asynchronous" in (await publisher.stream()).output


@pytest.mark.extended
async def test_cancel_request_reaches_the_walsender(publisher: Publisher) -> None:
    async with await publisher.cluster.connect(dbname="postgres", replication="database") as connection:
        assert await fetch(connection, "SELECT pg_backend_pid()") == connection.info.backend_pid
        query = asyncio.create_task(fetch(connection, "SELECT pg_sleep(600)"))
        await publisher.lab.until_rows("a", "SELECT FROM pg_stat_activity WHERE wait_event = 'PgSleep'")
        await connection.cancel_safe()
        with pytest.raises(psycopg.errors.QueryCanceled):
            await query
    assert "invalid value" in await login_error(publisher.cluster, dbname="postgres", replication="logical")


@pytest.mark.extended
async def test_quorum_lsn_stops_on_a_deposed_primary_and_is_zero_behind_the_barrier(publisher: Publisher) -> None:
    lab, old = publisher.lab, publisher.primary
    b, c = lab.servers[1:]
    replicated = await wait_for_quorum(old.instance, 60_000)
    assert replicated.quorum_lsn >= replicated.flush_lsn
    await b.stop_streaming()
    await c.stop_streaming()
    detached_lsn = await old.read_flush_lsn()
    await publisher.execute("INSERT INTO t VALUES ('discarded')")
    deposed = await wait_for_quorum(old.instance, 50)
    assert deposed.quorum_lsn <= detached_lsn < deposed.flush_lsn

    await b.promote(2)
    await lab.until_rows("b", "SELECT WHERE NOT pg_is_in_recovery()")
    promoted = await sample_quorum_progress(b.instance)
    assert (promoted.epoch, promoted.quorum_lsn) == (2, 0)
