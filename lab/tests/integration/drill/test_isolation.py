"""The list-append workload and its checker against a real PostgreSQL, whose isolation levels are known."""

import asyncio
from pathlib import Path

import pytest

from holdfast_lab.drill.isolation.anomalies import AnomalyKind
from holdfast_lab.drill.isolation.checker import Order, find_anomalies
from holdfast_lab.drill.isolation.guarantees import Level
from holdfast_lab.drill.isolation.workload import Access, ListClient, ListStore, find_stalled
from holdfast_lab.drill.soak.context import SoakResult
from holdfast_lab.drill.soak.lists import check_lists
from tests.support.drill.servers import Server

pytestmark = pytest.mark.live


def find_kinds(store: ListStore) -> set[AnomalyKind]:
    return {anomaly.kind for anomaly in find_anomalies(store.history, Order.REAL_TIME)}


async def run_clients(dsn: str, level: Level, transactions: int, awaited: set[AnomalyKind]) -> ListStore:
    store = ListStore(level, seed=1)
    await store.create(dsn)
    clients = [ListClient(store, dsn, Access.PRIMARY, pause_s=0.001) for _ in range(10)]
    async with asyncio.TaskGroup() as group:
        tasks = [group.create_task(client.run()) for client in clients]
        while len(store.history) < transactions or not awaited <= find_kinds(store):
            assert await find_stalled(clients) == []
        for task in tasks:
            task.cancel()
    return store


async def test_each_level_of_postgresql_shows_exactly_its_anomalies(open_path: Path, bin_dir: Path) -> None:
    server = Server(open_path, "n1", bin_dir)
    server.init()
    result = SoakResult("", 1, [])
    try:
        await server.start()
        weak = await run_clients(server.dsn, Level.READ_COMMITTED, 300, {AnomalyKind.G_SINGLE, AnomalyKind.LOST_UPDATE})
        snapshot = await run_clients(server.dsn, Level.REPEATABLE_READ, 1000, {AnomalyKind.G2})
        serializable = await run_clients(server.dsn, Level.SERIALIZABLE, len(snapshot.history), set())
        for store in (weak, snapshot, serializable):
            await check_lists(store, server.dsn, result, open_path)
        assert find_kinds(snapshot) == {AnomalyKind.G2}
        assert find_kinds(serializable) == set()
        assert (result.problems, result.lost) == ([], 0)

        await server.sql(f"DELETE FROM {serializable.table} WHERE id = 0")
        await check_lists(serializable, server.dsn, result, open_path)
        assert result.lost > 0
        assert any("lost append" in problem for problem in result.problems)
    finally:
        server.kill()
