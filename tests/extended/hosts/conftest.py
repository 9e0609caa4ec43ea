"""Fixtures of the tests that run on the test bed."""

import os
from collections.abc import AsyncIterator, Iterator

import pytest

from holdfast_lab.drill.hosts.cluster import HostCluster, host_cluster
from holdfast_lab.drill.hosts.namespaces import private_network


@pytest.fixture(autouse=True)
def network() -> Iterator[None]:
    if os.geteuid() != 0:
        pytest.skip("the hosts have several users, which requires root")
    with private_network():
        yield


@pytest.fixture
async def cluster(network: None) -> AsyncIterator[HostCluster]:
    """Provide a new, healthy cluster of three hosts. The output of a failed test includes their logs."""
    async with host_cluster(progress=print) as cluster:
        yield cluster
        print(cluster.bed.format_logs(80))
