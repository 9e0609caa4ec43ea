import asyncio
import shutil
import tempfile
from collections.abc import AsyncIterator, Callable, Iterator
from pathlib import Path

import pytest

from holdfast.core.model.cluster_state import NodeState
from holdfast.proxy.net.loop import new_event_loop
from holdfast.proxy.net.reactor import Reactor
from holdfast_lab.sandbox.prerequisites import find_server_user
from tests.support.installations import oldest_and_newest, readable, version_id
from tests.support.ports import free_port
from tests.support.proxy.cluster import Cluster, Pair
from tests.support.proxy.servers import PASSWORD, USER, Server


def pytest_asyncio_loop_factories(item: pytest.Item) -> dict[str, Callable[[], asyncio.AbstractEventLoop]]:
    """Run all tests in the proxy's event loop, and the transport tests also in the standard one."""
    ours: dict[str, Callable[[], asyncio.AbstractEventLoop]] = {"ours": new_event_loop}
    return (
        {**ours, "plain": asyncio.SelectorEventLoop} if item.path.name in ("test_streams.py", "test_tls.py") else ours
    )


def new_home() -> Path:
    """Create a directory that the server's OS user can access, which pytest's tmp_path is not."""
    home = Path(tempfile.mkdtemp(prefix="holdfast-proxy-"))
    home.chmod(0o755)
    user = find_server_user()
    if user is not None:
        shutil.chown(home, user)
    return home


with_oldest_and_newest = pytest.mark.parametrize(
    "bin_dir", oldest_and_newest(), ids=version_id, indirect=True, scope="session"
)


@pytest.fixture(scope="session", params=oldest_and_newest()[-1:], ids=version_id)
def bin_dir(request: pytest.FixtureRequest) -> Path:
    """Return the newest PostgreSQL. Version-dependent tests add the oldest with `with_oldest_and_newest`."""
    return readable(request.param).bin_dir


@pytest.fixture(scope="session")
def template(bin_dir: Path) -> Iterator[Server]:
    """Provide a stopped server with the test roles and a table."""
    home = new_home()
    server = Server(home, "template", bin_dir)
    try:
        server.init()
        server.start()
        server.query(f"create role {USER} login password '{PASSWORD}' in role pg_signal_backend")
        server.query("create role trusted login superuser")
        server.query("create role other login password 'other password'")
        server.query(f"create database app owner {USER}")
        server.query("create table ledger as select 1 as account, 0 as balance", "app")
        server.query(f"alter table ledger owner to {USER}", "app")
        server.stop()
        yield server
    finally:
        server.kill()
        shutil.rmtree(home)


ServerMaker = Callable[..., Server]


@pytest.fixture
def make_server(template: Server) -> Iterator[ServerMaker]:
    """Start copies of the template: ``make_server("n1")``, ``make_server("n2", follows=n1)``."""
    home = new_home()
    servers: list[Server] = []

    def make(name: str, follows: Server | None = None) -> Server:
        server = Server(home, name, template.bin_dir)
        server.copy(template)
        if follows is not None:
            server.follow(follows)
        servers.append(server)
        server.start()
        return server

    yield make
    for server in servers:
        server.kill()
    shutil.rmtree(home)


@pytest.fixture(scope="session")
def shared_primary(template: Server) -> Iterator[Server]:
    """Provide one primary with pgbench tables, shared by all non-destructive tests."""
    home = new_home()
    server = Server(home, "n1", template.bin_dir)
    try:
        server.copy(template)
        server.start()
        server.run("pgbench", "-i", "-q", "-s", "2", "-h", str(home), "-p", str(server.port), "-U", USER, "app")
        yield server
    finally:
        server.kill()
        shutil.rmtree(home)


@pytest.fixture
async def cluster(tmp_path: Path) -> AsyncIterator[Cluster]:
    made = Cluster(tmp_path)
    yield made
    await made.close()


@pytest.fixture
async def running_cluster(cluster: Cluster, shared_primary: Server) -> Cluster:
    """Start a proxy in front of the shared primary."""
    await cluster.serve(shared_primary, 1)
    await cluster.start()
    return cluster


@pytest.fixture
async def reactor() -> AsyncIterator[Reactor]:
    reactor = Reactor()
    reactor.open()
    yield reactor
    reactor.close()


@pytest.fixture
def unused_port() -> int:
    return free_port()


@pytest.fixture
async def pair(cluster: Cluster, make_server: ServerMaker) -> Pair:
    n1 = await asyncio.to_thread(make_server, "n1")
    n2 = await asyncio.to_thread(make_server, "n2", n1)
    await asyncio.to_thread(n1.wait_for, "select exists (select from pg_stat_replication where state = 'streaming')")
    await cluster.serve(n1, 1)
    await cluster.record(n2, NodeState.STANDBY, 1)
    return Pair(cluster, n1, n2, await cluster.start())
