"""Standbys whose caches have nothing of the shop: they have replayed all of it, and would begin warm."""

from __future__ import annotations

import asyncio
import os
from contextlib import suppress
from pathlib import Path

import psycopg

from holdfast.drill.scenario import NotInjected, Scene
from holdfast.model.errors import HoldfastError

BACK_S = 60.0
LOOK_S = 0.2


async def chill_standbys(scene: Scene) -> None:
    """Have each started anew, after a restartpoint so that little is replayed again; raises NotInjected."""
    cluster, leader = scene.cluster, (await scene.register()).committed.leader.node
    scene.tell("standbys are started anew, to have cold caches")
    try:
        async with asyncio.timeout(BACK_S):
            await _until(scene, leader, "CHECKPOINT")
            lsn = await _until(scene, leader, "SELECT pg_current_wal_flush_lsn()::text")
            for node in (node for node in cluster.nodes if node != leader):
                await _until(scene, node, "SELECT pg_last_wal_replay_lsn() >= %s::pg_lsn", lsn)
                await _until(scene, node, "CHECKPOINT")
                await cluster.kill_postgres(node)
                await _until(scene, node, "SELECT count(*) FROM pg_stat_wal_receiver WHERE status = 'streaming'")
                await asyncio.to_thread(_evict, scene.hosted.layout.data_dir(node) / "base")
                await cluster.wait_until_whole(BACK_S)
                scene.note(f"{node} was started anew: its caches are cold")
    except TimeoutError:
        raise NotInjected(f"the standbys were not started anew within {BACK_S:g} s") from None


async def _until(scene: Scene, node: str, statement: str, *values: object) -> object:
    """Ask a server until it is done, with a value that is true if it has any."""
    while True:
        with suppress(psycopg.OperationalError, HoldfastError):
            dsn = await scene.cluster.direct_dsn(node)
            async with await psycopg.AsyncConnection.connect(dsn, autocommit=True) as session:
                cursor = await session.execute(statement.encode(), values)
                ((value,),) = await cursor.fetchall() if cursor.description else [(True,)]
                if value:
                    return value
        await asyncio.sleep(LOOK_S)


def _evict(directory: Path) -> None:
    """Take files out of the kernel's cache, too (posix_fadvise(2)); a file system in memory keeps them."""
    for path in directory.glob("*/*"):
        with suppress(OSError), path.open("rb") as file:
            os.posix_fadvise(file.fileno(), 0, 0, os.POSIX_FADV_DONTNEED)
