"""Benchmark of keyed transactions of holdfast_client against the bare driver.

    python bench/client_library.py [--rounds 6] [--seconds 0.3] [--clients 4] [--statements 3] [--output FILE]

Creates a temporary cluster of three nodes. For each driver, the clients of one process run a transaction of single-row
inserts through the proxy, alternately with and without the library. The result is the ratio of throughput, as the mean
over the rounds with its 95 % confidence interval.
"""

from __future__ import annotations

import argparse
import asyncio
import json
import statistics
import sys
import time
import uuid
from collections.abc import AsyncIterator, Callable
from concurrent.futures import ThreadPoolExecutor
from contextlib import asynccontextmanager
from pathlib import Path
from typing import Any

import django
import sqlalchemy
from commit_tracking import format_ratio
from django.conf import settings
from django.db import connections, transaction
from psycopg.conninfo import conninfo_to_dict
from psycopg_pool import AsyncConnectionPool, ConnectionPool
from sqlalchemy.ext.asyncio import async_sessionmaker, create_async_engine
from sqlalchemy.orm import sessionmaker

from holdfast_lab.sandbox.startup import temporary_cluster

sys.path.insert(0, str(Path(__file__).resolve().parents[1] / "client/src"))
from holdfast_client import AsyncDatabase, Database

DRIVERS = ("psycopg", "psycopg-async", "sqlalchemy", "sqlalchemy-async", "django")
INSERT = "INSERT INTO bench_orders (item) VALUES ('tea')"


@asynccontextmanager
async def open_source(driver: str, dsn: str, size: int) -> AsyncIterator[tuple[Any, Callable[[], Any]]]:
    """Yield the source for the library, and the driver's own context manager for a transaction."""
    options: dict[str, Any] = conninfo_to_dict(dsn)
    if driver == "psycopg":
        with ConnectionPool(dsn, min_size=size) as pool:
            yield pool, pool.connection
    elif driver == "psycopg-async":
        async with AsyncConnectionPool(dsn, min_size=size, open=False) as async_pool:
            yield async_pool, async_pool.connection
    elif driver == "sqlalchemy":
        engine = sqlalchemy.create_engine("postgresql+psycopg://", connect_args=options, pool_size=size)
        yield (maker := sessionmaker(engine)), maker.begin
        engine.dispose()
    elif driver == "sqlalchemy-async":
        async_engine = create_async_engine("postgresql+psycopg://", connect_args=options, pool_size=size)
        yield (async_maker := async_sessionmaker(async_engine)), async_maker.begin
        await async_engine.dispose()
    else:
        database = {"ENGINE": "django.db.backends.postgresql", "NAME": options.pop("dbname"), "OPTIONS": options}
        settings.configure(DATABASES={"default": database})
        django.setup()
        yield "default", transaction.atomic


def build_calls(driver: str, source: Any, begin: Callable[[], Any], statements: int) -> list[Callable[[], Any]]:
    """Return a function that runs one bare transaction, and one that runs a keyed transaction."""
    statement = sqlalchemy.text(INSERT) if driver.startswith("sqlalchemy") else INSERT

    def work(tx: Any) -> dict[str, bool]:
        for _ in range(statements):
            (connections["default"].cursor() if driver == "django" else tx).execute(statement)
        return {"accepted": True}

    async def work_async(tx: Any) -> dict[str, bool]:
        for _ in range(statements):
            await tx.execute(statement)
        return {"accepted": True}

    def bare() -> None:
        with begin() as tx:
            work(tx)

    async def bare_async() -> None:
        async with begin() as tx:
            await work_async(tx)

    is_async = driver.endswith("async")
    keyed = AsyncDatabase(source).transaction()(work_async) if is_async else Database(source).transaction()(work)
    return [bare_async if is_async else bare, lambda: keyed.run(key=uuid.uuid4().hex, scope="bench")]


async def measure_tps(
    call: Callable[[], Any], threads: ThreadPoolExecutor | None, clients: int, seconds: float
) -> float:
    start_s = time.monotonic()
    counts = [0] * clients

    def repeat(client: int) -> None:
        while time.monotonic() < start_s + seconds:
            call()
            counts[client] += 1

    async def run_client(client: int) -> None:
        if threads is not None:
            await asyncio.wrap_future(threads.submit(repeat, client))
        while time.monotonic() < start_s + seconds:
            await call()
            counts[client] += 1

    await asyncio.gather(*map(run_client, range(clients)))
    return sum(counts) / (time.monotonic() - start_s)


async def compare(driver: str, dsn: str, arguments: argparse.Namespace) -> dict[str, Any]:
    rates: tuple[list[float], list[float]] = [], []
    async with open_source(driver, dsn, arguments.clients) as (source, begin):
        calls = build_calls(driver, source, begin, arguments.statements)
        with ThreadPoolExecutor(arguments.clients) as executor:
            threads = None if driver.endswith("async") else executor
            # The order bare, keyed, keyed, bare cancels a steady drift. The first round only warms up.
            for number in range(2 * arguments.rounds + 2):
                side = int(number % 4 in (1, 2))
                rates[side].append(await measure_tps(calls[side], threads, arguments.clients, arguments.seconds))
    bare = rates[0][1:]
    keyed = rates[1][1:]
    return {
        "bare_tps": round(statistics.mean(bare)),
        "keyed_tps": round(statistics.mean(keyed)),
        "ratio": format_ratio(bare, keyed),
    }


async def run(arguments: argparse.Namespace) -> dict[str, Any]:
    results = {}
    async with temporary_cluster(nodes=3, progress=lambda step: None) as cluster:
        async with AsyncConnectionPool(cluster.write_dsn, min_size=1, open=False) as pool:
            await AsyncDatabase(pool).install()
            async with pool.connection() as connection:
                await connection.execute("CREATE TABLE bench_orders (id bigserial PRIMARY KEY, item text)")
        for driver in DRIVERS:
            results[driver] = await compare(driver, cluster.write_dsn, arguments)
            print(driver, results[driver], flush=True)
    return results


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--rounds", type=int, default=6)
    parser.add_argument("--seconds", type=float, default=0.3, help="duration of each measurement")
    parser.add_argument("--clients", type=int, default=4)
    parser.add_argument("--statements", type=int, default=3, help="the application's statements per transaction")
    parser.add_argument("--output", type=Path, help="write the results to this file as JSON")
    arguments = parser.parse_args()
    results = asyncio.run(run(arguments))
    if arguments.output is not None:
        arguments.output.write_text(json.dumps(results, indent=2) + "\n")


if __name__ == "__main__":
    main()
