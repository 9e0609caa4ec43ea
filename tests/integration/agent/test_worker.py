"""Worker processes on a real server, used through the agent's route as a command uses them."""

from collections.abc import AsyncIterator
from pathlib import Path

import psutil
import pytest

from holdfast.agent import worker_service
from holdfast.agent.worker_service import WorkerService
from holdfast.api.agent_client import AgentUnavailableError
from holdfast.api.client import ClusterClient
from holdfast.api.service import WorkerEnvironment
from holdfast.api.worker import start_worker
from holdfast.core.model.errors import ConfigurationError, PostgresError
from holdfast.features.incident.capture.repository import StoredCapture
from holdfast.features.incident.reconcile.queries import KeyedTable
from holdfast.features.monitoring.advisor.fact_reader import FactReader
from holdfast.features.monitoring.advisor.proposal import is_covered
from holdfast.postgres.catalog import CatalogReader
from tests.support.agent.routes import NODE, serve_routes
from tests.support.postgres.fixtures import installation, lab, template
from tests.support.postgres.lab import Lab
from tests.support.proxy.cluster import until

__all__ = ["installation", "lab", "template"]  # fixtures

pytestmark = pytest.mark.live

ROWS = 5000


@pytest.fixture
async def cluster(lab: Lab, tmp_path: Path) -> AsyncIterator[ClusterClient]:
    instance = (await lab.primary("a")).instance
    await lab.execute("a", "CREATE TABLE orders (id int PRIMARY KEY, note text)")
    await lab.execute("a", f"INSERT INTO orders SELECT i, repeat('é', 50) || i FROM generate_series(1, {ROWS}) i")
    await lab.execute("a", "ANALYZE orders")
    service = WorkerService(lambda: WorkerEnvironment(instance.build_superuser_conninfo(), tmp_path))
    restricted = WorkerService(lambda: WorkerEnvironment(instance.build_superuser_conninfo(), tmp_path), read_only=True)
    async with serve_routes(tmp_path, service.route, restricted.route) as client:
        yield client
        await until(lambda: not list_workers())


def list_workers() -> list[psutil.Process]:
    children = psutil.process_iter(["ppid", "cmdline"])
    own_id = psutil.Process().pid
    return [p for p in children if p.info["ppid"] == own_id and "holdfast.agent.worker" in (p.info["cmdline"] or ())]


async def test_read_only_worker_reads_no_rows(cluster: ClusterClient) -> None:
    async with start_worker(cluster, NODE, read_only=True) as worker:
        with pytest.raises(ConfigurationError, match="KeyedTable needs the operator right"):
            await worker.open(KeyedTable, "postgres", "public", "orders")
        reader = await worker.open(FactReader, "postgres")
        assert await reader.describe_table("public", "none") is None


async def test_values_and_errors_keep_their_types(cluster: ClusterClient, lab: Lab) -> None:
    ((key,),) = await lab.execute(
        "a",
        "SELECT '1663/' || oid || '/' || pg_relation_filenode('orders') FROM pg_database WHERE datname = 'postgres'",
    )
    async with start_worker(cluster, NODE) as worker:
        with pytest.raises(PostgresError, match='database "none" does not exist'):
            await worker.open(CatalogReader, "none")
        catalog = await worker.open(CatalogReader, "postgres")
        assert (await catalog.list_databases())[int(key.split("/")[1])] == "postgres"
        assert await catalog.find_relation_names([key]) == {key: "postgres.public.orders"}
        with pytest.raises(ConfigurationError, match=r"table public\.none does not exist"):
            await worker.open(KeyedTable, "postgres", "public.none")
        table = await worker.open(KeyedTable, "postgres", "public.orders")
        notes = [("é" * 50 + str(number),) for number in range(1, ROWS + 1)]  # many chunks in each direction
        assert {(row["note"],) for row in await table.fetch_rows(["note"], notes)} == set(notes)
        reader = await worker.open(FactReader, "postgres")
        stats = await reader.describe_table("public", "orders")
        assert stats is not None
        assert is_covered(stats, ("id",))


async def test_worker_refuses_unlisted_classes_methods_and_arguments(cluster: ClusterClient) -> None:
    async with start_worker(cluster, NODE) as worker:
        with pytest.raises(ConfigurationError, match="does not provide Lab"):
            await worker.open(Lab, "postgres")
        with pytest.raises(ConfigurationError, match="not the name of a capture"):
            await worker.open(StoredCapture, "epoch-1/../..")
        with pytest.raises(ConfigurationError, match="does not provide _fetch"):
            await (await worker.open(CatalogReader, "postgres"))._fetch("SELECT 1")
        with pytest.raises(ConfigurationError, match="refused the arguments of find_relation_names"):
            await worker._exchange({"call": "find_relation_names", "arguments": {"keys": 1}})


async def test_worker_limit_and_killed_worker_are_reported(
    cluster: ClusterClient, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(worker_service, "MAX_WORKERS", 1)
    async with start_worker(cluster, NODE) as worker:
        catalog = await worker.open(CatalogReader, "postgres")
        with pytest.raises(AgentUnavailableError, match="too many commands"):
            async with start_worker(cluster, NODE):
                pass
        (process,) = list_workers()
        process.kill()
        with pytest.raises(AgentUnavailableError, match=f"lost the connection to the agent of {NODE}"):
            await catalog.list_databases()
