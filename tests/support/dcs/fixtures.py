import itertools
from collections.abc import AsyncIterator, Callable, Iterator
from pathlib import Path

import pytest

from holdfast.core.config.settings import DcsSettings
from holdfast.core.config.timeouts import Timeouts
from holdfast.dcs.etcd import EtcdDcs
from holdfast.dcs.interface import WatchEvent
from holdfast_lab.sandbox.etcd_installation import EtcdInstallation, find_etcd
from tests.support.dcs.harness import DcsHarness, EtcdHarness, EtcdProcess, MemoryHarness, Watcher
from tests.support.ports import free_port

_clusters = itertools.count(1)


@pytest.fixture(scope="session")
def installation() -> EtcdInstallation:
    return find_etcd()


@pytest.fixture(scope="session")
def shared_etcd(installation: EtcdInstallation, tmp_path_factory: pytest.TempPathFactory) -> Iterator[EtcdProcess]:
    """Run one etcd for the session; tests are isolated by their cluster's key prefix."""
    process = EtcdProcess(installation, tmp_path_factory.mktemp("etcd"))
    try:
        process.start()
        yield process
    finally:
        process.stop()


@pytest.fixture
def own_etcd(installation: EtcdInstallation, tmp_path: Path) -> Iterator[EtcdProcess]:
    """Run a dedicated etcd that the test may freeze, fill or restore."""
    process = EtcdProcess(installation, tmp_path)
    try:
        process.start()
        yield process
    finally:
        process.stop()


@pytest.fixture
def three_members(installation: EtcdInstallation, tmp_path: Path) -> Iterator[list[EtcdProcess]]:
    ports = {f"m{i}": free_port() for i in range(3)}
    members = ",".join(f"{name}=http://127.0.0.1:{port}" for name, port in ports.items())
    processes = []
    for name, port in ports.items():
        peer = f"http://127.0.0.1:{port}"
        directory = tmp_path / name
        directory.mkdir()
        extra = (
            f"--name={name}",
            f"--listen-peer-urls={peer}",
            f"--initial-advertise-peer-urls={peer}",
            f"--initial-cluster={members}",
            "--initial-cluster-token=three",
        )
        processes.append(EtcdProcess(installation, directory, extra=extra))
    try:
        for process in processes:
            process.spawn()
        for process in processes:
            process.wait_until_healthy()
        yield processes
    finally:
        for process in processes:
            process.stop()


@pytest.fixture
def cluster() -> str:
    return f"test{next(_clusters)}"


@pytest.fixture(params=["memory", pytest.param("etcd", marks=pytest.mark.live)])
async def harness(request: pytest.FixtureRequest, cluster: str) -> AsyncIterator[DcsHarness]:
    instance: DcsHarness
    if request.param == "memory":
        instance = MemoryHarness(cluster)
    else:
        instance = EtcdHarness(cluster, request.getfixturevalue("shared_etcd"))
    yield instance
    await instance.close()


@pytest.fixture
async def watching() -> AsyncIterator[Callable[[AsyncIterator[WatchEvent]], Watcher]]:
    """Provide a factory of watchers that are closed after the test."""
    watchers: list[Watcher] = []

    def start(changes: AsyncIterator[WatchEvent]) -> Watcher:
        watchers.append(Watcher(changes))
        return watchers[-1]

    yield start
    for watcher in watchers:
        await watcher.close()


@pytest.fixture
async def etcd_client(cluster: str) -> AsyncIterator[Callable[..., EtcdDcs]]:
    """Provide a factory of etcd clients that are closed after the test."""
    clients: list[EtcdDcs] = []

    def make(settings: DcsSettings, timeouts: Timeouts | None = None) -> EtcdDcs:
        clients.append(EtcdDcs(settings, cluster, timeouts or Timeouts()))
        return clients[-1]

    yield make
    for dcs in clients:
        await dcs.close()
