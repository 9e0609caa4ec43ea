"""After each kind of failover, ``status`` has at most one cause, and it names the former primary."""

import asyncio
import contextlib
import json
import signal
from collections.abc import Callable, Iterator
from typing import Any

import pytest

from holdfast_lab.drill.hosts.cluster import HostCluster, host_cluster
from holdfast_lab.drill.hosts.probes import wait_until
from holdfast_lab.drill.hosts.volumes import VOLUME_DIR, FrozenVolume, Volume, VolumeKind, fill_volume
from holdfast_lab.sandbox.processes import ProcessHandle, find_descendants
from tests.support.volumes import private_mounts

pytestmark = [pytest.mark.live, pytest.mark.timeout(900)]

OLD = "n1"
SAMPLES = 12
"""The number of consecutive calls of ``status``, which outlast the periodic checks and rehearsals."""
INTERVAL_S = 2

type Fault = Callable[[HostCluster, contextlib.ExitStack], object]


def signal_server(cluster: HostCluster, number: signal.Signals) -> None:
    postmaster = cluster.postmaster(OLD)
    assert postmaster is not None
    children = map(ProcessHandle.from_pid, find_descendants(postmaster.pid))
    for process in filter(None, (postmaster, *children)):
        process.send_signal(number)


def stall_storage(cluster: HostCluster, repairs: contextlib.ExitStack) -> None:
    repairs.callback(FrozenVolume(cluster.hosts[OLD].path(VOLUME_DIR)).thaw)


FAULTS: dict[str, tuple[Fault, str, VolumeKind | None]] = {
    "crash": (lambda cluster, _: signal_server(cluster, signal.SIGKILL), "dead", None),
    "hang": (lambda cluster, _: signal_server(cluster, signal.SIGSTOP), "hung", None),
    "power": (lambda cluster, _: cluster.hosts[OLD].power_off(), "unreachable", None),
    "link": (lambda cluster, _: cluster.hosts[OLD].disconnect(), "unreachable", None),
    "stall": (stall_storage, "storage stalled", VolumeKind.FREEZABLE),
    "full": (lambda cluster, _: fill_volume(cluster.hosts[OLD].path(VOLUME_DIR)), "disk full", VolumeKind.SMALL),
}


@pytest.fixture(autouse=True)
def mounts() -> Iterator[None]:
    with private_mounts():
        yield


async def read_status(cluster: HostCluster) -> dict[str, Any]:
    status: dict[str, Any] = json.loads((await cluster.holdfast("status", "--json")).stdout)
    return status


@pytest.mark.parametrize("name", FAULTS)
async def test_status_has_one_cause_and_tells_the_failure(name: str) -> None:
    inject, state, volume_kind = FAULTS[name]
    volumes = {OLD: Volume(volume_kind, 600)} if volume_kind else {}
    async with host_cluster(progress=print, volumes=volumes) as cluster:
        assert await cluster.require_serving_primary("inject the fault") == OLD

        async def has_successor() -> bool:
            return await cluster.find_serving_primary() not in (None, OLD)

        with contextlib.ExitStack() as repairs:
            await asyncio.to_thread(inject, cluster, repairs)
            assert await wait_until(has_successor, 120, interval_s=1)
            seen = set()
            for _ in range(SAMPLES):
                await asyncio.sleep(INTERVAL_S)
                status = await read_status(cluster)
                serious = [finding for finding in status["findings"] if finding["severity"] in ("alarm", "error")]
                seen.add(tuple("{subject}: {message} [{code}]".format(**finding) for finding in serious))
            print(name, status["story"], seen)

    assert f"the failure of the primary {OLD} ({state})" in status["story"]["failure"]
    assert [causes for causes in seen if len(causes) > 1 or (causes and OLD not in causes[0])] == []
