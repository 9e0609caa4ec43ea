"""A pair of local regions."""

from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from typing import Any

import pytest

from holdfast.features.region.operations import add_region
from holdfast.postgres.installation import Installation
from holdfast_lab.sandbox.cluster import LocalCluster
from holdfast_lab.sandbox.companion import open_standby_region
from holdfast_lab.sandbox.startup import temporary_cluster
from tests.support.e2e.fixtures import wait_until_healthy
from tests.support.ports import next_window


@asynccontextmanager
async def region_pair(nodes: int = 3, **options: Any) -> AsyncIterator[tuple[LocalCluster, LocalCluster]]:
    """Yield the healthy regions ``main`` and ``dr``, and remove them. ``options`` go to `temporary_cluster`."""
    next_window()
    async with temporary_cluster(nodes=nodes, progress=print, **options) as home, open_standby_region(home) as standby:
        await wait_until_healthy(home)
        await add_region(home, standby, print)
        await standby.wait_until_proxy_ready()
        yield home, standby


@pytest.fixture
async def regions(
    installation: Installation, monkeypatch: pytest.MonkeyPatch
) -> AsyncIterator[tuple[LocalCluster, LocalCluster]]:
    monkeypatch.setenv("HOLDFAST_PG_BINDIR", str(installation.bin_dir))
    async with region_pair() as pair:
        yield pair
