"""The backup schedule of a running cluster."""

from collections.abc import Iterator
from pathlib import Path

import pytest

from holdfast.api.requests import send_request
from holdfast.postgres.installation import Installation
from holdfast_lab.sandbox.cluster import LocalCluster
from tests.support.backup.commands import run_json, suspend_engine, wait_for_summary
from tests.support.e2e.fixtures import current_leader, run_cluster, wait_for_events


@pytest.fixture(scope="module")
def running(installation: Installation) -> Iterator[Path]:
    with run_cluster(installation, {}, scheduled=True) as root:
        yield root


async def test_new_primary_repeats_an_interrupted_backup_and_a_standby_tests_it(cluster: LocalCluster) -> None:
    former = await current_leader(cluster)
    await send_request(cluster, "/policy", {"backup_start_delay_s": 0})
    await suspend_engine(cluster, former)
    await cluster.kill_postgres(former)
    summary = await wait_for_summary(cluster, lambda s: s.last_tested and s.expired_ms and not s.attempts)
    events = await wait_for_events(cluster, lambda events: any(event.kind == "backup.verified" for event in events))
    leader = await current_leader(cluster)
    assert [event.source for event in events if event.kind == "backup.done"] == [leader]
    assert [event.source == leader for event in events if event.kind == "backup.verified"] == [False]
    async with cluster.http().get(f"{cluster.api_url(leader)}/metrics") as response:
        assert '\nholdfast_backup_timestamp_seconds{type="full"} ' in await response.text()

    await cluster.stop()
    listing = await run_json(cluster, "backup", "list")
    assert ([entry["state"] for entry in listing["backups"]], listing["incomplete"]) == (["verified"], [])
    assert listing["backups"][0]["verification"]["restore_ms"] == summary.restore_duration_ms
