"""Proxy metrics under real traffic."""

import gc

import psycopg
import pytest

from holdfast.api.monitoring.exposition import render_metrics
from holdfast.api.monitoring.proxy_metrics import NAMED_SERIES_MAX, PROXY_METRICS
from holdfast.core.model.client_errors import OTHER
from holdfast.core.model.proxy_status import PoolStatus
from holdfast.core.model.ramp import RampAction
from tests.integration.proxy.test_admission import admission, set_policy
from tests.support.metrics import parsed, scrape
from tests.support.proxy.cluster import Cluster, Pair, until
from tests.support.proxy.servers import Server
from tests.support.proxy.standby_reads import AUTO, wait_for_standby_read

pytestmark = pytest.mark.live


async def test_metrics_show_rejections_and_limit(cluster: Cluster, shared_primary: Server, unused_port: int) -> None:
    url = f"http://127.0.0.1:{unused_port}/metrics"
    await cluster.start(pool_mode="transaction", default_pool_size=3, api_port=unused_port)
    before = await scrape(url)
    assert before["proxy_serving",] == before["proxy_statements_rejected_total", "normal", "write"] == 0
    assert ("proxy_admission_limit", "write") not in before
    await cluster.serve(shared_primary, 1)
    await set_policy(cluster, max_concurrent_statements=1, classes={"normal": {"max_queue_length": 0}})
    async with await cluster.connect() as first, await cluster.connect(options="-c work_mem=1MB") as second:
        await second.execute("select pg_sleep(0.05)")
        await first.execute("begin")
        with pytest.raises(psycopg.errors.TooManyConnections):
            await second.execute("select 1")
        now = await scrape(url)
    assert now["proxy_serving",] == now["proxy_statements_rejected_total", "normal", "write"] == 1
    assert now["proxy_admission_limit", "write"] == now["policy_setting", "max_concurrent_statements"] == 1
    assert now["proxy_statements_in_flight", "normal", "write"] == now["proxy_transactions_total", "app"] == 1
    assert 0.05 <= now["proxy_transaction_seconds_total", "app"] < 50
    pool = "normal", "app", "write", "app"
    assert (now["proxy_pool_size", *pool], now["proxy_pool_in_use", *pool]) == (6, 1), (
        "pools with equal labels are summed"
    )
    assert now["proxy_breaker_open", "n1"] == 0


async def test_metrics_show_standby_reads_and_ramp(pair: Pair) -> None:
    async with await pair.cluster.connect(options=AUTO) as session:
        await wait_for_standby_read(pair, session)
        assert parsed(pair.proxy.metrics().decode())["proxy_reads_on_standbys_total",] == 1
        await until(lambda: parsed(pair.proxy.metrics().decode())["proxy_standby_readable", "n2"] == 1)
    control = admission(pair.cluster)
    control._baseline.peaks.extend([200] * 60)
    control.on_primary_serving(2)
    control.apply_ramp_request(RampAction.HOLD)
    now = parsed(render_metrics(PROXY_METRICS, pair.proxy.status()).decode())
    assert [now[f"proxy_{name}", "write"] for name in ("ramp_ratio", "ramp_held", "admission_limit")] == [0.1, 1, 20]


async def test_nonexistent_database_creates_no_label(cluster: Cluster, shared_primary: Server) -> None:
    await cluster.serve(shared_primary, 1)
    proxy = await cluster.start(pool_mode="transaction")
    gc.disable()  # the pool exists until the next garbage collection
    try:
        with pytest.raises(psycopg.OperationalError, match="does not exist"):
            await cluster.connect(dbname="nowhere")
        assert b"nowhere" not in proxy.metrics()
    finally:
        gc.enable()


async def test_database_and_pool_labels_are_bounded(cluster: Cluster) -> None:
    status = (await cluster.start()).status()
    names = [f"tenant{number}" for number in range(NAMED_SERIES_MAX + 7)]
    pool: PoolStatus = {
        "user": "app",
        "database": "",
        "class": "normal",
        "size": 1,
        "open": 0,
        "idle": 0,
        "waiting": 0,
        "capped_by_server": False,
        "use_percent": 0,
        "nearly_full": False,
    }
    status["databases"] = {name: {"transactions": 1, "transaction_ms": 0, "wait_ms": 0} for name in names}
    status["pools"] = {"write": [{**pool, "database": name} for name in names]}
    now = parsed(render_metrics(PROXY_METRICS, status).decode())
    assert now["proxy_transactions_total", OTHER] == now["proxy_pool_size", "normal", OTHER, "write", OTHER] == 7
