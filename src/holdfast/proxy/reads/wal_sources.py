"""The two sources of a server's WAL position: its agent, and a connection with a client's credentials."""

from __future__ import annotations

from typing import Final

import aiohttp

from holdfast.core.config.timeouts import ProxyTimeouts
from holdfast.core.model.api_version import build_api_url
from holdfast.core.model.errors import StoredStateError
from holdfast.core.model.lsn import Lsn
from holdfast.core.model.wal_sample import WAL_SAMPLE_PATH, AgentWalSample, WalSample
from holdfast.proxy.net.streams import connect
from holdfast.proxy.pool.server_connection import ServerConnection
from holdfast.proxy.routing.router import Routing, ServerTarget
from holdfast.system.security.http_client import create_session
from holdfast.system.waiting import Wait

_PRIMARY_LSN_SQL: Final = (
    "select pg_catalog.pg_current_wal_insert_lsn(), pg_catalog.pg_current_wal_flush_lsn(); "
    "show wal_block_size; show wal_segment_size"
)
_REPLAY_LSN_SQL: Final = "select pg_catalog.pg_last_wal_replay_lsn()"
_UNIT_BYTES: Final = {b"MB": 1 << 20, b"GB": 1 << 30}


class AgentSampleError(Exception):
    """An agent's failure to supply a sample. It does not show that the server has failed."""


class AgentWalSource:
    """A WebSocket to an agent. Like a connection to the server itself, it fails if the server restarts.

    Close it after any error or cancellation, because a late response would answer the next request.
    """

    def __init__(self, routing: Routing, target: ServerTarget) -> None:
        self._routing = routing
        self._target = target
        self._session: aiohttp.ClientSession | None = None
        self._socket: aiohttp.ClientWebSocketResponse | None = None
        self._backend: str | None = None

    async def connect(self) -> bool:
        """Return whether the agent supplies samples of the target. Call `aclose` in either case."""
        routing = self._routing
        url = next((server.api_url for server in routing.list_servers() if server.is_same(self._target)), "")
        headers = routing.agents.token.headers
        if not (url and headers):
            return False
        self._session = create_session(routing.agents.tls, aiohttp.ClientTimeout())
        try:
            async with Wait(ProxyTimeouts.lsn_poll_timeout_ms / 1000 + 4 * self._round_trip_s):
                self._socket = await self._session.ws_connect(build_api_url(url, WAL_SAMPLE_PATH), headers=headers)
                await self.sample()
        except (aiohttp.ClientError, OSError, AgentSampleError):
            return False
        return True

    @property
    def _round_trip_s(self) -> float:
        return max(self._routing.remote_round_trips_s) if self._target.is_remote else 0.0

    async def sample(self) -> WalSample:
        """Return a sample that was begun after this call. Raises `AgentSampleError`; the caller sets the timeout."""
        assert self._socket is not None
        try:
            await self._socket.send_bytes(b"")
            response = await self._socket.receive()
            if response.type is not aiohttp.WSMsgType.BINARY:
                raise AgentSampleError("the agent has closed the connection")
            answer = AgentWalSample.from_json(response.data)
        except (aiohttp.ClientError, OSError, StoredStateError) as error:
            raise AgentSampleError(str(error)) from error
        target = self._target
        expected_epoch = target.epoch if target.is_primary else None
        if answer.node != target.node.rpartition("/")[2] or answer.epoch != expected_epoch:
            raise AgentSampleError(f"the agent's server is not {target.node} in the expected role")
        if self._backend not in (None, answer.backend):
            raise AgentSampleError("the server may have restarted")
        self._backend = answer.backend
        return answer.sample

    async def aclose(self) -> None:
        if self._session is not None:
            await self._session.close()


async def is_port_reachable(target: ServerTarget) -> bool:
    """Return whether the server's port accepts a connection from this host, which its agent cannot tell."""
    try:
        async with Wait(ProxyTimeouts.lsn_poll_timeout_ms / 1000):
            sock = await connect(target.host, target.port)
    except OSError:
        return False
    sock.close()
    return True


async def query_wal_sample(connection: ServerConnection) -> WalSample:
    """Ask the server itself. Raises `ServerUnavailableError`, or `ValueError` or `IndexError` for a bad result."""
    is_primary = connection.target.is_primary
    rows = await connection.query(_PRIMARY_LSN_SQL if is_primary else _REPLAY_LSN_SQL)
    values = [b"" if value is None else value for row in rows for value in row]
    lsn = Lsn.parse(values[0].decode())
    if not is_primary:
        return WalSample(lsn)
    segment_bytes = int(values[3][:-2]) * _UNIT_BYTES[values[3][-2:]]
    return WalSample(lsn, Lsn.parse(values[1].decode()), int(values[2]), segment_bytes)
