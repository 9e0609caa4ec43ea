"""The library's use of survivable errors, through the proxy."""

from typing import Any

import pytest

from holdfast_client import Overloaded, RetryPolicy
from tests.integration.proxy.test_admission import set_policy
from tests.support.client.fixtures import Observer, every_driver, execute, insert, open_app
from tests.support.proxy.cluster import Cluster
from tests.support.proxy.servers import Server

pytestmark = pytest.mark.live


async def mark_session(tx: Any) -> None:
    await execute(tx, "SET work_mem = '4711kB'")


async def insert_and_find_mark(tx: Any) -> bool:
    await insert(tx, "tea")
    return bool(await execute(tx, "SHOW work_mem") == "4711kB")


@every_driver
async def test_connection_outlasts_a_rejected_begin_unless_it_has_opted_out(
    driver: str, cluster: Cluster, shared_primary: Server, sql: Observer
) -> None:
    await cluster.serve(shared_primary, 1)
    await cluster.start(pool_mode="transaction")
    for options, is_kept in (("", True), ("-c holdfast.survivable_errors=off", False)):
        dsn = cluster.dsn(user="trusted", password="anything", dbname="postgres", options=options)
        async with open_app(driver, dsn, size=1) as app:
            app.configure(retry=RetryPolicy(max_attempts=1))
            await app.call(app.transaction(mark_session))
            await set_policy(cluster, max_concurrent_statements=1)
            async with await cluster.connect() as holder, holder.transaction():
                await set_policy(cluster, max_concurrent_statements=1, classes={"normal": {"queue_timeout_ms": 10}})
                with pytest.raises(Overloaded, match="it was rejected"):
                    await app.call(app.transaction(insert_and_find_mark))
            await set_policy(cluster)
            assert await app.call(app.transaction(insert_and_find_mark)) is is_kept
    assert sql.orders == 2
