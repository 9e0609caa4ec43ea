"""The web console in headless Chromium, with checks that apply to every test."""

import asyncio
import contextlib
from collections.abc import AsyncIterator, Sequence
from dataclasses import dataclass
from typing import Any

import psutil
import psycopg
from axe_playwright_python.async_playwright import Axe
from playwright.async_api import ConsoleMessage, Locator, Page, Request, async_playwright, expect

from holdfast.api.client import ClusterClient
from holdfast_lab.sandbox.cluster import LocalCluster
from tests.support.browser import require_browser
from tests.support.e2e.fixtures import TIMEOUT_S, connect
from tests.support.e2e.scenarios import frozen, process_of

expect.set_options(timeout=TIMEOUT_S * 1000)


@dataclass
class Console:
    page: Page

    async def sign_in(self, token: str) -> None:
        await self.page.get_by_label("API token").fill(token)
        await self.page.get_by_label("Your name").fill("alice")
        await self.page.keyboard.press("Enter")

    async def wait_for_headline(self, text: str) -> None:
        await expect(self.page.locator("#headline")).to_contain_text(text)

    async def wait_for_primary(self, node: str) -> None:
        await expect(self.page.locator(f".primary[data-node={node}] .badge")).to_have_text("primary")

    async def open_tab(self, name: str) -> None:
        await self.page.get_by_role("tab", name=name).click()

    async def open_dialog(self, action: str) -> Locator:
        """Click an action, and return the button that confirms it."""
        await self.page.locator("#actions").get_by_role("button", name=action).click()
        return self.page.get_by_role("dialog").get_by_role("button", name=action)

    async def act(self, action: str) -> None:
        await (await self.open_dialog(action)).click()

    async def read_chart(self, card: str) -> list[str]:
        """Move the pointer across a chart, and return the legend of each interval."""
        script = """async (card) => {
            const area = card.querySelector(".u-over");
            const legends = new Set();
            area.dispatchEvent(new MouseEvent("mouseenter"));
            const { left, right, top } = area.getBoundingClientRect();
            for (let x = left + 2; x < right; x += 1) {
                area.dispatchEvent(new MouseEvent("mousemove", { clientX: x, clientY: top + 20, movementX: 2 }));
                legends.add([...card.querySelectorAll(".legend li")].map((item) => item.textContent.trim()).join("; "));
            }
            area.dispatchEvent(new MouseEvent("mouseleave"));
            return [...legends];
        }"""
        await self.open_tab("History")
        await expect(self.page.locator(f"#{card} .u-over")).to_be_visible()
        await self.page.evaluate("new Promise((done) => requestAnimationFrame(() => requestAnimationFrame(done)))")
        return list(await self.page.locator(f"#{card}").evaluate(script))

    async def check_accessibility(self) -> None:
        results = await Axe().run(self.page, options={"resultTypes": ["violations"], "preload": 0})
        assert not results.violations_count, results.generate_report()
        assert await self.page.evaluate("document.documentElement.scrollWidth <= innerWidth")


def open_console(cluster: LocalCluster, node: str, **options: Any) -> contextlib.AbstractAsyncContextManager[Console]:
    tokens = [cluster.layout.read_secret(name) for name in ("api-token", "read-token")]
    return open_checked_console(cluster, node, tokens, **options)


@contextlib.asynccontextmanager
async def open_checked_console(
    cluster: ClusterClient, node: str, tokens: Sequence[str], **options: Any
) -> AsyncIterator[Console]:
    """Open a node's console. On exit, fail if a script failed, the CSP was violated, or a request left the cluster."""
    problems: list[str] = []
    origins = tuple(f"{address.api_url}/" for address in cluster.topology.addresses.values())

    def check_request(request: Request) -> None:
        if not request.url.startswith(origins) or any(token in request.url for token in tokens):
            problems.append(f"request to {request.url}")

    def check_message(message: ConsoleMessage) -> None:
        # The browser itself reports each request that a stopped agent, or a refusal, makes fail.
        if message.type == "error" and not message.text.startswith("Failed to load resource"):
            problems.append(message.text)

    executable = require_browser()
    async with (
        async_playwright() as playwright,
        await playwright.chromium.launch(executable_path=executable) as browser,
    ):
        context = await browser.new_context(**options)
        context.set_default_timeout(TIMEOUT_S * 1000)
        context.on("request", check_request)
        context.on("console", check_message)
        context.on("weberror", lambda error: problems.append(str(error.error)))
        page = await context.new_page()
        await page.goto(cluster.api_url(node))
        try:
            yield Console(page)
        finally:
            print(*problems, sep="\n")
    assert not problems


@contextlib.asynccontextmanager
async def lost_host(cluster: LocalCluster, node: str) -> AsyncIterator[None]:
    """Kill a node's agent and server, and keep the supervisor from restarting them until exit."""
    supervisor = cluster.read_supervisor_state().supervisor
    assert supervisor is not None
    agent = process_of(cluster, node)
    async with frozen(psutil.Process(supervisor.pid), agent):
        await cluster.kill_postgres(node)
        agent.kill()
        yield


@contextlib.asynccontextmanager
async def traffic(cluster: LocalCluster) -> AsyncIterator[None]:
    """Write through the proxy until exit."""

    async def write() -> None:
        while True:
            with contextlib.suppress(psycopg.Error):
                async with await connect(cluster.write_dsn) as connection:
                    await connection.execute("CREATE TABLE IF NOT EXISTS visits (at timestamptz)")
                    while True:
                        await connection.execute("INSERT INTO visits VALUES (now())")
                        await asyncio.sleep(0.05)
            await asyncio.sleep(0.05)

    task = asyncio.create_task(write())
    try:
        yield
    finally:
        task.cancel()
        await asyncio.wait([task])
