"""A former primary rejects clients until it has rejoined, and the isolation is reported."""

import asyncio
import contextlib
import time
from collections.abc import AsyncIterator, Iterator
from pathlib import Path

import psutil
import psycopg
import pytest

from holdfast.api.requests import send_request
from holdfast.cluster.status import read_status
from holdfast.core.config.policy import DEFAULT_POLICY
from holdfast.core.model.cluster_state import ClusterState, EpochPhase
from holdfast.core.model.event import Event
from holdfast.features.incident.analysis import build_incidents
from holdfast.features.incident.playbook import IsolationEvidence
from holdfast.features.incident.settings import IncidentPolicy
from holdfast_lab.sandbox.cluster import LocalCluster
from holdfast_lab.sandbox.layout import APP_USER
from tests.support.cli import runner
from tests.support.e2e.fixtures import (
    TIMEOUT_S,
    children_named,
    connect,
    read_cluster_state,
    wait_for_events,
    wait_until_healthy,
)
from tests.support.e2e.processes import kill_process
from tests.support.e2e.scenarios import (
    NEWEST,
    force_failover,
    frozen,
    make_asynchronous,
    postmaster,
    process_of,
    wait_for_report,
    wait_for_state,
)
from tests.support.installations import version_id

pytestmark = [
    pytest.mark.live,
    pytest.mark.timeout(900),
    pytest.mark.parametrize("installation", NEWEST, indirect=True, ids=version_id, scope="module"),
]
KINDS = ("isolation.started", "isolation.lifted")


def configure(cluster: LocalCluster, node: str, directory: Path) -> None:
    """Add an isolation command, and a snapshot command that blocks while ``directory/hold`` exists."""
    config = cluster.layout.node_config(node)
    log = f"{directory / 'log'}"
    lines = [
        "[isolation]",
        f"command = ['sh', '-c', 'echo $HOLDFAST_ISOLATION $HOLDFAST_LOST_NODE by $HOLDFAST_NODE >> {log}']",
        "[capture]",
        f"snapshot_command = ['sh', '-c', 'while [ -e {directory / 'hold'} ]; do sleep 0.05; done']",
    ]
    config.write_text("\n".join([config.read_text(), *lines, ""]))


@pytest.fixture
async def configured(cluster: LocalCluster, tmp_path: Path) -> AsyncIterator[LocalCluster]:
    """Configure isolation on all nodes.

    Agents restart only under synchronous replication, which needs no lease.
    """
    plain = {node: cluster.layout.node_config(node).read_text() for node in cluster.nodes}
    try:
        for node in cluster.nodes:
            configure(cluster, node, tmp_path)
            await kill_process(cluster, node)
        await wait_until_healthy(cluster)
        yield cluster
    finally:
        (tmp_path / "hold").unlink(missing_ok=True)
        await send_request(cluster, "/policy", {"durability": DEFAULT_POLICY.durability.value})
        await wait_for_state(cluster, lambda r: r.phase is EpochPhase.SERVING and r.committed.quorum.num_sync == 1)
        for node in cluster.nodes:
            cluster.layout.node_config(node).write_text(plain[node])
            await kill_process(cluster, node)


async def wait_for_rejoin(cluster: LocalCluster) -> None:
    """Allow for the full capture timeout, because captures run at low priority."""
    assert await cluster.wait_until_healthy(TIMEOUT_S + DEFAULT_POLICY.get(IncidentPolicy).capture_timeout_s)


async def lose_the_leader(cluster: LocalCluster, before: ClusterState) -> None:
    """Kill the primary with unreplicated WAL, so that it needs a rewind."""
    old = before.committed.leader.node
    async with await connect(cluster.superuser_dsn(old, "app")) as connection:
        senders = children_named(postmaster(cluster, old), "walsender")
        async with frozen(*senders):
            await connection.execute("SELECT pg_logical_emit_message(true, 'test', 'lost')")
            assert (await force_failover(cluster, before)).committed.leader.node != old


class Client:
    """Client that keeps trying to connect directly to one server."""

    def __init__(self, cluster: LocalCluster, node: str) -> None:
        port = cluster.file.ports.nodes[node].postgres
        self._dsn = f"postgresql://{APP_USER}:{cluster.layout.read_secret('app')}@127.0.0.1:{port}/app"
        self.connected_ms: float | None = None
        self.refused = 0

    async def connect_until_accepted(self) -> None:
        while self.connected_ms is None:
            try:
                async with await psycopg.AsyncConnection.connect(self._dsn, connect_timeout=5):
                    self.connected_ms = time.time() * 1000
            except psycopg.OperationalError as error:
                self.refused += "no pg_hba.conf entry" in str(error)
                await asyncio.sleep(0.005)


@contextlib.contextmanager
def trying(client: Client) -> Iterator[asyncio.Task[None]]:
    task = asyncio.create_task(client.connect_until_accepted())
    try:
        yield task
    finally:
        task.cancel()


def isolation_events(events: tuple[Event, ...], old: str, epoch: int) -> list[Event]:
    return [e for e in events if e.kind in KINDS and e.source == old and e.epoch >= epoch]


def holdfast(cluster: LocalCluster, *arguments: str) -> str:
    return runner.holdfast(*arguments, "--dir", cluster.layout.root).stdout


@pytest.mark.extended
async def test_former_primary_is_isolated_until_it_rejoins(configured: LocalCluster, tmp_path: Path) -> None:
    before = await make_asynchronous(configured)
    old, epoch = before.committed.leader.node, before.epoch + 1

    async def until_begun(times: int) -> None:
        """Wait for the event, because killing the agent would discard it if it is still buffered."""
        await wait_for_events(
            configured,
            lambda es: [e.kind for e in isolation_events(es, old, epoch)].count("isolation.started") >= times,
        )

    (tmp_path / "hold").touch()
    await lose_the_leader(configured, before)
    client = Client(configured, old)
    with trying(client) as task:
        report = await wait_for_report(configured, old, lambda r: r.isolation_reason is not None)
        assert report.isolation_reason is not None
        assert report.isolation_reason.startswith("clients are blocked (by pg_hba) because n")
        status = await read_status(configured)
        assert {n.name: n.isolated for n in status.nodes}[old] == report.isolation_reason
        assert f"ISOLATED {old}: clients are blocked" in await asyncio.to_thread(holdfast, configured, "status")

        await until_begun(1)
        await kill_process(configured, old)  # during the capture
        again = await wait_for_report(configured, old, lambda r: r.isolation_reason is not None)
        assert again.isolation_reason is not None
        await until_begun(2)
        (tmp_path / "hold").unlink()
        await wait_for_rejoin(configured)
        await asyncio.wait_for(task, 60)
    events = await wait_for_events(
        configured,
        lambda es: (
            any(e.kind == "isolation.lifted" and e.epoch >= epoch for e in es)
            and sum(e.kind == "isolation.command" and e.epoch >= epoch for e in es) >= 2
        ),
    )
    own = isolation_events(events, old, epoch)
    assert [e.kind for e in own] == ["isolation.started", "isolation.started", "isolation.lifted"]
    assert [e.detail.get("resumed") for e in own] == [False, True, None]
    assert client.connected_ms is not None
    assert client.connected_ms >= next(e for e in events if e.kind == "postgres.started" and e.source == old).at_ms
    lines = (tmp_path / "log").read_text().splitlines()
    new = (await configured.read_cluster_state() or before).committed.leader.node
    assert lines == [f"begin {old} by {new}", f"lift {old} by {new}"]
    evidence = next(s.evidence for s in build_incidents(events)[-1].steps if s.step.letter == "I")
    assert isinstance(evidence, IsolationEvidence)
    assert (evidence.blocked, evidence.command) == ("clients (by pg_hba)", "exit status 0")
    assert evidence.lifted == f"it streams from {new}, network isolation, exit status 0"
    assert "blocked: clients" in await asyncio.to_thread(holdfast, configured, "incident", "show", "--details")


async def test_primary_that_resumes_after_failover_accepts_no_clients(configured: LocalCluster) -> None:
    """The server and its agent were frozen during the failover, so the server could return stale data."""
    before = await read_cluster_state(configured)
    old = before.committed.leader.node
    server = postmaster(configured, old)
    everything = [server, *server.children(recursive=True), psutil.Process(process_of(configured, old).pid)]
    async with frozen(*everything):
        async with asyncio.timeout(60):
            while (await configured.read_cluster_state() or before).committed.leader.node == old:  # noqa: ASYNC110
                await asyncio.sleep(0.05)
    client = Client(configured, old)
    events = await wait_for_events(configured, lambda es: bool(isolation_events(es, old, before.epoch + 1)))
    assert isolation_events(events, old, before.epoch + 1)[0].kind == "isolation.started"
    with trying(client) as task:
        await wait_for_rejoin(configured)
        await asyncio.wait_for(task, 60)
    events = await wait_for_events(configured, lambda es: len(isolation_events(es, old, before.epoch + 1)) >= 2)
    assert isolation_events(events, old, before.epoch + 1)[-1].kind == "isolation.lifted"
    assert client.connected_ms is not None
    assert client.connected_ms >= max(e.at_ms for e in events if e.kind == "postgres.stopped" and e.source == old)
