"""An upgrade's statements in the agent's worker."""

import asyncio

import pytest

from holdfast.api.client import ClusterClient
from holdfast.api.worker import start_worker
from holdfast.features.upgrade.inspection import CopySource
from holdfast.system.tasks import cancel_and_wait
from tests.integration.agent.test_worker import cluster
from tests.support.agent.routes import NODE
from tests.support.postgres.fixtures import installation, lab, template
from tests.support.postgres.lab import Lab

__all__ = ["cluster", "installation", "lab", "template"]
pytestmark = pytest.mark.live


async def test_disconnect_cancels_the_running_statement(cluster: ClusterClient, lab: Lab) -> None:
    async def mark_wal() -> None:
        async with start_worker(cluster, NODE) as worker:
            source = await worker.open(CopySource, "postgres")
            await source.mark_wal()

    await lab.servers[0].set_quorum(None)  # commits wait indefinitely
    waiting = "SELECT FROM pg_stat_activity WHERE wait_event = 'SyncRep'"
    call = asyncio.create_task(mark_wal())
    await lab.until_rows("a", waiting)
    await cancel_and_wait(call)
    await lab.until_rows("a", waiting, present=False)
