"""The activity history of a cluster, in the console, the commands and an incident report."""

import asyncio
import json
import re
import shlex
import time
from pathlib import Path

import psycopg
import pytest
from playwright.async_api import expect
from psycopg.conninfo import make_conninfo

from holdfast.core.model.cluster_state import EpochPhase
from holdfast.core.model.errors import ConfigurationError
from holdfast.features.monitoring.activity.operations import read_current_sessions
from holdfast.features.monitoring.activity.store import decode_slots
from holdfast.features.monitoring.activity.types import HISTORY_PATH, STOP_PATH
from holdfast_lab.sandbox.cluster import LocalCluster
from tests.support.cli import runner
from tests.support.e2e.console import lost_host, open_console, traffic
from tests.support.e2e.fixtures import TIMEOUT_S, connect, current_leader, other_node, wait_for_events
from tests.support.e2e.scenarios import NEWEST, wait_for_state
from tests.support.installations import version_id

pytestmark = [
    pytest.mark.live,
    pytest.mark.parametrize("installation", NEWEST, indirect=True, ids=version_id, scope="module"),
]

BLOCKING = "UPDATE orders SET note = ? WHERE id = ?"
LONG_QUERY = f'SELECT {", ".join(f"note AS note_{n}" for n in range(12))}, 1 AS "<img src=x>" FROM orders WHERE id = 7'


async def run_command(cluster: LocalCluster, line: str, status: int = 0) -> str:
    done = await asyncio.to_thread(runner.holdfast, *shlex.split(line), "--dir", cluster.layout.root)
    print(done.stdout)
    assert done.returncode == status, done.stderr
    return done.stdout + done.stderr


async def run_client(cluster: LocalCluster, application: str, statement: str) -> None:
    async with await connect(make_conninfo(cluster.write_dsn, application_name=application)) as client:
        await client.execute(statement.encode())


async def wait_for_stored_queue(cluster: LocalCluster, node: str, waiting: int) -> None:
    async with asyncio.timeout(TIMEOUT_S):
        while True:
            now_s = int(time.time()) // 10 * 10
            path = f"{HISTORY_PATH}?since_s={now_s - 60}&until_s={now_s + 10}&step_s=10"
            slots = (await cluster.agent_client(node).get(path, bytes)).partition(b"\n")[2]
            if any(queue.waiting == waiting for interval in decode_slots(slots) for queue in interval.queues):
                return
            await asyncio.sleep(0.5)


@pytest.mark.extended
async def test_ended_lock_queue_is_traced_to_its_blocker_after_the_loss_of_the_primary(
    cluster: LocalCluster, tmp_path: Path
) -> None:
    old = await current_leader(cluster)
    standby = other_node(cluster, old)
    await run_client(cluster, "setup", "CREATE TABLE orders AS SELECT 7 AS id, '' AS note")
    blocker = await connect(make_conninfo(cluster.write_dsn, application_name="billing"))
    async with blocker, traffic(cluster), open_console(cluster, standby) as console:
        page = console.page
        await blocker.execute("BEGIN")
        await blocker.execute("UPDATE orders SET note = 'hunter2' WHERE id = 7")
        waiters = [asyncio.create_task(run_client(cluster, "deploy", "ALTER TABLE orders ADD paid boolean"))]
        await console.sign_in(cluster.layout.read_secret("api-token"))
        await console.open_tab("Sessions and queries")
        await expect(page.locator("#sessions")).to_contain_text("1 session waiting")
        waiters += [asyncio.create_task(run_client(cluster, "shop", LONG_QUERY)) for _ in range(5)]
        await expect(page.locator("#sessions")).to_contain_text("6 sessions waiting")
        await wait_for_stored_queue(cluster, standby, 6)
        await page.locator("#sessions .blocker").get_by_role("button", name="Terminate session").click()
        await expect(page.get_by_role("dialog")).to_contain_text(BLOCKING)
        await page.screenshot(path=tmp_path / "confirmation.png")
        assert not any(waiter.done() for waiter in waiters)
        await page.get_by_role("dialog").get_by_role("button", name="Terminate session").click()
        await expect(page.get_by_role("dialog")).to_contain_text("Sent the signal")
        await page.keyboard.press("Escape")
        await asyncio.gather(*waiters)
        await blocker.close()
        await wait_for_events(
            cluster, lambda events: any(e.detail.get("outcome") == "signalled" and "alice" in str(e) for e in events)
        )
        await console.open_tab("History")
        queue = page.locator("#activity .box", has_text=f"Up to 6 sessions waited on {old}")
        await expect(queue.locator(".blocker")).to_contain_text(BLOCKING)

        async with lost_host(cluster, old):
            state = await wait_for_state(
                cluster, lambda s: s.phase is EpochPhase.SERVING and s.committed.leader.node != old
            )
            await page.get_by_label("Period").select_option("5 minutes")
            await page.get_by_label("Around").fill(time.strftime("%Y-%m-%dT%H:%M", time.gmtime()))
            await expect(page.locator("#activity")).to_contain_text(f"{old}: the agent is unreachable")
            await expect(queue.locator(".blocker")).to_contain_text(re.compile("idle in transaction.*UPDATE.*billing"))
            await expect(queue.locator(".depth1")).to_contain_text(re.compile("AccessExclusiveLock.*ALTER TABLE"))
            await expect(queue.locator(".depth2")).to_contain_text("and 4 more")
            await expect(page.locator("#activity .loads")).to_contain_text(re.compile("Lock:relation.*note_0"))
            await expect(queue.get_by_text("<img src=x>")).to_be_hidden()
            await queue.locator("summary").click()
            await expect(queue.get_by_text("<img src=x>")).to_be_visible()
            await console.check_accessibility()
            await page.screenshot(path=tmp_path / "after-failover.png", full_page=True)
            chart = page.locator("#activity .u-over")
            async with asyncio.timeout(TIMEOUT_S):  # the cards above can move the chart during a drag
                while not await page.get_by_role("button", name="Zoom out").is_visible():
                    await chart.drag_to(chart, target_position={"x": 100, "y": 50}, steps=3)
            await page.get_by_role("button", name="Zoom out").click()
            await console.open_tab("Incidents")
            async with page.expect_popup() as popup:
                await page.get_by_role("button", name=f"Open report {state.epoch}").click()
            section = (await popup.value).get_by_role("region", name="Activity before the incident")
            await expect(section).to_contain_text(BLOCKING)
            assert await section.locator("img").count() == 0
            await section.screenshot(path=tmp_path / "report.png")
            text = await run_command(cluster, f"traffic activity --at {time.strftime('%H:%M', time.gmtime())}", 1)
            assert f"last statement: {BLOCKING}" in text
            assert "hunter2" not in text + await page.content()


async def test_commands_of_the_manual_work_and_cancel_needs_the_operator_right(cluster: LocalCluster) -> None:
    sleeper = asyncio.create_task(run_client(cluster, "reports", "SELECT pg_sleep(600)"))
    async with asyncio.timeout(TIMEOUT_S):
        while not (await read_current_sessions(cluster)).oldest:  # noqa: ASYNC110
            await asyncio.sleep(0.2)
    session = json.loads(await run_command(cluster, "traffic activity --json"))["current"]["oldest"][0]["id"]
    page = (Path(__file__).parents[3] / "docs" / "admin" / "activity.md").read_text()
    for line in re.findall(r"^holdfast (traffic activity[^#\n]*)", page, re.MULTILINE):
        assert "Activity from" in await run_command(cluster, line)
    reader = {"Authorization": f"Bearer {cluster.layout.read_secret('read-token')}"}
    agent = cluster.agent_client(await current_leader(cluster), reader)
    with pytest.raises(ConfigurationError, match="operator right"):
        await agent.submit(STOP_PATH, {"session": session, "action": "cancel"})
    assert "use --yes" in await run_command(cluster, f"traffic cancel {session}", 2)
    assert not sleeper.done()
    await run_command(cluster, f"traffic cancel {session} --yes")
    with pytest.raises(psycopg.errors.QueryCanceled):
        await sleeper
    assert "has ended" in await run_command(cluster, f"traffic cancel {session} --terminate --yes", 1)
    await wait_for_events(cluster, lambda events: any(event.detail.get("session") == session for event in events))
    assert session in await run_command(cluster, "incident events --audit")
