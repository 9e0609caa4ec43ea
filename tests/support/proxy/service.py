"""A proxy with several workers, run as real processes on etcd."""

import asyncio
import os
import signal
import socket
import sys
from collections.abc import Callable
from contextlib import AsyncExitStack
from pathlib import Path
from typing import Any, cast

import aiohttp
import psutil
import psycopg
from psycopg.rows import dict_row

from holdfast.core.config.policy import DEFAULT_POLICY
from holdfast.core.config.settings import DcsSettings
from holdfast.core.config.timeouts import Timeouts
from holdfast.core.config.toml_writer import to_toml
from holdfast.dcs.etcd import EtcdDcs
from holdfast_lab.memory_dcs import MemoryDcs
from tests.support.ports import free_port
from tests.support.proxy.cluster import KEYS, Cluster, until
from tests.support.proxy.servers import USER

Connection = psycopg.AsyncConnection[tuple[Any, ...]]


class ProxyService:
    """The processes, and the `Cluster` through which the test acts as the agents."""

    def __init__(self, tmp_path: Path, dcs: DcsSettings) -> None:
        self.cluster = Cluster(tmp_path)
        self.cluster.dcs = cast(MemoryDcs, EtcdDcs(dcs, "main", Timeouts()))
        self.path = tmp_path / "proxy.toml"
        self.argv = [sys.executable, "-m", "holdfast.cli", "run", "proxy", "--config", str(self.path)]
        self._dcs = dcs
        self._api_port = free_port()
        self._stack = AsyncExitStack()
        self._stack.push_async_callback(self.cluster.close)

    def configure(self, **listener: Any) -> None:
        values: dict[str, Any] = {"workers": 2, "api_port": self._api_port, "admin_users": (USER,), **listener}
        settings = self.cluster.settings(**values).model_copy(update={"dcs": self._dcs})
        self.path.write_text(to_toml(settings, "Proxy"))

    async def start(self, **listener: Any) -> None:
        self.configure(**listener)
        self.process = await asyncio.create_subprocess_exec(*self.argv)
        self._stack.push_async_callback(self._kill)
        await until(self._is_healthy)

    async def _kill(self) -> None:
        if self.process.returncode is None:
            self.process.kill()
        await self.process.wait()

    async def close(self) -> None:
        await self._stack.aclose()

    async def _is_healthy(self) -> bool:
        assert self.process.returncode is None
        try:
            return (await self.get("/health")).status == 200
        except aiohttp.ClientError:
            return False

    async def get(self, path: str) -> aiohttp.ClientResponse:
        async with aiohttp.request("GET", f"http://127.0.0.1:{self._api_port}{path}") as response:
            await response.read()
            return response

    async def status(self) -> dict[str, Any]:
        return dict(await (await self.get("/v1/status")).json())

    async def wait_for_status(self, condition: Callable[[dict[str, Any]], object]) -> None:
        async def is_met() -> bool:
            return bool(condition(await self.status()))

        await until(is_met)

    async def find_pid(self, number: int) -> int:
        return int((await self.status())["workers"][number - 1]["pid"])

    async def connect(self, number: int | None = None, **options: Any) -> Connection:
        """Connect, repeatedly until the kernel chooses the worker ``number``."""
        worker = None if number is None else psutil.Process(await self.find_pid(number))
        while True:
            connection = await self.cluster.connect(**options)
            with socket.socket(fileno=os.dup(connection.fileno())) as sock:
                address = sock.getsockname()
            if worker is None or any(peer.raddr == address for peer in worker.net_connections("tcp4")):
                self._stack.push_async_callback(connection.close)
                return connection
            await connection.close()

    async def console(self, command: str) -> list[dict[str, Any]]:
        async with await self.cluster.connect(dbname="pgbouncer") as connection:
            cursor = await connection.cursor(row_factory=dict_row).execute(command.encode())
            return await cursor.fetchall() if cursor.description else []

    async def replace_worker(self, number: int) -> None:
        pid = await self.find_pid(number)
        os.kill(pid, signal.SIGKILL)
        await self.wait_for_status(lambda s: (w := s["workers"][number - 1])["pid"] != pid and w["responsive"])

    async def set_policy(self, changes: dict[str, Any]) -> None:
        policy = DEFAULT_POLICY.with_changes({"commit_tracking": False, **changes})
        await self.cluster.dcs.put(KEYS.policy, policy.to_json())
