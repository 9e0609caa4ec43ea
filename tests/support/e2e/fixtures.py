"""A local cluster per PostgreSQL version and test module. Each test starts with the cluster healthy."""

import asyncio
import contextlib
import functools
import os
import sys
from collections.abc import AsyncGenerator, AsyncIterator, Callable, Generator, Iterator, Mapping
from pathlib import Path
from typing import Any

import psutil
import psycopg
import pytest

from holdfast.core.model.cluster_state import ClusterState
from holdfast.core.model.dcs_keys import DcsKeys
from holdfast.core.model.event import Event
from holdfast.dcs.interface import KeyPut, WatchEvent, WatchResync
from holdfast.postgres.installation import Installation
from holdfast.postgres.session import ClosableConnection
from holdfast_lab.sandbox.cluster import LocalCluster
from holdfast_lab.sandbox.layout import remove_cluster
from holdfast_lab.sandbox.prerequisites import find_server_user, make_temporary_root
from tests.support.installations import oldest_and_newest, readable, version_id
from tests.support.ports import next_window
from tests.support.tiers import runs_full_tier
from tools.launcher.building import build, has_compiler
from tools.launcher.environment import LauncherError

TIMEOUT_S = 120.0


@pytest.fixture(scope="session", autouse=True)
def compiled_proxy(pytestconfig: pytest.Config) -> None:
    """Compile the proxy for the full tier. The quick tier and single tests use a cached build, or the sources."""
    if (error := _compile_proxy(pytestconfig)) is not None:
        raise error


@pytest.hookimpl(wrapper=True, tryfirst=True)
def pytest_runtest_protocol(item: pytest.Item) -> Generator[None, object, object]:
    """Do the work of `compiled_proxy` before the first test's timeout begins, which it would use up on a slow host."""
    if "compiled_proxy" in getattr(item, "fixturenames", ()):
        _compile_proxy(item.config)
    return (yield)


@functools.cache
def _compile_proxy(config: pytest.Config) -> LauncherError | None:
    try:
        if runs_full_tier(config) and has_compiler():
            build(sys.prefix)
    except LauncherError as error:
        return error
    return None


@pytest.fixture(scope="module", params=oldest_and_newest(), ids=version_id)
def installation(request: pytest.FixtureRequest) -> Installation:
    return readable(request.param)


@pytest.fixture(scope="module")
def parameters() -> Mapping[str, str]:
    """PostgreSQL parameters. A module overrides this fixture to set some."""
    return {}


@pytest.fixture(scope="module")
def running(installation: Installation, parameters: Mapping[str, str]) -> Iterator[Path]:
    with run_cluster(installation, parameters) as root:
        yield root


@contextlib.contextmanager
def run_cluster(
    installation: Installation,
    parameters: Mapping[str, str],
    *,
    tls: bool = False,
    witness: bool = False,
    nodes: int = 3,
    **backup: Any,
) -> Iterator[Path]:
    """Yield the directory of a running cluster, and remove it on exit."""
    next_window()
    os.environ["HOLDFAST_PG_BINDIR"] = str(installation.bin_dir)
    try:
        root = make_temporary_root(nodes, find_server_user())
        cluster = LocalCluster.create(
            root, nodes=nodes, temporary=True, parameters=parameters, tls=tls, witness=witness, backup=backup
        )
    finally:
        del os.environ["HOLDFAST_PG_BINDIR"]

    async def serve() -> None:
        await cluster.wait_until_serving(lambda step: None)
        await cluster.close()

    try:
        cluster.start()
        asyncio.run(serve())
        yield cluster.layout.root
    finally:
        asyncio.run(cluster.stop())
        remove_cluster(cluster.layout)


@pytest.fixture
async def cluster(running: Path) -> AsyncIterator[LocalCluster]:
    opened = LocalCluster.open(running)
    try:
        await wait_until_healthy(opened)
        async with asyncio.timeout(TIMEOUT_S):  # an agent that the previous test froze is still reconnecting
            while not all(r and r.dcs_connected for r in (await opened.fetch_reports()).values()):  # noqa: ASYNC110
                await asyncio.sleep(0.05)
        yield opened
    finally:
        await opened.close()


async def wait_until_healthy(cluster: LocalCluster) -> None:
    """Wait until the primary serves and all standbys stream. On timeout, fail with reports, events and logs."""
    if await cluster.wait_until_healthy(TIMEOUT_S):
        return
    reports = "\n".join(f"{name}: {report}" for name, report in (await cluster.fetch_reports()).items())
    events = "\n".join(map(str, (await cluster.events())[-60:]))
    logs = "\n".join(_log_tail(path) for path in sorted(cluster.layout.root.rglob("*.log")))
    raise AssertionError(f"cluster is not healthy: {await cluster.read_cluster_state()}\n{reports}\n{events}\n{logs}")


def _log_tail(path: Path) -> str:
    return f"== {path}\n" + "\n".join(path.read_text(errors="replace").splitlines()[-25:])


async def wait_for_events(cluster: LocalCluster, wanted: Callable[[tuple[Event, ...]], object]) -> tuple[Event, ...]:
    """Poll the event log until it satisfies ``wanted``, and return it. Agents write their events asynchronously."""
    async with asyncio.timeout(TIMEOUT_S):
        while not wanted(events := await cluster.events()):  # noqa: ASYNC110  # polling
            await asyncio.sleep(0.05)
    return events


async def read_cluster_state(cluster: LocalCluster) -> ClusterState:
    state = await cluster.read_cluster_state()
    assert state is not None
    return state


async def current_leader(cluster: LocalCluster) -> str:
    leader = (await read_cluster_state(cluster)).leader
    assert leader is not None
    return leader.node


def other_node(cluster: LocalCluster, *excluded: str) -> str:
    return next(n for n in cluster.nodes if n not in excluded)


async def connect(dsn: str) -> psycopg.AsyncConnection[tuple[object, ...]]:
    return await ClosableConnection.connect(dsn, autocommit=True)


async def watch(cluster: LocalCluster, prefix: str) -> AsyncGenerator[WatchEvent]:
    """Yield the changes under a DCS prefix."""
    async for change in cluster.dcs().watch(prefix):
        yield change


async def watch_cluster_state(cluster: LocalCluster) -> AsyncGenerator[ClusterState]:
    """Yield the current cluster state and every later version."""
    async for change in watch(cluster, DcsKeys(cluster.name).cluster_state):
        entries = change.snapshot.entries if isinstance(change, WatchResync) else ()
        if isinstance(change, KeyPut):
            entries = (change.entry,)
        for entry in entries:
            yield ClusterState.from_json(entry.value)


def children_named(process: psutil.Process, word: str) -> list[psutil.Process]:
    """Return the children whose name or process title contains ``word``, ignoring those that exit meanwhile."""
    children = []
    for child in process.children():
        with contextlib.suppress(psutil.NoSuchProcess):
            if word in " ".join([child.name(), *child.cmdline()]):
                children.append(child)
    return children
