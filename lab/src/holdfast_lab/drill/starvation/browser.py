"""The web console in headless Chromium, which is controlled through the DevTools protocol."""

import asyncio
import contextlib
import json
import os
import shutil
import signal
import ssl
import subprocess
from collections.abc import AsyncIterator
from dataclasses import dataclass
from functools import partial
from typing import Any, Final

import aiohttp

from holdfast.core.model.errors import HostEnvironmentError
from holdfast.system.security.tls import get_client_context
from holdfast_lab.drill.hosts.cluster import API_PORT, HostCluster
from holdfast_lab.drill.hosts.probes import wait_until
from holdfast_lab.timeouts import DrillTimeouts

_PROGRAMS: Final = ("chromium", "chromium-browser", "google-chrome", "google-chrome-stable")
_TIMEOUT_S: Final = DrillTimeouts().host_command_timeout_s
_POLL_INTERVAL_S: Final = 0.2
_READ_VIEW: Final = """
document.querySelectorAll("[role=tabpanel]").forEach((panel) => panel.removeAttribute("hidden"));
["#headline h1", "#topology", "#findings", "#sessions"].map((part) => document.querySelector(part)?.innerText ?? "")
"""


@dataclass(frozen=True, slots=True)
class ConsoleView:
    """The visible text of the headline and of three cards."""

    headline: str
    topology: str
    findings: str
    sessions: str


class ConsolePage:
    """The browser's tab. Methods raise `HostEnvironmentError` if the browser fails."""

    def __init__(self, socket: aiohttp.ClientWebSocketResponse[Any]) -> None:
        self._socket = socket
        self._request_id = 0

    async def sign_in(self, url: str, token: str) -> None:
        await self._call("Page.navigate", url=url)
        shows_form = partial(self._evaluate, 'document.getElementById("login")?.hidden === false')
        if not await wait_until(shows_form, _TIMEOUT_S, _POLL_INTERVAL_S):
            raise HostEnvironmentError(f"could not open {url}: {await self._evaluate('document.body.innerText')}")
        await self._evaluate(f'document.getElementById("token").value = {json.dumps(token)}')
        await self._evaluate('document.querySelector("#login button").click()')

    async def read(self) -> ConsoleView:
        return ConsoleView(*await self._evaluate(_READ_VIEW))

    async def _evaluate(self, expression: str) -> Any:
        reply = await self._call("Runtime.evaluate", expression=expression, returnByValue=True)
        return reply["result"].get("value")

    async def _call(self, method: str, **parameters: object) -> Any:
        self._request_id += 1
        try:
            await self._socket.send_json({"id": self._request_id, "method": method, "params": parameters})
            while True:
                reply = await self._socket.receive_json(timeout=_TIMEOUT_S)
                if reply.get("id") == self._request_id:
                    break
        except (OSError, TypeError) as error:  # aiohttp raises TypeError for the end of the connection
            raise HostEnvironmentError(f"the browser did not answer {method}: {error!r}") from error
        if "error" in reply:
            raise HostEnvironmentError(f"the browser refused {method}: {reply['error']}")
        return reply["result"]


def find_chromium() -> str:
    """Return the browser's path. Raises `HostEnvironmentError`."""
    for path in filter(None, map(shutil.which, _PROGRAMS)):
        return path
    raise HostEnvironmentError("could not find a browser for the console: install chromium")


@contextlib.asynccontextmanager
async def open_console(cluster: HostCluster, node: str) -> AsyncIterator[ConsolePage]:
    """Sign in to the console of ``node`` from the operator's machine. Raises `HostEnvironmentError`."""
    profile = cluster.bed.root / "browser"
    port_file = profile / "DevToolsActivePort"

    async def is_listening() -> bool:
        return port_file.exists() and "\n" in port_file.read_text()

    async with _relay_agents(cluster) as rules, aiohttp.ClientSession() as http:
        browser = await asyncio.create_subprocess_exec(
            *(find_chromium(), "--headless", "--no-sandbox", "--disable-gpu", "--no-proxy-server"),
            *(f"--user-data-dir={profile}", "--remote-debugging-port=0"),  # the network namespace is private
            *("--ignore-certificate-errors", f"--host-resolver-rules={rules}", "about:blank"),
            stdin=subprocess.DEVNULL,
            stdout=subprocess.DEVNULL,
            stderr=subprocess.DEVNULL,
            cwd=cluster.bed.root,  # a process in this directory ends with the test bed
            env={**os.environ, "HOME": str(profile), "TMPDIR": str(cluster.bed.root)},
            start_new_session=True,
        )
        try:
            if not await wait_until(is_listening, _TIMEOUT_S, _POLL_INTERVAL_S):
                raise HostEnvironmentError(f"{find_chromium()} did not start within {_TIMEOUT_S:g} s")
            async with http.put(f"http://127.0.0.1:{port_file.read_text().split()[0]}/json/new") as response:
                tab = await response.json()
            async with http.ws_connect(tab["webSocketDebuggerUrl"]) as socket:
                page = ConsolePage(socket)
                token = cluster.auth_headers["Authorization"].removeprefix("Bearer ")
                await page.sign_in(f"{cluster.api_url(node)}/console", token)
                yield page
        finally:
            with contextlib.suppress(ProcessLookupError):
                os.killpg(browser.pid, signal.SIGKILL)
            await browser.wait()


@contextlib.asynccontextmanager
async def _relay_agents(cluster: HostCluster) -> AsyncIterator[str]:
    """Relay connections to the agents with the operator's certificate, and provide Chromium's resolver rules for that.

    Headless Chromium selects a client certificate only under a policy for the whole machine.
    """
    tls = cluster.settings.tls
    assert tls is not None
    server_context = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
    server_context.load_cert_chain(tls.cert_file, tls.key_file)
    client_context = get_client_context(tls)

    async def relay(address: str, reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        # asyncio logs a traceback if the task of a connection ends by cancellation.
        with contextlib.suppress(OSError, asyncio.CancelledError), contextlib.closing(writer):
            agent_reader, agent_writer = await asyncio.open_connection(address, API_PORT, ssl=client_context)
            await asyncio.gather(_copy(reader, agent_writer), _copy(agent_reader, writer))

    with contextlib.ExitStack() as stack:
        rules = []
        for host in cluster.hosts.values():
            server = await asyncio.start_server(partial(relay, host.address), "127.0.0.1", 0, ssl=server_context)
            stack.callback(server.close)
            rules.append(f"MAP {host.address} 127.0.0.1:{server.sockets[0].getsockname()[1]}")
        yield ",".join(rules)


async def _copy(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
    with contextlib.suppress(OSError), contextlib.closing(writer):
        while data := await reader.read(65536):
            writer.write(data)
            await writer.drain()
