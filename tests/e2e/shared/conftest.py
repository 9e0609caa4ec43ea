"""One cluster per PostgreSQL version for all modules of this directory, which one worker runs in order.

Each module starts with an empty application database and the default policy, and sees only its own events. Epochs,
captures and reports of earlier modules remain. A test must undo any other change that it makes.
"""

import asyncio
import contextlib
import time
from collections.abc import AsyncIterator, Callable, Iterator
from dataclasses import dataclass
from pathlib import Path

import pytest

from holdfast.core.model.event import Event
from holdfast.core.model.node_report import NodeReport
from holdfast.ha.health_checks import CANNOT_PARTICIPATE, STALE_DATA, find_finding
from holdfast.postgres.installation import Installation
from holdfast_lab.sandbox.cluster import LocalCluster
from tests.support.e2e.fixtures import connect, current_leader, read_cluster_state, run_cluster, wait_until_healthy
from tests.support.e2e.scenarios import restore_default_policy, wait_for_report

PARAMETERS = {"shared_buffers": "64MB"}


@dataclass(frozen=True)
class SharedCluster:
    root: Path
    reset_at_ms: float
    epoch: int

    def is_visible(self, event: Event) -> bool:
        """Accept the module's events, and the one that names the primary with which it started."""
        return event.at_ms >= self.reset_at_ms or (event.kind, event.epoch) == ("epoch.serving", self.epoch)


@pytest.fixture(scope="package")
def find_cluster(request: pytest.FixtureRequest) -> Iterator[Callable[[Installation], Path]]:
    """Yield a function that returns the directory of a version's cluster. A failed test causes a new cluster."""
    current: dict[tuple[Path, int], Path] = {}
    with contextlib.ExitStack() as stack:

        def find(installation: Installation) -> Path:
            key = installation.bin_dir, request.session.testsfailed
            if key not in current:
                stack.close()
                current.clear()
                current[key] = stack.enter_context(run_cluster(installation, PARAMETERS))
            return current[key]

        yield find


@pytest.fixture(scope="module")
def shared(installation: Installation, find_cluster: Callable[[Installation], Path]) -> SharedCluster:
    return asyncio.run(_reset(find_cluster(installation)))


def _has_recovered(report: NodeReport) -> bool:
    """Return whether the alarms from the previous module's faults have cleared."""
    return report.dcs_connected and not report.alarm and not find_finding(report, CANNOT_PARTICIPATE | STALE_DATA)


async def _reset(root: Path) -> SharedCluster:
    cluster = LocalCluster.open(root)
    try:
        await wait_until_healthy(cluster)
        for node in cluster.nodes:
            await wait_for_report(cluster, node, _has_recovered)
        await restore_default_policy(cluster)
        async with await connect(cluster.superuser_dsn(await current_leader(cluster), "postgres")) as connection:
            await connection.execute("DROP DATABASE app WITH (FORCE)")
            await connection.execute("CREATE DATABASE app OWNER app")
            await cluster.wait_for_replay(connection)
        return SharedCluster(root, time.time() * 1000, (await read_cluster_state(cluster)).epoch)
    finally:
        await cluster.close()


@pytest.fixture(scope="module")
def running(shared: SharedCluster) -> Path:
    return shared.root


@pytest.fixture
async def cluster(shared: SharedCluster, monkeypatch: pytest.MonkeyPatch) -> AsyncIterator[LocalCluster]:
    opened = LocalCluster.open(shared.root)
    read_all = opened.events

    async def read_own() -> tuple[Event, ...]:
        return tuple(filter(shared.is_visible, await read_all()))

    monkeypatch.setattr(opened, "events", read_own)
    try:
        await wait_until_healthy(opened)
        yield opened
    finally:
        await opened.close()
