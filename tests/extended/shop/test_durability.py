"""The failures of the order queue and of the archive that the shop's drills do not cause."""

import asyncio
import dataclasses
import errno
import gzip
import os
import signal
from typing import Any

import psycopg
import pytest
from redis.asyncio import Redis

from shop import order_queue, pools, retention
from shop.settings import settings
from shop_drills.database_faults import wait_for_rows
from shop_drills.deployment import PROVIDERS, PROXIES, deploy, wait_for
from shop_drills.load import Reply
from shop_drills.trial import Trial

pytestmark = [pytest.mark.live, pytest.mark.timeout(600)]


async def test_queued_and_repeated_requests_have_one_final_result() -> None:
    async def order(key: str, items: dict[int, int], via: str = "app1") -> Reply:
        return await trial.checkout(items, key=key, customer="ada", via=via, timeout_s=120)

    async def is_drained() -> bool:
        return bool(await queue.lrange(order_queue.WAITING, 0, -1) == [b"malformed"])

    async def has_stopped() -> bool:
        return not shop.is_running("worker1")

    queue: Any
    async with deploy(print) as shop, Redis.from_url(shop.url("queue")) as queue:
        await shop.reset(("app2", *PROVIDERS))  # app2 has no queue
        shop.components += ("queue",)
        await shop.start("queue", "app1")
        async with Trial(shop) as trial:
            await trial.set_stock(9, 0)
            first = (await order("first", {1: 1}, "app2")).json()
            primary = await shop.primary()
            blocker = await psycopg.AsyncConnection.connect(await shop.cluster.reader_dsn(primary))
            await blocker.execute("LOCK TABLE products")
            interrupted = trial.start(order("failover", {4: 1}))
            await wait_for_rows(shop, primary, "the checkout", "SELECT 1 FROM pg_locks WHERE NOT granted")
            await shop.kill_primary()
            await blocker.close()
            assert "order_id" in (await interrupted).json()

            await shop.kill(*PROXIES)
            await queue.rpush(order_queue.WAITING, "malformed")
            carts = [("first", {1: 1}), ("first", {1: 2}), ("sold-out", {2: 1, 9: 1}), ("new", {3: 1}), ("new", {3: 1})]
            urls = [reply.json()["status_url"] for reply in await asyncio.gather(*(order(*cart) for cart in carts))]
            await queue.config_set("appendfsync", "everysec")
            assert (await order("refused", {5: 1})).outcome == "503 queue_not_durable"
            await shop.start(*PROXIES)
            new = (await order("new", {3: 1})).json()
            await shop.start("worker1")
            await wait_for(is_drained, "the queue to drain")
            assert [(await trial.get(url, via="app1", headers={"X-Customer": "ada"})).json() for url in urls] == [
                {"status": "placed", **first},
                {"status": "rejected", "code": "idempotency_key_reused"},
                {"status": "rejected", "code": "out_of_stock"},
                *[{"status": "placed", **new}] * 2,
            ]
            assert (await trial.get(urls[0], via="app1", headers={"X-Customer": "eve"})).status == 404
            await trial.set_stock(9, 1)
            for app in ("app1", "app2"):
                assert (await order("sold-out", {2: 1, 9: 1}, app)).outcome == "409 out_of_stock"
            sold = "SELECT id, version - 1 FROM products WHERE version > 1 ORDER BY id"
            assert await shop.query(sold) == [(1, 1), (3, 1), (4, 1)]
            expiring = "SELECT key FROM holdfast_client.keys WHERE expires_at < now() + interval '50 years'"
            assert await shop.query(expiring) == [("first",)]
            os.kill(shop.pid("worker1"), signal.SIGTERM)
            await wait_for(has_stopped, "the worker to stop")
    assert not trial.result.missed("invariant")


async def test_table_is_dropped_only_after_a_complete_and_flushed_archive(monkeypatch: pytest.MonkeyPatch) -> None:
    table = "activity_20000101"
    insert = f"INSERT INTO {table} VALUES (gen_random_uuid(), '2000-01-01', '', E'é,\"\\n\\\\.\\n') RETURNING *"
    outcomes = [False, True, False]

    def flush(descriptor: int) -> None:
        with psycopg.connect(shop.dsn) as writer, pytest.raises(psycopg.errors.LockNotAvailable):
            writer.execute(f"SET lock_timeout = 1; {insert}")
        if not outcomes.pop(0):
            raise OSError(errno.EIO, "could not flush")

    async with deploy(print) as shop:
        await shop.reset(())
        for module in (retention, pools):
            changed = dataclasses.replace(settings, database_url=shop.dsn, data_dir=str(shop.directory))
            monkeypatch.setattr(module, "settings", changed)
        await shop.query(f"CREATE TABLE {table} PARTITION OF activity FOR VALUES FROM (MINVALUE) TO ('2000-01-02')")
        rows = await shop.query(insert)
        with pytest.raises(FileNotFoundError, match="durable storage"):
            retention.maintain()
        (directory := shop.directory / "archive").mkdir()
        with monkeypatch.context() as patch:
            patch.setattr(os, "fsync", flush)
            for _ in ("file", "directory"):
                with pytest.raises(OSError, match="could not flush"):
                    retention.maintain()
        await shop.query(f"ALTER TABLE {table} ENABLE ROW LEVEL SECURITY, FORCE ROW LEVEL SECURITY")
        with pytest.raises(psycopg.errors.InsufficientPrivilege):
            retention.maintain()
        await shop.query(f"ALTER TABLE {table} DISABLE ROW LEVEL SECURITY")
        assert await shop.query(f"TABLE {table}") == rows

        await shop.query(
            "INSERT INTO procrastinate_jobs (queue_name, task_name, args) "
            """VALUES ('bulk', 'shop.activity.maintain_partitions', '{"timestamp": 0}')"""
        )
        await shop.start("worker1")
        await wait_for_rows(shop, None, "the hourly job", f"SELECT 1 WHERE to_regclass('{table}') IS NULL")
        (file,) = directory.iterdir()
        with psycopg.connect(shop.dsn) as connection:
            connection.execute("CREATE TABLE restored (LIKE activity)")
            with connection.cursor().copy("COPY restored FROM STDIN") as copy:
                copy.write(gzip.decompress(file.read_bytes()).partition(b"\n")[2])
            assert connection.execute("TABLE restored").fetchall() == rows
