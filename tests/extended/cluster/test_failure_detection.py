"""Detection of each primary failure that can be injected locally, and the cluster's reaction to it."""

import asyncio
import contextlib
import os
import shutil
import subprocess
from collections.abc import AsyncIterator, Awaitable, Callable, Iterator
from pathlib import Path

import psycopg
import pytest

from holdfast.api.requests import send_request
from holdfast.cluster.status import read_status
from holdfast.cluster.switchover import switch_over
from holdfast.core.config.policy import DEFAULT_POLICY
from holdfast.core.model.event import Event
from holdfast.core.model.node_report import HealthState
from holdfast.core.model.symptoms import parse_symptoms
from holdfast.features.incident.operations import read_incident_log
from holdfast.postgres.installation import Installation
from holdfast_lab.sandbox.cluster import LocalCluster
from holdfast_lab.sandbox.layout import remove_cluster
from holdfast_lab.sandbox.prerequisites import find_server_user, make_temporary_root
from tests.support.e2e.fixtures import (
    TIMEOUT_S,
    connect,
    current_leader,
    read_cluster_state,
    wait_for_events,
    wait_until_healthy,
    watch_cluster_state,
)
from tests.support.e2e.health import frozen, postmaster, wait_for_health_state, wait_for_new_leader, walreceiver
from tests.support.e2e.processes import reconfigured
from tests.support.ports import next_window

pytestmark = pytest.mark.live

STALLER = Path(__file__).with_name("stall.c")
DISK_BYTES = 700 * 1024 * 1024
FREE_BYTES = 16 * 1024 * 1024


async def wait_for_two_votes(cluster: LocalCluster, epoch: int, rule: str) -> list[Event]:
    """Wait until two voters have recorded ``rule`` since ``epoch``, and return their events."""

    def against(events: tuple[Event, ...]) -> list[Event]:
        return [e for e in events if e.kind == "health_status.changed" and e.epoch >= epoch and e.rule == rule]

    return against(await wait_for_events(cluster, lambda events: len({e.source for e in against(events)}) >= 2))


async def test_frozen_postmaster_is_detected_as_hung_although_sessions_work(cluster: LocalCluster) -> None:
    leader = await current_leader(cluster)
    epoch = (await read_cluster_state(cluster)).epoch
    async with await connect(await cluster.direct_dsn(leader)) as held:
        with frozen(postmaster(cluster, leader)):
            await held.execute("SELECT 1")
            await wait_for_new_leader(cluster, leader)
    against = await wait_for_two_votes(cluster, epoch, "health.no-connection")
    assert all(e.detail["state"] == HealthState.HUNG.value for e in against)
    sources = {r["source"] for r in against[0].detail["readings"]}  # type: ignore[union-attr, index, call-overload]
    assert {"agent", "new connection", "persistent connection", "local commit", "replication"} <= sources


def symptoms_of(event: Event) -> dict[str, str]:
    return (
        {f.code: f.message for f in parse_symptoms(event.detail.get("symptoms"))}
        if event.kind == "primary.symptoms_detected"
        else {}
    )


async def test_symptoms_are_reported_although_primary_accepts_no_connections(cluster: LocalCluster) -> None:
    """The agent queries them over its persistent connection."""
    await wait_until_healthy(cluster)
    leader, epoch = await current_leader(cluster), (await read_cluster_state(cluster)).epoch
    dsn = await cluster.direct_dsn(leader)
    held, *others = [await connect(dsn) for _ in range(3)]
    try:
        await held.execute("CREATE TABLE IF NOT EXISTS queued (id int)")
        await held.execute("BEGIN")
        await held.execute("LOCK TABLE queued")
        waiting = [asyncio.ensure_future(each.execute("SELECT FROM queued")) for each in others]
        queue = "SELECT count(*) FROM pg_stat_activity WHERE wait_event_type = 'Lock'"
        async with asyncio.timeout(TIMEOUT_S):
            while await (await held.execute(queue)).fetchone() != (2,):  # noqa: ASYNC110
                await asyncio.sleep(0.02)
        with frozen(postmaster(cluster, leader)):
            await wait_for_new_leader(cluster, leader)
        await asyncio.gather(*waiting, return_exceptions=True)
    finally:
        for each in (held, *others):
            await each.close()
    await wait_for_events(
        cluster, lambda result: any("lock_holder" in symptoms_of(e) for e in result if e.epoch >= epoch)
    )
    incident = (await read_incident_log(cluster)).incidents[-1]
    (cause,) = (cause for cause in incident.causes if cause.code == "lock_holder")
    assert cause.subject == leader
    assert "2 sessions waited " in cause.message
    assert "idle in a transaction" in cause.message


async def test_stalled_replication_raises_alarm_without_failover(cluster: LocalCluster) -> None:
    leader = await current_leader(cluster)
    before = await read_cluster_state(cluster)
    standbys = [n for n in cluster.nodes if n != leader]
    async with await connect(await cluster.direct_dsn(leader)) as connection:
        await connection.execute("CREATE TABLE IF NOT EXISTS waited (id int)")
        with frozen(*(walreceiver(cluster, n) for n in standbys)):
            writing = asyncio.ensure_future(connection.execute("INSERT INTO waited VALUES (1)"))
            await wait_for_health_state(cluster, HealthState.REPLICATION_STALLED, 3)
            assert not writing.done()
            problems = (await read_status(cluster)).problems
            assert any((p.code, p.subject) == ("replication_stalled", leader) for p in problems)
            state = await read_cluster_state(cluster)
            assert (state.epoch, state.leader) == (before.epoch, before.leader)
        async with asyncio.timeout(TIMEOUT_S):
            await writing
    await wait_for_health_state(cluster, HealthState.HEALTHY, 3)
    assert (await read_cluster_state(cluster)).epoch == before.epoch


async def test_full_shared_disk_raises_alarm_without_failover(cluster: LocalCluster) -> None:
    """All nodes share one file system, which the threshold makes count as full."""
    before, leader = await read_cluster_state(cluster), await current_leader(cluster)
    async with reconfigured(cluster, f"[thresholds]\ndisk_full_bytes = {10**18}"):
        await wait_for_health_state(cluster, HealthState.DISK_FULL, 3)
        assert not any(
            r.health_status.requires_failover for r in (await cluster.fetch_reports()).values() if r and r.health_status
        )
        problems = (await read_status(cluster)).problems
        assert any((p.code, p.subject) == ("disk_full", leader) for p in problems)
        assert (await read_cluster_state(cluster)).epoch == before.epoch


# The remaining tests run n1 on a separate file system that can stall or fill up.


def stalling_programs(directory: Path, installation: Installation) -> Path:
    """Return a bin directory whose ``postgres`` blocks in fsync while the file ``../stall`` exists."""
    library = directory / "stall.so"
    compiler = shutil.which("cc") or pytest.skip("no C compiler to build stall.c")
    subprocess.run([compiler, "-shared", "-fPIC", "-O1", "-o", library, STALLER, "-ldl"], check=True)
    programs = directory / "bin"
    programs.mkdir()
    for program in installation.bin_dir.iterdir():
        if program.name != "postgres":
            (programs / program.name).symlink_to(program)
    server = programs / "postgres"
    server.write_text(f'#!/bin/sh\nLD_PRELOAD={library} exec {installation.bin_dir}/postgres "$@"\n')
    for path in (library, server, programs, directory):
        path.chmod(0o755)
    return programs


@pytest.fixture(scope="module")
def faulty_disk_directory(installation: Installation) -> Iterator[Path]:
    """Directory of a cluster in which n1 has a small file system and a server that can be stalled."""
    if os.geteuid() != 0:
        pytest.skip("only root can mount a small disk")
    if not installation.bin_dir.is_relative_to("/usr/lib"):
        pytest.skip("not applicable: disk faults are tested with the system PostgreSQL only")
    next_window()
    cluster = LocalCluster.create(make_temporary_root(3, find_server_user()), nodes=3, temporary=True)
    disk = cluster.layout.node("n1")
    extra = cluster.layout.root / "programs"
    extra.mkdir()
    mounted = False
    try:
        programs = stalling_programs(extra, installation)
        config = cluster.layout.node_config("n1")
        entries = {p.name: p.stat() for p in disk.iterdir()}
        subprocess.run(["mount", "-t", "tmpfs", "-o", f"size={DISK_BYTES},mode=0711", "tmpfs", disk], check=True)
        mounted = True
        for name, stat in entries.items():
            (disk / name).mkdir(mode=stat.st_mode & 0o777)
            os.chown(disk / name, stat.st_uid, stat.st_gid)
        cluster.start()
        assert config.exists()
        _use_programs(cluster, programs)

        async def serve() -> None:
            await cluster.wait_until_serving(lambda step: None)
            await cluster.close()

        asyncio.run(serve())
        yield cluster.layout.root
    finally:
        asyncio.run(cluster.stop())
        if mounted:
            subprocess.run(["umount", disk], check=True)
        remove_cluster(cluster.layout)


def _use_programs(cluster: LocalCluster, programs: Path) -> None:
    """Set ``bin_dir`` for n1. Call this right after the supervisor starts, before the agent reads its file."""
    config = cluster.layout.node_config("n1")
    lines = [line for line in config.read_text().splitlines() if not line.startswith("bin_dir")]
    lines.insert(lines.index("[postgres]") + 1, f'bin_dir = "{programs}"')
    config.write_text("\n".join(lines) + "\n")


@pytest.fixture
async def faulty(faulty_disk_directory: Path) -> AsyncIterator[LocalCluster]:
    """Open the cluster and make n1 its primary."""
    opened = LocalCluster.open(faulty_disk_directory)
    try:
        await wait_until_healthy(opened)
        if await current_leader(opened) != "n1":
            await switch_over(opened, "n1")
            await wait_until_healthy(opened)
        yield opened
    finally:
        await opened.close()


async def assert_failover_on_disk_stall(faulty: LocalCluster, meanwhile: Callable[[], Awaitable[object]]) -> None:
    """Stall n1's disk, call ``meanwhile``, and check that n1 is replaced and its server stopped."""
    epoch = (await read_cluster_state(faulty)).epoch
    stall = faulty.layout.data_dir("n1").parent / "stall"
    async with await connect(await faulty.direct_dsn("n1")) as connection:
        stall.touch()
        try:
            await meanwhile()
            writing = asyncio.ensure_future(connection.execute("CREATE TABLE never_acknowledged (id int)"))
            try:
                await wait_for_new_leader(faulty, "n1")
            except TimeoutError:
                raise AssertionError(f"no failover: {await faulty.fetch_reports()}, {await faulty.events()}") from None
            done, _ = await asyncio.wait((writing,), timeout=TIMEOUT_S)
            assert done, f"the old primary is still running: {await faulty.fetch_reports()}, {await faulty.events()}"
            assert isinstance(writing.exception(), psycopg.Error)
        finally:
            stall.unlink()  # first, because closing the session waits for its statement
    await wait_for_two_votes(faulty, epoch, "health.storage-stall")
    await wait_until_healthy(faulty)


async def test_stalled_disk_causes_failover(faulty: LocalCluster) -> None:
    async def nothing() -> None:
        pass

    await assert_failover_on_disk_stall(faulty, nothing)


async def test_leader_steps_down_when_disk_stalls_during_quorum_change(faulty: LocalCluster) -> None:
    """The agent is then waiting for a commit, which must not prevent it from stopping the server."""

    async def confirmed_by(k: int, **policy: object) -> None:
        await send_request(faulty, "/policy", policy)
        async with asyncio.timeout(TIMEOUT_S), contextlib.aclosing(watch_cluster_state(faulty)) as states:
            async for state in states:
                if state.committed.quorum.num_sync == k:
                    return

    await confirmed_by(2, durability="degrading", synchronous_node_count=2)
    await wait_until_healthy(faulty)
    await assert_failover_on_disk_stall(faulty, lambda: confirmed_by(1, synchronous_node_count=None))
    await send_request(faulty, "/policy", {"durability": DEFAULT_POLICY.durability.value})


async def test_full_disk_on_primary_only_causes_failover(faulty: LocalCluster) -> None:
    epoch = (await read_cluster_state(faulty)).epoch
    disk = faulty.layout.data_dir("n1").parent
    ballast = disk / "ballast"
    free_bytes = shutil.disk_usage(disk).free
    try:
        with ballast.open("wb") as file:
            os.posix_fallocate(file.fileno(), 0, free_bytes - FREE_BYTES)
        await wait_for_new_leader(faulty, "n1")
    finally:
        ballast.unlink()
    await wait_for_two_votes(faulty, epoch, "health.disk-full")
    await wait_until_healthy(faulty)
