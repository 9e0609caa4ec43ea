"""The timeout of commands that wait for nodes."""

import asyncio
from types import SimpleNamespace
from typing import cast

import pytest

from holdfast.api.client import ClusterClient
from holdfast.api.node_progress import timeout_when_stalled


async def test_wait_lasts_until_replay_stops_advancing() -> None:
    positions = [1, 2, 3, 4, 4, 5]

    async def fetch(node: str) -> dict[str, object]:
        return {node: SimpleNamespace(observed_state="starting", progress=None, replay_lsn=positions.pop(0))}

    cluster = SimpleNamespace(fetch_required_reports=fetch, timeouts=SimpleNamespace(local_start_timeout_ms=2))
    with pytest.raises(TimeoutError):
        async with timeout_when_stalled(cast(ClusterClient, cluster), "n1"):
            await asyncio.Event().wait()
    assert positions == [5]
