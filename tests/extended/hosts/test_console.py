"""The web console on installed hosts, opened only after the primary's host has lost power."""

import asyncio
import contextlib
import re
import time
from collections.abc import AsyncIterator
from pathlib import Path

import psycopg
import pytest
from playwright.async_api import expect
from psycopg.conninfo import make_conninfo

from holdfast.api.requests import send_request
from holdfast.features.monitoring.activity.operations import read_activity
from holdfast.system.tasks import cancel_and_wait
from holdfast_lab.drill.hosts.cluster import HostCluster, host_cluster
from holdfast_lab.drill.hosts.probes import wait_until
from holdfast_lab.sandbox.layout import APP_DATABASE, APP_USER
from tests.support.e2e.console import Console, open_checked_console
from tests.support.e2e.fixtures import TIMEOUT_S, connect

pytestmark = [pytest.mark.live, pytest.mark.timeout(900)]

HOSTILE = "<img src=x onerror=alert(1)>"


@contextlib.asynccontextmanager
async def run_client(cluster: HostCluster, application: str, statement: str) -> AsyncIterator[None]:
    async def repeat() -> None:
        while True:
            with contextlib.suppress(psycopg.Error):
                async with await connect(make_conninfo(cluster.write_dsns[0], application_name=application)) as client:
                    while True:
                        await client.execute(statement.encode())
            await asyncio.sleep(1)

    task = asyncio.create_task(repeat())
    try:
        yield
    finally:
        await cancel_and_wait(task)


@contextlib.asynccontextmanager
async def open_as_reader(cluster: HostCluster, node: str) -> AsyncIterator[Console]:
    token = next(cluster.directory.rglob("read-token")).read_text().strip()
    tls = cluster.settings.tls
    assert tls is not None
    files = {"certPath": tls.cert_file, "keyPath": tls.key_file}
    async with open_checked_console(
        cluster,
        node,
        [token],
        client_certificates=[{"origin": cluster.api_url(name), **files} for name in cluster.nodes],
        ignore_https_errors=True,
        viewport={"width": 1440, "height": 900},
    ) as console:
        await console.sign_in(token)
        yield console


async def wait_for_stored_traffic(cluster: HostCluster, intervals: int) -> None:
    since_s = int(time.time())

    async def is_stored() -> bool:
        report = await read_activity(cluster, since_s - 1, since_s + 600)
        return sum(point is not None and point.total_per_s >= 1 for point in report.traffic) >= intervals

    assert await wait_until(is_stored, TIMEOUT_S, 2)


async def check_first_screen(console: Console, old: str, new: str, screenshot: Path) -> None:
    page = console.page
    await expect(page.locator("#headline h1")).to_have_text(f"Degraded: host {old} does not respond")
    answers = [f"primary {old} .* detected at", f"promoted {new}", "not ruled out", "must not fail", "Check the power"]
    await expect(page.locator("#story dd")).to_have_text([re.compile(answer, re.IGNORECASE) for answer in answers])
    await page.screenshot(path=screenshot)
    for selector in ("#story", "#topology"):
        await expect(page.locator(selector)).to_be_in_viewport(ratio=1, timeout=5000)


async def check_history(console: Console, lost_at: str, new: str) -> None:
    page = console.page
    await expect(page.locator("#history-changes")).to_contain_text(f"failover to {new}")
    for card, value in {"throughput": "all [1-9]", "latency": r"p99 \d", "lag": rf"{new} \d"}.items():
        legends = await console.read_chart(card)
        assert "no samples" in legends[0], "the cluster did not exist yet"
        lost = next(index for index, legend in enumerate(legends) if lost_at in legend)
        assert any(re.search(value, legend) for legend in legends[:lost]), legends
        if card == "throughput":
            assert re.search("incomplete|no samples", legends[lost]), "a proxy was lost with the host"
            assert any(re.search(value, legend) for legend in legends[lost + 1 :]), legends
    for dimension, name in {"user": APP_USER, "database": APP_DATABASE, "application": HOSTILE}.items():
        await page.get_by_label("Slice by").select_option(dimension)
        await expect(page.locator("#activity .shares").first.get_by_text(name, exact=True)).to_be_visible()
    # This application ran only on the lost primary.
    assert any(
        f"{HOSTILE} 0;" not in legend and f"{HOSTILE} " in legend for legend in await console.read_chart("activity")
    )
    await expect(page.locator("main img")).to_have_count(0)


async def test_console_opened_after_a_failover_shows_the_time_before_it(tmp_path: Path) -> None:
    async with host_cluster(progress=print, with_vip=True) as cluster, contextlib.AsyncExitStack() as stack:
        await send_request(cluster, "/policy", {"shed_min_duration_s": 300, "ramp_min_duration_s": 900})
        await cluster.sql("CREATE TABLE visits (at timestamptz); GRANT ALL ON visits TO PUBLIC")
        await stack.enter_async_context(
            run_client(cluster, "shop", "INSERT INTO visits SELECT now() FROM pg_sleep(0.05)")
        )
        async with run_client(cluster, HOSTILE, "SELECT pg_sleep(0.5)"):
            await wait_for_stored_traffic(cluster, 3)
        old = await cluster.require_serving_primary("test the console")
        await asyncio.to_thread(cluster.hosts[old].power_off)
        lost_at = time.strftime("%H:%M:%S", time.gmtime(time.time() // 10 * 10))
        await wait_for_stored_traffic(cluster, 3)
        new = await cluster.require_serving_primary("test the console")

        console = await stack.enter_async_context(open_as_reader(cluster, new))
        page = console.page
        await check_first_screen(console, old, new, tmp_path / "first-screen.png")
        await check_history(console, lost_at, new)
        await console.open_tab("Overview")
        states = [name + ("no response" if name == old else "healthy") for name in sorted(cluster.nodes)]
        await expect(page.locator("#etcd li")).to_have_text(states)
        await expect(page.locator("#virtual-address .badge")).to_have_text(f"on {await cluster.find_vip_holder()}")
        for text in ("Shedding class background", "of at least 5 min", "Ramp at 10 %", "of at least 15 min"):
            await expect(page.locator("#ramp")).to_contain_text(text)
        await console.check_accessibility()
        await page.screenshot(path=tmp_path / "incident.png", full_page=True)

        command = await page.locator("#ramp code").inner_text()
        assert (await cluster.holdfast(*command.split()[1:])).returncode == 0
        await expect(page.locator("#ramp")).to_be_hidden()
