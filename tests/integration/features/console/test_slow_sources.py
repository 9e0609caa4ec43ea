"""The console's page in a browser, with an agent whose data is late."""

from collections.abc import AsyncIterator
from dataclasses import asdict, replace
from typing import Any

import pytest
from aiohttp import web
from playwright.async_api import Page, async_playwright, expect

from holdfast.cluster.status import NodeStatus, read_status
from holdfast.core.model.components import LossForecast
from holdfast.core.model.health_report import HealthReport, Story
from holdfast.core.model.latency import LATENCY_BOUNDS_S
from holdfast.core.model.topology import ClusterTopology, ProxyRecord
from holdfast.features.console.site import build_site
from holdfast.features.monitoring.activity.types import ActivityReport, SampleGap, TrafficPoint
from holdfast.system.http_server import HttpRoute, HttpServer
from holdfast.system.sockets import LISTEN_BACKLOG, listen
from holdfast_lab.memory_dcs import MemoryDcs
from tests.support.browser import require_browser
from tests.support.dcs.cluster_client import create_client
from tests.support.e2e.console import Console
from tests.support.ports import free_port

Responses = dict[str, dict[str, Any]]


@pytest.fixture
def responses() -> Responses:
    return {"/authorize": {}, "/console/state": {}, "/console/activity": {}}


@pytest.fixture
async def page(responses: Responses) -> AsyncIterator[Page]:
    async def respond(request: web.Request) -> web.Response:
        return web.json_response(responses[request.path.removeprefix("/v1")])

    executable = require_browser()
    routes = [HttpRoute("POST" if path == "/authorize" else "GET", path, respond, ["secret"]) for path in responses]
    server = HttpServer({}, routes)
    server.site = build_site(lambda: ClusterTopology("main"), "http")
    port = free_port()
    await server.start(await listen("127.0.0.1", port, LISTEN_BACKLOG))
    errors: list[Exception] = []
    async with (
        async_playwright() as playwright,
        await playwright.chromium.launch(executable_path=executable) as browser,
    ):
        page = await browser.new_page()
        page.on("pageerror", lambda error: errors.append(error))
        await page.clock.set_fixed_time(1000)
        await page.goto(f"http://127.0.0.1:{port}/console")
        yield page
    await server.stop()
    assert not errors


async def test_old_data_stays_visible_with_its_age_and_is_never_healthy(page: Page, responses: Responses) -> None:
    sections: dict[str, object] = {}

    async def publish(now_s: int, **collected: tuple[object, int]) -> None:
        await page.clock.set_fixed_time(now_s)
        for _ in range(2):  # so that no poll spans the step of the clock
            if sections:
                await page.wait_for_event("request", lambda request: request.url.endswith("/state"))
        for name, (data, duration_s) in collected.items():
            sections[name] = {"data": data, "interval_s": 1, "age_s": 0, "collected_s": now_s, "duration_s": duration_s}

    node = NodeStatus("n1", "primary", 1, None, None, False, False, True, 5432, None)
    empty = await read_status(create_client(MemoryDcs("main")))
    status = replace(empty, phase="serving", primary="n1", wait_reason=None, healthy=True, nodes=(node,)).to_dict()
    findings = HealthReport(True).to_dict()
    session = {"id": "n1:7:1", "pid": 7, "depth": 0, "state": "active", "statement": "SELECT busy()"}
    sessions = {"queues": [], "oldest": [session], "problems": {"n1": "slow"}, "ages_s": {"n1": 5}}
    responses["/console/state"] = {"cluster": "main", "members": {}, "witnesses": [], "sections": sections}
    responses["/console/activity"] = {"report": asdict(ActivityReport(0, 10, 10, ({},), (), (), (), ()))}
    await publish(1000, status=(status, 0), findings=(findings, 0), sessions=(sessions, 0))
    await Console(page).sign_in("secret")
    await expect(page.locator("#headline h1")).to_have_text("Healthy")
    await expect(page.locator("#activity-report")).to_contain_text("No sample shows")

    responses["/console/activity"] = {"message": "timed out"}
    await publish(1040, status=(status, 20), findings=(findings, 2))
    await expect(page.locator("#topology .title")).to_contain_text("Stale: 20 s old")
    await expect(page.locator("#findings .title .soft")).to_have_text("2 s old")
    await expect(page.locator("#headline h1")).to_have_text("No current status")
    await expect(page.locator("#headline")).to_contain_text("Primary n1")
    await expect(page.locator("[data-node=n1] .badge")).to_have_text("last known: primary")
    await expect(page.locator("#console .good")).to_have_count(0)
    await expect(page.get_by_role("button", name="Pause")).to_be_visible()
    for text in ("Stale: 40 s old", "The sessions of n1 are 45 s old", "SELECT busy()"):
        await expect(page.locator("#sessions")).to_contain_text(text)

    await publish(1050, status=(status | {"healthy": False, "primary_lost": "dead"}, 0))
    await expect(page.locator("#headline h1")).to_have_text("Primary n1 has failed")
    await page.clock.set_fixed_time(1080)
    await expect(page.locator("#hero.bad h1")).to_have_text("Last known: Primary n1 has failed")
    await expect(page.locator("#actions button")).to_have_count(0)
    await expect(page.locator("#history")).to_contain_text("Could not refresh since")
    await expect(page.locator("#activity.stale")).to_contain_text("No sample shows")


async def test_first_screen_has_the_story_until_a_newer_status_contradicts_it(page: Page, responses: Responses) -> None:
    def publish(name: str, data: object, age_s: float) -> None:
        sections[name] = {"data": data, "interval_s": 1, "age_s": age_s, "collected_s": -age_s}

    sections: dict[str, object] = {}
    empty = await read_status(create_client(MemoryDcs("main")))
    hosts = (LossForecast("host", "n2", ("n2",), ("writes would wait",)),)
    status = replace(empty, epoch=2, phase="serving", primary="n2", wait_reason=None, hosts=hosts)
    story = Story(2, "host n1 does not respond", "n1 failed", "promoted n2", "unknown", status.tolerates, "Check n1.")
    loss = {"candidate": "n3", "reason": "", "rpo_bytes": 0, "blockers": []}
    publish("status", status.to_dict(), 2)
    publish("findings", HealthReport(False, story=story).to_dict(), 2)
    publish("readiness", {"primary": "n2", "on_primary_loss": loss, "slots_not_ready": []}, 2)
    responses["/console/state"] = {"cluster": "main", "members": {}, "witnesses": [], "sections": sections}
    responses["/console/activity"] = {"message": "timed out"}
    await page.set_viewport_size({"width": 1440, "height": 900})
    await Console(page).sign_in("secret")
    await expect(page.locator("#headline h1")).to_have_text("Degraded: host n1 does not respond")
    await expect(page.locator("#story dt")).to_have_text(["Failure", "Response", "Data loss", "Tolerates", "Next step"])
    await expect(page.locator("#topology")).to_be_in_viewport(ratio=1)
    await expect(page.locator("#readiness .figure")).to_have_text("Not ready")
    await expect(page.locator("#incidents")).to_be_hidden()
    await Console(page).open_tab("Incidents")
    await expect(page.locator("#incidents")).to_be_visible()

    publish("status", replace(status, epoch=3).to_dict(), 1)
    await expect(page.locator("#story")).to_be_hidden()


async def test_only_observed_holders_and_loads_are_shown(page: Page, responses: Responses) -> None:
    sections: dict[str, object] = {}

    def publish(name: str, data: object, age_s: float = 0) -> None:
        sections[name] = {"data": data, "interval_s": 1, "age_s": age_s, "collected_s": -age_s}

    def describe_proxy(name: str, is_holder: bool | None) -> dict[str, object]:
        if is_holder is None:
            return {"name": name, "problem": "does not respond"}
        return {"name": name, "clients": 0, "held": 0, "virtual_address": {"is_holder": is_holder}}

    proxies = tuple(ProxyRecord(name, "", "", None, virtual_write_address="10.0.0.9:6432") for name in "ab")
    publish("status", replace(await read_status(create_client(MemoryDcs("main"))), proxies=proxies).to_dict())
    report = ActivityReport(0, 30, 10, ({}, {}, {"CPU": 2}), (), (), (), (SampleGap("n1", 10, 30, 20),))
    responses["/console/state"] = {"cluster": "main", "members": {}, "witnesses": [], "sections": sections}
    responses["/console/activity"] = {"report": asdict(report)}
    await Console(page).sign_in("secret")
    cases = {"no holder": (False, False), "not observed": (False, None), "on a, b": (True, True)}
    cases["on a"] = (True, False)  # its proxy is not serving
    for number, (text, holders) in enumerate(cases.items()):
        publish("traffic", list(map(describe_proxy, "ab", holders, strict=False)), len(cases) - number)
        await expect(page.locator("#virtual-address .badge:not(.good)")).to_have_text(text)
    await expect(page.locator("#etcd li")).to_have_text("not observed")
    idle, unknown, partial = await Console(page).read_chart("activity")
    assert idle.startswith("CPU 0;")
    assert unknown.endswith("Lock; no samples at 00:00:10")
    assert partial.startswith("CPU 2;")
    assert partial.endswith("incomplete at 00:00:20")


async def test_missing_marks_samples_and_progress_are_named(page: Page, responses: Responses) -> None:
    point = TrafficPoint(5, 0, (1, 29_000, 1000 * LATENCY_BOUNDS_S[-1]), is_partial=False)
    report = ActivityReport(900, 1000, 10, (), (), (), (), (), traffic=(point, *[None] * 9))
    report = replace(report, lag_bytes=({"n2": 0, "n3": 0}, {"n2": 0}))
    incidents = {"newest": [], "count": 0, "changes": [], "complete_since_ms": 910_000}
    ramp = {"percent": 10, "limit": 2, "since_ms": 890_000, "min_duration_s": 900, "held": True}
    sections: dict[str, dict[str, object]] = {
        "incidents": {"data": incidents, "interval_s": 1, "age_s": 40, "collected_s": 0},
        "traffic": {"data": [{"name": "a", "admission": {"ramp": ramp}}], "interval_s": 1, "age_s": 2},
    }
    members = dict.fromkeys(("n1", "n2", "n3", "w1"), "other")
    responses["/console/state"] = {"cluster": "main", "members": members, "witnesses": ["w1"], "sections": sections}
    responses["/console/activity"] = {"report": asdict(report)}
    console = Console(page)
    await console.sign_in("secret")
    await expect(page.locator("#history")).to_contain_text("00:15:10 UTC and after 1970-01-01 00:16:00 UTC are not")
    await expect(page.locator("#throughput .legend")).to_contain_text("no samples")
    assert "p95 29 s; p99 ≥ 30 s" in (await console.read_chart("latency"))[0]
    assert ["incomplete" in legend for legend in await console.read_chart("lag")] == [False, True]
    await console.open_tab("Overview")
    await expect(page.locator("#ramp")).to_contain_text("14 min of at least 15 min")
    await expect(page.locator("#ramp progress")).to_have_attribute("value", "0.1")

    sections["traffic"] |= {"data": [{"name": "a", "problem": "timed out"}], "age_s": 1, "collected_s": 1}
    await expect(page.get_by_text("The progress at a is unknown")).to_be_visible()
    sections["traffic"] |= {"data": [{"name": "a", "admission": {}}], "age_s": 0, "collected_s": 2}
    await expect(page.locator("#ramp")).to_be_hidden()


async def test_poll_waits_longer_only_while_every_agent_is_slow(page: Page) -> None:
    script = """async (delays) => {
        const { Client } = await import("/console/client.js");
        const client = new Client("secret", "");
        const state = { status: 200, cluster: "main", members: { n1: origin, n2: "other" }, sections: {} };
        const timeouts = [];
        let now = 0;
        Date.now = () => now;
        for (const delay of delays) {
            client.request = async (path, { timeoutMs }) => {
                timeouts.push(timeoutMs / 1000);
                now += Math.min(1000 * delay, timeoutMs);
                return 1000 * delay < timeoutMs ? state : { status: 0 };
            };
            await client.poll();
        }
        return timeouts;
    }"""
    assert await page.evaluate(script, [0, 9, 9, 9, 9, 0, 0]) == [4, 4, 4, 8, 16, 18, 4]
