"""The web console in a browser, against a cluster with traffic."""

import re
from typing import Any

import psycopg
import pytest
from aiohttp import web
from aiohttp.test_utils import RawTestServer
from playwright.async_api import expect
from psycopg.conninfo import make_conninfo

from holdfast.agent.background.interface import PROCESS_NAME
from holdfast.api.requests import send_request
from holdfast.cluster.switchover import switch_over
from holdfast.core.model.cluster_state import EpochPhase
from holdfast.core.model.event import Event
from holdfast.core.model.requester import EPOCH_HEADER
from holdfast.features.incident.analysis import build_incidents
from holdfast_lab.sandbox.cluster import LocalCluster
from tests.support.e2e.console import Console, lost_host, open_console, traffic
from tests.support.e2e.fixtures import (
    TIMEOUT_S,
    children_named,
    connect,
    current_leader,
    other_node,
    read_cluster_state,
    wait_for_events,
    wait_until_healthy,
)
from tests.support.e2e.scenarios import NEWEST, frozen, policy_cluster, process_of, wait_for_state
from tests.support.installations import version_id

__all__ = ["policy_cluster"]

pytestmark = [
    pytest.mark.live,
    pytest.mark.parametrize("installation", NEWEST, indirect=True, ids=version_id, scope="module"),
]

HOSTILE = "<img src=x onerror=alert(1)></code><script>alert(2)</script>"
"""Short enough for an identifier and an application name."""
AUTHOR = "alice in the web console"


async def wait_for_audit(cluster: LocalCluster, kind: str) -> None:
    def is_wanted(event: Event) -> bool:
        return event.kind == kind and event.detail.get("author") == AUTHOR

    await wait_for_events(cluster, lambda events: any(map(is_wanted, events)))


def has_client_impact(events: tuple[Event, ...], number: int) -> bool:
    """Return whether the proxy has reported an incident's traffic and its interrupted transactions."""
    return any(i.number == number and i.impact and i.attribution.transactions for i in build_incidents(events))


async def wait_for_failover(cluster: LocalCluster, old: str) -> str:
    state = await wait_for_state(cluster, lambda s: s.phase is EpochPhase.SERVING and s.committed.leader.node != old)
    return state.committed.leader.node


async def test_console_survives_the_loss_of_its_host_and_switches_over(cluster: LocalCluster) -> None:
    old = await current_leader(cluster)
    async with traffic(cluster), open_console(cluster, old) as console:
        page = console.page
        await console.sign_in(cluster.layout.read_secret("api-token"))
        await console.wait_for_primary(old)
        async with lost_host(cluster, old):
            new = await wait_for_failover(cluster, old)
            await console.wait_for_primary(new)
            await console.wait_for_headline("Degraded")
            await expect(page.locator(f"[data-node={old}]")).to_contain_text("no response")
            await expect(page.locator("#story")).to_contain_text(re.compile(f"Promoted {new}.*Not ruled out"))
        await console.check_accessibility()
        await wait_until_healthy(cluster)
        await expect(page.locator(f"[data-node={old}]")).to_contain_text(re.compile("streaming.* · in quorum"))
        confirm = await console.open_dialog("Switch over")
        await page.get_by_label("New primary").select_option(target := other_node(cluster, old, new))
        await confirm.click()
        await expect(page.locator("#result")).to_contain_text(f"complete: {target} is the primary")
        assert await current_leader(cluster) == target
    await wait_for_audit(cluster, "switchover.started")


@pytest.mark.extended
@pytest.mark.parametrize("change", [{"promotion": "approved"}, {"first_response_disabled": ["primary-outage"]}])
async def test_operator_pauses_resumes_and_approves(policy_cluster: LocalCluster, change: dict[str, Any]) -> None:
    cluster, old = policy_cluster, await current_leader(policy_cluster)
    await send_request(cluster, "/policy", change)
    async with traffic(cluster), open_console(cluster, old) as console:
        page = console.page
        await console.sign_in(cluster.layout.read_secret("api-token"))
        await page.get_by_role("button", name="Pause").press("Enter")
        await expect(page.get_by_role("button", name="Cancel")).to_be_focused()
        await page.keyboard.press("Escape")
        await expect(page.get_by_role("dialog")).to_be_hidden()
        assert not (await cluster.read_policy()).paused
        await console.act("Pause")
        await console.wait_for_headline("Paused")
        await console.act("Resume")
        await console.wait_for_headline(f"Primary {old}.")
        pause = await console.open_dialog("Pause")
        async with lost_host(cluster, old):
            await expect(page.get_by_role("dialog")).to_contain_text("The cluster has changed")
            await expect(pause).to_be_disabled()
            await page.keyboard.press("Escape")
            await console.wait_for_headline(f"Primary {old} has failed")
            await console.check_accessibility()
            await console.act("Approve failover")
            await console.wait_for_primary(await wait_for_failover(cluster, old))
    await wait_for_audit(cluster, "policy.changed")
    await wait_for_audit(cluster, "failover.approved")


@pytest.mark.extended
async def test_action_confirmed_for_an_earlier_epoch_is_refused(cluster: LocalCluster) -> None:
    epoch = (await read_cluster_state(cluster)).epoch
    await switch_over(cluster, None)
    await wait_until_healthy(cluster)
    agent = cluster.agent_client(leader := await current_leader(cluster), {EPOCH_HEADER: str(epoch)})
    for path, body in {"/switchover": {}, "/approve": {}, "/policy": {"paused": True}}.items():
        reply = await agent.submit(path, body)
        assert (reply.status, "changed during the request" in reply.message) == (409, True)
    assert (await current_leader(cluster), (await cluster.read_policy()).paused) == (leader, False)


@pytest.mark.extended
async def test_hostile_text_is_escaped_and_every_layout_is_accessible(cluster: LocalCluster) -> None:
    old = await current_leader(cluster)
    async with traffic(cluster), open_console(cluster, old) as console:
        page = console.page
        await console.check_accessibility()
        await console.sign_in(cluster.layout.read_secret("api-token"))
        await expect(page.locator("#throughput .legend")).to_contain_text(re.compile(r"all [1-9]"))
        await expect(page.locator("#latency .legend")).to_contain_text(re.compile(r"p99 \d"))
        async with await connect(make_conninfo(cluster.write_dsn, application_name=HOSTILE)) as client:
            await client.execute("BEGIN; CREATE TABLE interrupted ()")
            await cluster.kill_postgres(old)
            new = await wait_for_failover(cluster, old)
            with pytest.raises(psycopg.Error):
                await client.execute("COMMIT")
        epoch = (await read_cluster_state(cluster)).epoch
        await wait_for_events(cluster, lambda events: has_client_impact(events, epoch))
        await console.open_tab("Sessions and queries")
        async with await connect(await cluster.direct_dsn(new)) as client:
            await client.execute(f'BEGIN; SELECT 1 AS "{HOSTILE}", 1 AS "{"w" * 60}"'.encode())
            await expect(page.locator("#sessions")).to_contain_text(HOSTILE, timeout=1000 * TIMEOUT_S)
        await console.open_tab("Incidents")
        async with page.expect_popup() as popup:
            await page.get_by_role("button", name=f"Open report {epoch}").click()
        report = await popup.value
        await expect(report.locator("main")).to_contain_text(HOSTILE)
        await expect(report.locator("canvas").first).to_be_visible()
        assert await report.evaluate("[origin, opener]") == ["null", None]
        assert await report.locator("img").count() == await page.locator("main img, main script").count() == 0
        await report.close()
        await wait_until_healthy(cluster)
        await console.wait_for_primary(new)
        await expect(page.locator("#slo progress")).to_have_count(2)
        await expect(page.get_by_text(re.compile("Could not refresh|Loading"))).to_have_count(0)
        for width in (1280, 375):
            for scheme in ("light", "dark"):
                await page.set_viewport_size({"width": width, "height": 800})
                await page.emulate_media(color_scheme="dark" if scheme == "dark" else "light")
                for tab in await page.get_by_role("tab").all():
                    await tab.click()
                    await console.check_accessibility()
                await expect(await console.open_dialog("Switch over")).to_be_enabled()
                await console.check_accessibility()
                await page.keyboard.press("Escape")


@pytest.mark.extended
async def test_read_only_user_and_other_site_cannot_act(cluster: LocalCluster) -> None:
    async def serve_other_site(request: web.BaseRequest) -> web.Response:
        # With this encoding, the body of the form is valid JSON.
        form = f'<form method=post enctype=text/plain action={url}/v1/policy><input name=\'{{"paused":true,"a":"\' '
        return web.Response(
            text=f"{form}value='\"}}'></form><iframe src={url}/console></iframe>", content_type="text/html"
        )

    post = """async ([url, token, mode]) => fetch(url, {
        method: "POST", mode, credentials: "include", body: '{"paused": true}',
        headers: token ? {Authorization: `Bearer ${token}`} : {},
    }).then((response) => response.status, () => "blocked")"""
    before = await read_cluster_state(cluster)
    url = cluster.api_url(leader := before.committed.leader.node)
    operator, reader = (cluster.layout.read_secret(name) for name in ("api-token", "read-token"))
    async with open_console(cluster, leader) as console, RawTestServer(serve_other_site) as server:
        page = console.page
        for refused in ("wrong", cluster.layout.read_secret("auth-token")):
            await console.sign_in(refused)
            await expect(page.get_by_role("button", name="Sign in")).to_be_enabled()
            await expect(page.locator("#login-error")).to_contain_text("neither the operator token")
        await console.sign_in(reader)
        await console.wait_for_primary(leader)
        await expect(page.locator("#actions")).to_have_text("Actions need the operator token.")
        for path in ("policy", "switchover", "approve"):
            assert await page.evaluate(post, [f"{url}/v1/{path}", reader, "cors"]) == 403
        await page.get_by_role("button", name="Sign out").click()
        await expect(page.get_by_label("API token")).to_be_visible()
        assert await page.evaluate("sessionStorage.length + localStorage.length + document.cookie.length") == 0

        assert page.context.browser is not None
        other = await page.context.browser.new_page()
        await other.goto(f"{url}/console")
        await Console(other).sign_in(operator)
        await expect(other.get_by_role("button", name="Pause")).to_be_visible()
        await other.goto(f"http://localhost:{server.port}")
        assert await other.frames[1].locator("#login").count() == 0
        assert await other.evaluate(post, [f"{url}/v1/policy", None, "no-cors"]) == 0
        assert await other.evaluate(post, [f"{url}/v1/policy", operator, "cors"]) == "blocked"
        async with other.expect_response(f"{url}/v1/policy") as response:
            await other.evaluate("document.forms[0].submit()")
        assert (await response.value).status == 401
    assert not (await cluster.read_policy()).paused
    assert (await read_cluster_state(cluster)).epoch == before.epoch


@pytest.mark.extended
async def test_data_that_cannot_be_refreshed_is_marked_as_stale(cluster: LocalCluster) -> None:
    leader = await current_leader(cluster)
    async with open_console(cluster, node := other_node(cluster, leader)) as console:
        page = console.page
        await console.sign_in(cluster.layout.read_secret("api-token"))
        await expect(page.locator("#readiness")).to_contain_text("Candidate")
        await page.context.set_offline(True)
        await console.wait_for_headline("No agent responds. As of")
        await expect(page.locator("#readiness .title")).to_contain_text("Stale")
        await expect(page.locator("#readiness")).to_contain_text("last known: Ready")
        await expect(page.locator("#topology")).to_contain_text("last known: streaming")
        await expect(page.locator("#findings")).not_to_contain_text("no problem")
        await expect(page.locator("#hero.good, #readiness .good, #topology .good")).to_have_count(0)
        await expect(page.locator("#actions button")).to_have_count(0)
        await console.check_accessibility()
        await page.context.set_offline(False)
        await console.wait_for_headline(f"Primary {leader}.")
        await page.reload()
        await expect(page.locator("#session")).to_contain_text(f"via {node}")
        async with frozen(*children_named(process_of(cluster, node), PROCESS_NAME)):
            await expect(page.locator("#session")).to_contain_text(re.compile(f"via (?!{node})"))
            await console.wait_for_headline(f"Primary {leader}.")
        async with frozen(process_of(cluster, "etcd")):
            await console.wait_for_headline("etcd is unreachable")
            await expect(page.locator("#readiness")).to_contain_text("Could not refresh")
            await expect(page.locator("#topology .badge.good", has_text="streaming").first).to_be_visible()
        await console.wait_for_headline(f"Primary {leader}.")
