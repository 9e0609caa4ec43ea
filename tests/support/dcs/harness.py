"""Test harnesses for the DCS: etcd processes, fault injection and watch collectors."""

import asyncio
import os
import signal
import subprocess
import time
import urllib.request
from collections.abc import AsyncIterator, Callable, Sequence
from pathlib import Path
from typing import Any, Protocol

import aiohttp
from aiohttp import web

from holdfast.core.config.settings import DcsSettings
from holdfast.core.config.timeouts import Timeouts
from holdfast.dcs.etcd import EtcdDcs
from holdfast.dcs.interface import Dcs, KeyDeleted, KeyPut, WatchConnected, WatchDisconnected, WatchEvent, WatchResync
from holdfast_lab.memory_dcs import DcsFault, MemoryBackend, MemoryDcs
from holdfast_lab.sandbox.etcd_installation import EtcdInstallation
from holdfast_lab.sandbox.etcd_server import PrivateEtcd
from tests.support.ports import free_port

TIMEOUT_S = 60
QUICK = Timeouts(dcs_request_timeout_ms=300)


class EtcdProcess:
    """An etcd that a test may stop, start and freeze; independent of any event loop."""

    def __init__(
        self, installation: EtcdInstallation, directory: Path, *, extra: Sequence[str] = (), scheme: str = "http"
    ) -> None:
        client_port = free_port()
        self.installation = installation
        self.url = f"{scheme}://127.0.0.1:{client_port}"
        overrides = (
            (f"--listen-client-urls={self.url}", f"--advertise-client-urls={self.url}") if scheme != "http" else ()
        )
        self.log_file = directory / "etcd.log"
        self._server = PrivateEtcd(
            installation,
            directory / "data",
            client_port,
            free_port(),
            self.log_file,
            extra_arguments=(*overrides, *extra),
        )
        self._process: subprocess.Popen[bytes] | None = None

    @property
    def data_dir(self) -> Path:
        return self._server.data_dir

    def start(self) -> None:
        self.spawn()
        self.wait_until_healthy()

    def spawn(self) -> None:
        self._server.prepare()
        with self.log_file.open("ab") as log:
            self._process = subprocess.Popen(
                self._server.build_command(), stdin=subprocess.DEVNULL, stdout=log, stderr=log, start_new_session=True
            )

    def wait_until_healthy(self) -> None:
        if self.url.startswith("https://"):
            return  # the client under test polls for readiness
        deadline = time.monotonic() + TIMEOUT_S
        while time.monotonic() < deadline:
            assert self._process is not None
            assert self._process.poll() is None, self.log_file.read_text()[-2000:]
            try:
                with urllib.request.urlopen(f"{self.url}/health", timeout=2) as reply:
                    if reply.status == 200:
                        return
            except OSError:
                time.sleep(0.01)
        raise AssertionError(self.log_file.read_text()[-2000:])

    def signal(self, number: signal.Signals) -> None:
        assert self._process is not None
        os.kill(self._process.pid, number)
        if number == signal.SIGSTOP:
            # The server's threads can still answer a request until the last of them has stopped.
            os.waitid(os.P_PID, self._process.pid, os.WSTOPPED | os.WEXITED | os.WNOWAIT)

    def stop(self) -> None:
        if self._process is None:
            return
        self._process.send_signal(signal.SIGTERM)
        self._process.send_signal(signal.SIGCONT)
        try:
            self._process.wait(20)
        except subprocess.TimeoutExpired:
            self._process.kill()
            self._process.wait()
        self._process = None

    def settings(self) -> DcsSettings:
        return DcsSettings(endpoints=(self.url,))

    async def post(self, path: str, body: dict[str, Any], token: str | None = None) -> dict[str, Any]:
        headers = {"Authorization": token} if token else {}
        async with aiohttp.ClientSession() as http, http.post(self.url + path, json=body, headers=headers) as response:
            assert response.status == 200, await response.text()
            reply = await response.json()
            assert isinstance(reply, dict)
            return reply

    async def compact(self) -> None:
        revision = (await self.post("/v3/kv/range", {"key": "AA=="}))["header"]["revision"]
        await self.post("/v3/kv/compaction", {"revision": revision})


class LossyProxy:
    """HTTP proxy in front of etcd that can drop the responses to committed transactions."""

    def __init__(self, url: str) -> None:
        self._url = url
        self._lossy = False
        self._runner: web.AppRunner | None = None
        self._http: aiohttp.ClientSession | None = None

    async def start(self) -> str:
        """Start the proxy and return its URL."""
        app = web.Application()
        app.router.add_route("*", "/{path:.*}", self._forward)
        self._http = aiohttp.ClientSession()
        self._runner = web.AppRunner(app, access_log=None, shutdown_timeout=0.1)
        await self._runner.setup()
        await web.TCPSite(self._runner, "127.0.0.1", 0).start()
        host, port = self._runner.addresses[0]
        return f"http://{host}:{port}"

    def lose(self, lossy: bool) -> None:
        self._lossy = lossy

    async def close(self) -> None:
        if self._runner is not None and self._http is not None:
            await self._runner.cleanup()
            await self._http.close()

    async def _forward(self, request: web.Request) -> web.Response:
        assert self._http is not None
        body = await request.read()
        async with self._http.request(request.method, f"{self._url}{request.path}", data=body) as reply:
            payload = await reply.read()
        if self._lossy and request.path.endswith("/txn") and request.transport is not None:
            request.transport.close()
        return web.Response(status=reply.status, body=payload, content_type="application/json")


class DcsHarness(Protocol):
    """DCS backend that a test can connect to and inject faults into."""

    def connect(self, owner: str | None = None) -> Dcs: ...

    async def connect_lossy(self) -> tuple[Dcs, Callable[[bool], None]]:
        """Return a client and a function that switches the loss of its write responses on or off."""
        ...

    async def compact(self) -> None: ...

    def take_down(self) -> None: ...

    def bring_back(self) -> None: ...

    async def close(self) -> None: ...


class MemoryHarness:
    def __init__(self, cluster: str) -> None:
        self.backend = MemoryBackend()
        self._cluster = cluster
        self._stores: list[Dcs] = []

    def connect(self, owner: str | None = None) -> Dcs:
        dcs = MemoryDcs(self._cluster, self.backend, max_events=200, owner=owner)
        self._stores.append(dcs)
        return dcs

    async def connect_lossy(self) -> tuple[Dcs, Callable[[bool], None]]:
        dcs = MemoryDcs(self._cluster, self.backend, QUICK)
        self._stores.append(dcs)
        return dcs, lambda lossy: dcs.set_fault(DcsFault.RESPONSE_LOST if lossy else DcsFault.NONE)

    async def compact(self) -> None:
        self.backend.compact()

    def take_down(self) -> None:
        self.backend.set_fault(DcsFault.REFUSED)

    def bring_back(self) -> None:
        self.backend.set_fault(DcsFault.NONE)

    async def close(self) -> None:
        for dcs in self._stores:
            await dcs.close()


class EtcdHarness:
    def __init__(self, cluster: str, process: EtcdProcess) -> None:
        self._cluster = cluster
        self._process = process
        self._stores: list[Dcs] = []
        self._relays: list[LossyProxy] = []
        self._down = False

    def connect(self, owner: str | None = None) -> Dcs:
        dcs = EtcdDcs(self._process.settings(), self._cluster, Timeouts(), max_events=200, owner=owner)
        self._stores.append(dcs)
        return dcs

    async def connect_lossy(self) -> tuple[Dcs, Callable[[bool], None]]:
        relay = LossyProxy(self._process.url)
        self._relays.append(relay)
        dcs = EtcdDcs(DcsSettings(endpoints=(await relay.start(),)), self._cluster, QUICK)
        self._stores.append(dcs)
        return dcs, relay.lose

    async def compact(self) -> None:
        await self._process.compact()

    def take_down(self) -> None:
        self._process.stop()
        self._down = True

    def bring_back(self) -> None:
        self._process.start()
        self._down = False

    async def close(self) -> None:
        for dcs in self._stores:
            await dcs.close()
        for relay in self._relays:
            await relay.close()
        if self._down:
            self.bring_back()


class Watcher:
    """Background collector of watch events."""

    def __init__(self, changes: AsyncIterator[WatchEvent]) -> None:
        self.seen: list[WatchEvent] = []
        self._changes = changes
        self._changed = asyncio.Condition()
        self._task = asyncio.create_task(self._collect())

    async def _collect(self) -> None:
        try:
            async for change in self._changes:
                async with self._changed:
                    self.seen.append(change)
                    self._changed.notify_all()
        finally:
            async with self._changed:
                self._changed.notify_all()

    async def until(self, condition: Callable[[Watcher], bool]) -> None:
        async with asyncio.timeout(TIMEOUT_S), self._changed:
            while not condition(self):
                if self._task.done():
                    self._task.result()
                    raise AssertionError(f"the watch ended: {self.seen}")
                await self._changed.wait()

    async def until_live(self) -> None:
        await self.until(lambda w: w.live)

    @property
    def live(self) -> bool:
        states = [change for change in self.seen if isinstance(change, WatchConnected | WatchDisconnected)]
        return bool(states) and isinstance(states[-1], WatchConnected)

    @property
    def puts(self) -> list[bytes]:
        return [change.entry.value for change in self.seen if isinstance(change, KeyPut)]

    @property
    def deleted(self) -> list[str]:
        return [change.key for change in self.seen if isinstance(change, KeyDeleted)]

    @property
    def revisions(self) -> list[int]:
        return [
            change.entry.revision if isinstance(change, KeyPut) else change.revision
            for change in self.seen
            if isinstance(change, KeyPut | KeyDeleted)
        ]

    @property
    def now(self) -> dict[str, bytes]:
        """The keys and values that result from the events received so far."""
        keys: dict[str, bytes] = {}
        for change in self.seen:
            if isinstance(change, WatchResync):
                keys = {entry.key: entry.value for entry in change.snapshot.entries}
            elif isinstance(change, KeyPut):
                keys[change.entry.key] = change.entry.value
            elif isinstance(change, KeyDeleted):
                keys.pop(change.key, None)
        return keys

    def count(self, kind: type[WatchEvent]) -> int:
        return sum(isinstance(change, kind) for change in self.seen)

    async def close(self) -> None:
        self._task.cancel()
        await asyncio.wait([self._task])
