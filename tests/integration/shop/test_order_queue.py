"""The shop's order queue, on one Valkey or Redis server."""

from pathlib import Path
from unittest.mock import AsyncMock, patch

import pytest
from redis.asyncio import Redis
from starlette.exceptions import HTTPException

from holdfast_lab.drill.hosts.probes import wait_until
from shop import order_queue
from tests.integration.client.test_cache import PROGRAM, Valkey

pytestmark = [pytest.mark.live, pytest.mark.skipif(not PROGRAM, reason="install valkey-server or redis-server")]

ORDER = order_queue.QueuedOrder(customer="ada", key="first", items=[(1, 1)], fingerprint="00")


@pytest.mark.parametrize("is_scheduled", [False, True])
async def test_order_is_refused_until_the_first_append_only_file_is_complete(
    tmp_path: Path, is_scheduled: bool
) -> None:
    async def is_complete() -> bool:
        persistence = await queue.info("persistence")
        return not (persistence["aof_rewrite_in_progress"] or persistence["aof_rewrite_scheduled"])

    valkey = Valkey(tmp_path)
    await valkey.start()
    try:
        async with Redis(host="127.0.0.1", port=valkey.port, decode_responses=True) as queue:
            before = await queue.info("persistence")
            await queue.mset({"a": 1, "b": 2})
            await queue.config_set("rdb-key-save-delay", 30_000_000)
            if is_scheduled:
                await queue.bgsave()
            await queue.config_set("appendfsync", "always", "appendonly", "yes")
            with patch.object(order_queue, "server", lambda: queue):
                with pytest.raises(HTTPException, match="queue_not_durable"):
                    await order_queue.add(ORDER)
                assert await queue.llen(order_queue.WAITING) == 0
                outdated_check = patch.object(queue, "info", AsyncMock(return_value=before))
                with outdated_check, pytest.raises(HTTPException, match="queue_not_durable"):
                    await order_queue.add(ORDER)
                await queue.config_set("rdb-key-save-delay", 0, "appendonly", "no")
                await queue.flushall()
                await queue.config_set("appendonly", "yes")
                assert await wait_until(is_complete, 120, 0.01)
                await order_queue.add(ORDER)
    finally:
        await valkey.client.config_set("appendonly", "no")  # this and FLUSHALL end the server's child process
        await valkey.client.flushall()
        valkey.kill()
        await valkey.client.aclose()
