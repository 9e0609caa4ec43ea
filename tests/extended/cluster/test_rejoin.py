"""A former primary is cloned automatically if its rewind fails, or if it does not stream afterwards."""

import asyncio
import contextlib
import os
from collections.abc import AsyncIterator
from pathlib import Path

import psycopg
import pytest

from holdfast.core.model.event import Event
from holdfast.postgres.config import REPLICATION_ROLE, get_slot_name
from holdfast.system.files import remove_durably
from holdfast_lab.sandbox.cluster import LocalCluster
from tests.support.e2e.fixtures import (
    TIMEOUT_S,
    children_named,
    connect,
    current_leader,
    wait_for_events,
    wait_until_healthy,
)
from tests.support.e2e.scenarios import NEWEST, force_failover, frozen, make_asynchronous, policy_cluster, postmaster
from tests.support.installations import version_id

__all__ = ["policy_cluster"]
pytestmark = [
    pytest.mark.live,
    pytest.mark.parametrize("installation", NEWEST, indirect=True, ids=version_id, scope="module"),
]


async def lose_primary(cluster: LocalCluster, *, spoil: bool) -> tuple[str, int]:
    """Kill the primary with unreplicated rows. Return its name and the new epoch.

    With ``spoil``, a file in its data directory is replaced by a directory, which makes pg_rewind fail.
    """
    async with await connect(cluster.superuser_dsn(await current_leader(cluster), "app")) as connection:
        await connection.execute("CREATE TABLE IF NOT EXISTS rejoining (i int)")  # while a standby confirms it
    before = await make_asynchronous(cluster)
    old = before.committed.leader.node
    async with await connect(cluster.superuser_dsn(old, "app")) as connection:
        senders = children_named(postmaster(cluster, old), "walsender")
        assert senders
        async with frozen(*senders):
            await connection.execute("INSERT INTO rejoining SELECT generate_series(1, 1000)")
            if spoil:
                path = cluster.layout.data_dir(old) / "pg_ident.conf"
                remove_durably(path)
                path.mkdir()
            after = await force_failover(cluster, before)
    assert after.committed.leader.node != old
    return old, after.epoch


async def kinds_of(cluster: LocalCluster, node: str, epoch: int, last: str) -> list[str]:
    """Wait for the node's ``last`` event, and return the kinds of its events since the epoch before ``epoch``."""

    def has_it(events: tuple[Event, ...]) -> bool:
        return any(e.kind == last and e.source == node and e.epoch >= epoch for e in events)

    events = await wait_for_events(cluster, has_it)
    return [e.kind for e in events if e.source == node and e.epoch >= epoch - 1]


async def test_node_is_cloned_after_failed_rewind(policy_cluster: LocalCluster) -> None:
    old, epoch = await lose_primary(policy_cluster, spoil=True)
    await wait_until_healthy(policy_cluster)
    kinds = await kinds_of(policy_cluster, old, epoch, "clone.done")
    kinds = kinds[kinds.index("rewind.started") :]
    assert kinds.index("rewind.failed") < kinds.index("clone.started") < kinds.index("clone.done")
    assert "rewind.done" not in kinds
    assert (policy_cluster.layout.data_dir(old) / "pg_ident.conf").is_file()
    async with await connect(policy_cluster.superuser_dsn(old, "app")) as connection:
        rows = await (await connection.execute("SELECT pg_is_in_recovery(), count(*) FROM rejoining")).fetchone()
    assert rows is not None
    assert rows[0] is True


@contextlib.asynccontextmanager
async def kept_from_streaming(cluster: LocalCluster, node: str, leader: str, directory: Path) -> AsyncIterator[None]:
    """Occupy the node's replication slot with pg_receivewal, which reports every second to avoid being terminated."""
    ports, slot = cluster.file.ports.nodes, get_slot_name(node)
    command = [
        str(Path(cluster.file.postgresql.path) / "pg_receivewal"),
        "-D",
        str(directory),
        "-S",
        slot,
        "--status-interval=1",
        "-h",
        "127.0.0.1",
        "-p",
        str(ports[leader].postgres),
        "-U",
        REPLICATION_ROLE,
        "--no-password",
    ]
    environment = {**os.environ, "PGPASSWORD": cluster.layout.read_secret("replication")}
    async with await connect(cluster.superuser_dsn(leader, "app")) as connection:
        await seed_start_segment(connection, directory)
        holder = await asyncio.create_subprocess_exec(*command, env=environment)
        try:
            async with asyncio.timeout(TIMEOUT_S):
                while not (await (await connection.execute(HELD, (slot,))).fetchall()):
                    assert holder.returncode is None
                    await asyncio.sleep(0.05)
            yield
        finally:
            with contextlib.suppress(ProcessLookupError):
                holder.kill()
            await holder.wait()


HELD = """
SELECT FROM pg_replication_slots JOIN pg_stat_replication r ON r.pid = active_pid
 WHERE slot_name = %s AND r.application_name = 'pg_receivewal'
"""


async def seed_start_segment(connection: psycopg.AsyncConnection[tuple[object, ...]], directory: Path) -> None:
    """Make pg_receivewal start at the current WAL segment, because the slot's position may precede the timeline."""
    size = "pg_size_bytes(current_setting('wal_segment_size'))"
    before = f"SELECT pg_walfile_name(pg_current_wal_lsn() - {size}), {size}"
    row = await (await connection.execute(before.encode())).fetchone()
    assert row is not None
    name, size_bytes = str(row[0]), int(str(row[1]))
    with (directory / name).open("wb") as segment:
        segment.truncate(size_bytes)


async def test_rewound_node_is_cloned_if_it_does_not_stream_in_time(
    policy_cluster: LocalCluster, tmp_path: Path
) -> None:
    old, epoch = await lose_primary(policy_cluster, spoil=False)
    async with kept_from_streaming(policy_cluster, old, await current_leader(policy_cluster), tmp_path):
        kinds = await kinds_of(policy_cluster, old, epoch, "clone.started")
    assert kinds.index("rewind.done") < kinds.index("clone.started")
    await wait_until_healthy(policy_cluster)
    assert "clone.done" in await kinds_of(policy_cluster, old, epoch, "clone.done")
