"""Requests to the other proxy processes of the cluster. See docs/internals/proxy.md#requests-between-proxies."""

from __future__ import annotations

import asyncio
import hmac
import socket
from collections.abc import Awaitable, Callable, Coroutine, Iterator
from dataclasses import dataclass, field
from pathlib import Path
from typing import Final, TypeVar

import aiohttp
import structlog
from aiohttp import web
from pydantic import ValidationError

from holdfast.core.config.settings import ProxySettings
from holdfast.core.config.timeouts import ProxyTimeouts
from holdfast.core.model.api_version import build_api_url
from holdfast.core.model.dcs_keys import DcsKeys
from holdfast.core.model.errors import ConfigurationError, StoredStateError
from holdfast.core.model.proxy_peers import (
    LOOKUP_KEYS_MAX,
    PEER_PATH,
    CancelKey,
    ConnectionShortage,
    PeerReply,
    PeerRequest,
)
from holdfast.core.model.topology import ProxyRecord
from holdfast.dcs.interface import DcsEntry, KeyDeleted, KeyPut, WatchEvent, WatchResync
from holdfast.proxy.group import WorkerGroup
from holdfast.proxy.predecessors import ask_predecessors, merge_replies
from holdfast.system import overlap, schedule
from holdfast.system.http_server import HttpRoute
from holdfast.system.security.tls import get_client_context, get_proxy_api_name
from holdfast.system.security.tokens import Tokens
from holdfast.system.tasks import cancel_and_wait
from holdfast.system.waiting import Wait

log = structlog.get_logger(__name__)

PEER_HANDLER: Final = "peer"
"""Name of the `WorkerGroup` handler that answers a `PeerRequest`."""
_SECRET_LENGTHS_BYTES: Final = (4, 32)
_Result = TypeVar("_Result")


class PeerTokens:
    """The bearer tokens of requests between proxies. They are derived, so that they are useless at an agent."""

    def __init__(self, get_settings: Callable[[], ProxySettings]) -> None:
        self._get_settings = get_settings
        self._path: Path | None = None
        self._source = Tokens()

    def __iter__(self) -> Iterator[str]:
        proxy = self._get_settings().proxy
        path = proxy.auth_token_file or proxy.agent_token_file  # monitoring also has the second
        if path != self._path:
            try:
                self._source = Tokens() if path is None else Tokens.from_file(path, "proxy")
            except ConfigurationError:  # it was readable when the settings were loaded
                return iter(())
            self._path = path
        return (hmac.digest(token.encode(), b"holdfast proxy peer", "sha256").hex() for token in self._source)


def create_peer_route(tokens: PeerTokens, answer: Callable[[int, PeerRequest], Awaitable[PeerReply]]) -> HttpRoute:
    """Create the route of the proxy's HTTP API. ``answer`` also receives the number of the addressed worker."""

    async def handle(request: web.Request) -> web.Response:
        try:
            worker = int(request.query.get("worker", "0"))
            parsed = PeerRequest.model_validate_json(await request.read())
        except ValueError:
            return web.json_response({"ok": False, "message": "malformed request"}, status=400)
        reply = await answer(worker, parsed)
        if overlap.predecessor_sockets:
            reply = merge_replies([reply, await ask_predecessors(parsed)])
        return web.json_response(text=reply.model_dump_json())

    return HttpRoute("POST", PEER_PATH, handle, tokens)


@dataclass(eq=False, slots=True)
class _Lookup:
    """The search for the process that has issued a key."""

    key: CancelKey
    owner: asyncio.Future[_Peer | None]
    unanswered: int

    def record_answer(self, peer: _Peer, is_found: bool) -> None:
        self.unanswered -= 1
        if not self.owner.done() and (is_found or not self.unanswered):
            self.owner.set_result(peer if is_found else None)


@dataclass(eq=False, slots=True)
class _Peer:
    """Another process. A worker of the same service has no ``api_url``."""

    api_url: str | None
    worker: int
    tls_name: str | None = None
    queue: list[_Lookup] = field(default_factory=list)
    is_looking_up: bool = False
    is_failing: bool = False


class ProxyPeers:
    """The other workers of the service ``name``, and the processes of other services as the DCS last listed them."""

    def __init__(self, settings: ProxySettings, name: str, group: WorkerGroup, tokens: PeerTokens) -> None:
        self._name = name
        self._group = group
        self._tokens = tokens
        self._tls = settings.tls
        self._prefix = DcsKeys(settings.cluster.name).proxy_addresses
        numbers = range(1, group.count + 1) if group.number else ()
        self._siblings = [_Peer(None, number) for number in numbers if number != group.number]
        self._predecessors = _Peer(None, 0)
        self._remote: dict[str, _Peer] = {}
        self._http_session: aiohttp.ClientSession | None = None
        self._tasks: set[asyncio.Task[object]] = set()

    def apply_dcs_change(self, change: WatchEvent) -> None:
        if isinstance(change, KeyPut):
            self._apply_record(change.entry)
        elif isinstance(change, KeyDeleted):
            self._remote.pop(change.key, None)
        elif isinstance(change, WatchResync):
            self._remote.clear()
            for entry in change.snapshot.entries:
                self._apply_record(entry)

    def _apply_record(self, entry: DcsEntry) -> None:
        if not entry.key.startswith(self._prefix):
            return
        known = self._remote.pop(entry.key, None)
        try:
            record = ProxyRecord.from_json(entry.value)
        except StoredStateError as error:
            log.error("dcs.unreadable", key=entry.key, error=str(error))
            return
        url = record.api_url
        if url is None or record.name == self._name or record.loopback_host not in (None, socket.gethostname()):
            return
        if self._tls is None or url.startswith("https://"):
            peer = known if known and known.api_url == url else _Peer(url, record.worker)
            peer.tls_name = get_proxy_api_name(record)
            self._remote[entry.key] = peer

    def _list_peers(self) -> list[_Peer]:
        replaced = [self._predecessors] if overlap.predecessor_sockets else []
        return [*replaced, *self._siblings, *self._remote.values()]

    async def cancel(self, key: CancelKey) -> None:
        """Return when the process that has issued the key has delivered the request, or when none has claimed it.

        A lookup cancels nothing, and the request applies only to the statement that the lookup has found.
        """
        peers = [peer for peer in self._list_peers() if len(peer.queue) < LOOKUP_KEYS_MAX]
        if not peers or len(key[1]) not in _SECRET_LENGTHS_BYTES:
            return
        lookup = _Lookup(key, asyncio.get_running_loop().create_future(), len(peers))
        for peer in peers:
            peer.queue.append(lookup)
            if not peer.is_looking_up:
                peer.is_looking_up = True
                self._start(self._look_up(peer))
        owner = await lookup.owner
        if owner is not None:
            await self._call(owner, PeerRequest(cancel=key), ProxyTimeouts.client_login_timeout_ms)

    async def _look_up(self, peer: _Peer) -> None:
        """Send the queued keys in batches, so that a flood makes the requests larger but not more frequent."""
        try:
            while batch := [lookup for lookup in peer.queue if not lookup.owner.done()]:
                peer.queue.clear()
                request = PeerRequest(lookup=tuple(lookup.key for lookup in batch))
                reply = await self._call(peer, request, ProxyTimeouts.peer_request_timeout_ms)
                for position, lookup in enumerate(batch):
                    lookup.record_answer(peer, position in reply.found)
                await schedule.delay(len(self._list_peers()) * ProxyTimeouts.peer_lookup_interval_ms / 1000)
        finally:
            peer.queue.clear()
            peer.is_looking_up = False

    def request_release(self, shortage: ConnectionShortage) -> list[asyncio.Task[bool]]:
        """Ask every process to release connections. Return the answers to expect: whether it has done so."""

        async def ask(peer: _Peer) -> bool:
            reply = await self._call(peer, PeerRequest(shortage=shortage), ProxyTimeouts.peer_request_timeout_ms)
            return reply.has_released

        answers = {peer: self._start(ask(peer)) for peer in self._list_peers()}
        return [answer for peer, answer in answers.items() if not peer.is_failing]

    async def _call(self, peer: _Peer, request: PeerRequest, timeout_ms: int) -> PeerReply:
        """Return the reply, or an empty one after a failure."""
        try:
            async with Wait(timeout_ms / 1000):
                try:
                    reply = await self._send(peer, request)
                except (aiohttp.ServerDisconnectedError, aiohttp.ClientOSError):
                    # The peer may have closed an idle connection. A repeated cancel request still precedes the
                    # client's next statement.
                    reply = await self._send(peer, request)
        except (aiohttp.ClientError, OSError, ValidationError) as error:
            if not peer.is_failing:
                fix = "check that the proxies can reach each other's api_port, and that they have the same tokens"
                reason = str(error) or "timeout"
                log.warning("peer.unavailable", url=peer.api_url, peer_worker=peer.worker, reason=reason, fix=fix)
            peer.is_failing = True
            return PeerReply()
        peer.is_failing = False
        return reply

    async def _send(self, peer: _Peer, request: PeerRequest) -> PeerReply:
        if peer is self._predecessors:
            return await ask_predecessors(request)
        if peer.api_url is None:
            replies: list[PeerReply] = await self._group.call_siblings(PEER_HANDLER, request, only=peer.worker)
            return replies[0] if replies else PeerReply()
        if self._http_session is None:
            # With a limit, requests to a failed host could occupy all connections.
            connector = aiohttp.TCPConnector(limit=0, ssl=True if self._tls is None else get_client_context(self._tls))
            self._http_session = aiohttp.ClientSession(connector=connector, timeout=aiohttp.ClientTimeout())
        async with self._http_session.post(
            build_api_url(peer.api_url, PEER_PATH),
            params={"worker": peer.worker},
            data=request.model_dump_json(),
            headers=Tokens(*self._tokens).headers,
            server_hostname=peer.tls_name,
            allow_redirects=False,
            raise_for_status=True,
        ) as response:
            return PeerReply.model_validate_json(await response.read())

    def _start(self, work: Coroutine[object, object, _Result]) -> asyncio.Task[_Result]:
        task = asyncio.create_task(work)
        self._tasks.add(task)
        task.add_done_callback(self._tasks.discard)
        return task

    async def close(self) -> None:
        await cancel_and_wait(*self._tasks)
        if self._http_session is not None:
            await self._http_session.close()
