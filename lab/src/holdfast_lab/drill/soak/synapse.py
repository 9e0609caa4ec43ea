"""An unmodified Synapse, the Matrix homeserver, with one user who sends messages (Matrix client-server API, v3)."""

import asyncio
import contextlib
import json
import secrets
import shutil
import subprocess
from collections.abc import AsyncIterator
from pathlib import Path
from typing import Any, Final

import aiohttp
from psycopg.conninfo import conninfo_to_dict

from holdfast.core.model.errors import HostEnvironmentError
from holdfast_lab.drill.errors import FaultInjectionError
from holdfast_lab.drill.soak.context import TIMEOUTS

DATABASE: Final = "synapse"
REQUIREMENTS: Final = ("matrix-synapse==1.163.2", "psycopg2-binary==2.9.13")
_PORT: Final = 8448
"""In the drill's own network namespace."""
_INTERVAL_S: Final = 1.0


def find_synapse() -> str:
    """Return the path of the server. Raises `HostEnvironmentError`."""
    program = shutil.which("synapse_homeserver")
    if program is None:
        raise HostEnvironmentError(
            f"could not find synapse_homeserver: run `pip install {' '.join(REQUIREMENTS)}` in a new virtual "
            "environment, and append its bin directory to PATH"
        )
    return program


class SynapseClient:
    """The user. Like a Matrix client, it repeats a failed request with the same transaction ID."""

    def __init__(self, session: aiohttp.ClientSession, server: asyncio.subprocess.Process) -> None:
        self._session = session
        self._server = server
        self._chat_id = ""
        self.acknowledged: set[str] = set()
        """The IDs of the events that Synapse has accepted."""

    async def _request(self, method: str, path: str, body: object) -> Any:
        while self._server.returncode is None:
            with contextlib.suppress(aiohttp.ClientError, TimeoutError):
                async with self._session.request(method, f"/_matrix/client/v3{path}", json=body) as response:
                    return await response.json()
            await asyncio.sleep(_INTERVAL_S)
        raise FaultInjectionError(f"Synapse exited with status {self._server.returncode}: see synapse.log")

    async def register(self) -> None:
        account = {"password": secrets.token_hex(), "auth": {"type": "m.login.dummy"}}
        registered = await self._request("POST", "/register", account)
        self._session.headers["Authorization"] = f"Bearer {registered['access_token']}"
        self._chat_id = (await self._request("POST", "/createRoom", {}))["room_id"]

    async def run(self) -> None:
        """Send messages until cancelled. Raises `FaultInjectionError` if the server exits."""
        while True:
            number = len(self.acknowledged)
            path = f"/rooms/{self._chat_id}/send/m.room.message/{number}"
            sent = await self._request("PUT", path, {"msgtype": "m.text", "body": f"message {number}"})
            self.acknowledged.add(sent["event_id"])
            await asyncio.sleep(_INTERVAL_S)


@contextlib.asynccontextmanager
async def open_synapse(dsn: str, directory: Path, log_path: Path) -> AsyncIterator[SynapseClient]:
    """Run the server on the empty database `DATABASE`, with its files in the new ``directory``."""
    config = _write_config(dsn, directory)
    with log_path.open("ab") as log:
        server = await asyncio.create_subprocess_exec(
            find_synapse(), f"--config-path={config}", stdin=subprocess.DEVNULL, stdout=log, stderr=log, cwd=directory
        )
    timeout = aiohttp.ClientTimeout(TIMEOUTS.statement_timeout_s)
    try:
        async with aiohttp.ClientSession(
            f"http://127.0.0.1:{_PORT}", timeout=timeout, raise_for_status=True
        ) as session:
            client = SynapseClient(session, server)
            async with asyncio.timeout(TIMEOUTS.soak_settle_timeout_s):
                await client.register()
            yield client
    finally:
        with contextlib.suppress(ProcessLookupError):
            server.kill()
        await server.wait()


def _write_config(dsn: str, directory: Path) -> Path:
    listener = {"port": _PORT, "bind_addresses": ["127.0.0.1"], "type": "http", "resources": [{"names": ["client"]}]}
    settings = {
        "server_name": "soak.invalid",
        "report_stats": False,
        "listeners": [listener],
        "database": {"name": "psycopg2", "args": conninfo_to_dict(dsn, dbname=DATABASE)},
        "macaroon_secret_key": secrets.token_hex(),
        "trusted_key_servers": [],
        "enable_registration": True,
        "enable_registration_without_verification": True,
        "rc_message": {"per_second": 10, "burst_count": 10},
    }
    directory.mkdir(mode=0o700)
    path = directory / "homeserver.yaml"
    path.write_text(json.dumps(settings))
    return path
