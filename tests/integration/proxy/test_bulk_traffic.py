"""Many narrow rows in both directions: the results, and the number of frames that the proxy handles."""

from typing import Any

import psycopg
import pytest

from holdfast.core.pgwire.frames import Frame, FrameDecoder
from tests.support.proxy.cluster import Cluster
from tests.support.proxy.servers import Server

pytestmark = pytest.mark.live

ROW_COUNT = 20_000
FRAMES_PER_READ_MAX = 20
"""More than the workload has messages other than rows in any read."""


async def run_workload(dsn: str) -> list[object]:
    """Send a CopyData message for each row, and return the rows as COPY and SELECT deliver them."""
    results: list[object] = []
    async with await psycopg.AsyncConnection[Any].connect(dsn) as connection:
        cursor = connection.cursor()
        await cursor.execute("CREATE TEMP TABLE narrow (n int) ON COMMIT DROP")
        async with cursor.copy("COPY narrow FROM STDIN") as copy_in:
            for number in range(ROW_COUNT):
                await copy_in.write(b"%d\n" % number)
        async with cursor.copy("COPY narrow TO STDOUT") as copy_out:
            results += [bytes(row) async for row in copy_out]
        await cursor.execute("SELECT n FROM narrow ORDER BY n")
        results += await cursor.fetchall()
    return results


@pytest.mark.parametrize("pooling", ["session", "transaction"])
async def test_narrow_rows_arrive_unchanged_without_a_frame_for_each(
    cluster: Cluster, shared_primary: Server, pooling: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    await cluster.serve(shared_primary, 1)
    await cluster.start(pool_mode=pooling)
    expected = await run_workload(cluster.dsn(port=str(shared_primary.port)))
    frame_counts = []
    feed = FrameDecoder.feed

    def count_frames(decoder: FrameDecoder, data: bytes) -> tuple[bytes, list[Frame]]:
        buffer, frames = feed(decoder, data)
        if decoder._streamable:  # the others decode the results of the proxy's own queries
            frame_counts.append(len(frames))
        return buffer, frames

    monkeypatch.setattr(FrameDecoder, "feed", count_frames)
    assert await run_workload(cluster.dsn()) == expected
    assert len(expected) == 2 * ROW_COUNT
    assert max(frame_counts) <= FRAMES_PER_READ_MAX
