"""The promotion of a region whose relay reads the other region's archive from S3."""

import asyncio
from collections.abc import AsyncIterator
from pathlib import Path
from typing import Any

import psutil
import pytest

from holdfast.core.model.archive import FallbackState
from holdfast.core.model.errors import HoldfastError
from holdfast.features.region import operations
from holdfast_lab.sandbox.cluster import LocalCluster
from holdfast_lab.sandbox.layout import PROXY_NAME
from holdfast_lab.sandbox.s3_server import run_s3_server
from tests.extended.features.region.test_backups import wait_on_all_nodes
from tests.extended.features.region.test_commands import Pair, query
from tests.support.backup.commands import run_json
from tests.support.e2e.fixtures import read_cluster_state
from tests.support.e2e.scenarios import frozen, process_of, wait_for_report
from tests.support.features.region.pairs import region_pair

pytestmark = [pytest.mark.live, pytest.mark.exclusive, pytest.mark.timeout(400)]


@pytest.fixture
async def regions(tmp_path: Path) -> AsyncIterator[Pair]:
    async with run_s3_server(tmp_path) as s3, region_pair(backup=s3.settings) as pair:
        await query(pair[0], "CREATE TABLE orders (id int)")
        await run_json(pair[0], "backup", "create")
        yield pair


async def archive_row(home: LocalCluster, number: int) -> None:
    await query(home, f"INSERT INTO orders VALUES ({number})")
    await run_json(home, "backup", "mark", f"row{number}")


async def test_promotion_waits_for_archived_wal_that_the_relay_has_not_noticed(
    regions: Pair, monkeypatch: pytest.MonkeyPatch
) -> None:
    home, standby = regions
    relay = str((await read_cluster_state(standby)).relay)
    (s3,) = (child for child in psutil.Process().children() if child.name() == "weed")
    fence = operations._fence

    async def wait_for(state: FallbackState) -> None:
        await wait_for_report(standby, relay, lambda r: bool(r.archive_fallback and r.archive_fallback.state is state))

    async def archive_and_fence(*arguments: Any) -> str:
        await wait_for(FallbackState.EXHAUSTED)
        async with frozen(process_of(standby, relay)):
            await archive_row(home, 2)
            fencing = await fence(*arguments)
            s3.suspend()
        return fencing

    async with frozen(process_of(home, PROXY_NAME)):
        await archive_row(home, 1)
        await wait_on_all_nodes(standby, "count(*) = 1 FROM orders")
        with monkeypatch.context() as patch:
            patch.setattr(operations, "_fence", archive_and_fence)
            with pytest.raises(HoldfastError, match=r"may have commits that dr lacks.*--skip-archive"):
                await operations.promote_region(standby, print, force=True)
        async with asyncio.timeout(5):  # S3 has not responded since the relay reported `exhausted`
            await wait_for(FallbackState.UNAVAILABLE)
        with pytest.raises(HoldfastError, match="--skip-archive"):
            await operations.promote_region(standby, print, dry_run=True)
        assert (await operations.promote_region(standby, print, dry_run=True, skip_archive=True)).warnings
        s3.resume()
        await wait_for_report(standby, relay, lambda r: bool(r.archive_fallback and not r.archive_fallback.error))
        assert not (await operations.promote_region(standby, print)).warnings
    assert await query(standby, "SELECT id FROM orders ORDER BY 1") == [(1,), (2,)]
