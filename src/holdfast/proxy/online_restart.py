"""Online restart: a new proxy process takes over the ports and the client sessions of a running one.

Sockets are passed with SCM_RIGHTS (unix(7)), so no connection is refused. Each session is transferred between
transactions, and the old proxy serves the others until they have been transferred or have disconnected. A session
belongs to the old proxy until the new one acknowledges it. If the new proxy exits early, the old one keeps the
remaining sessions and accepts connections again.

The processes communicate through an abstract Unix socket that is named after the address of the write port. The peer
must run as the same user or as root.
"""

from __future__ import annotations

import asyncio
import itertools
import json
import os
import socket
import struct
from collections import deque
from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import suppress
from dataclasses import asdict
from typing import Any, Final, Protocol

import structlog

from holdfast.config.settings import ListenerSettings, ProxySettings
from holdfast.model.errors import HostEnvironmentError
from holdfast.pgwire import messages as m
from holdfast.pgwire.scram import ScramKeys
from holdfast.proxy.admin.session import ConsoleSession
from holdfast.proxy.client import ProxyClient
from holdfast.proxy.endpoint.endpoint import Endpoint, EndpointKind
from holdfast.proxy.net.limits import FORWARDED_CANCELS_MAX, PROCESS_ID_BASE
from holdfast.proxy.net.streams import SocketTransport
from holdfast.proxy.pool.databases import DatabaseRegistry
from holdfast.proxy.pool.users import UserRegistry
from holdfast.proxy.ports import ListenPorts, ListenSockets
from holdfast.proxy.replication.session import ReplicationSession
from holdfast.proxy.routing.router import Routing
from holdfast.proxy.session.serialization import SessionSnapshot, detach_session
from holdfast.proxy.session.session import Session
from holdfast.system.cpu_wait import CpuAwareTimeout
from holdfast.system.tasks import cancel_and_wait

log = structlog.get_logger(__name__)

PROTOCOL_VERSION: Final = 2
"""Version of the messages and of `SessionSnapshot`. Both processes must have the same."""
DESCRIPTORS_PER_MESSAGE_MAX: Final = 64
_REPLACED: Final = m.fatal("57P01", "the proxy was replaced", hint="Connect again.")
TRANSFER_BATCH_SIZE: Final = 20
"""Sessions transferred per event loop iteration."""
RESPONSE_TIMEOUT_S: Final = 5.0
"""Time to wait for a response from the old proxy."""
READY_TIMEOUT_S: Final = 5.0
"""Time after which the new proxy takes over even if it has no primary."""
POLL_INTERVAL_S: Final = 0.1
"""Interval between attempts to transfer busy sessions. It doubles while none can be transferred."""
MAX_POLL_INTERVAL_S: Final = 2.0
RETRY_INTERVAL_S: Final = 0.5
_HEADER = struct.Struct("!I")
_CREDENTIALS = struct.Struct("3i")


class RestartableProxy(Protocol):
    """The parts of a proxy that an online restart exports or imports."""

    settings: ProxySettings
    ports: ListenPorts
    routing: Routing
    users: UserRegistry
    databases: DatabaseRegistry
    endpoints: dict[EndpointKind, Endpoint]
    clients: set[ProxyClient]
    process_ids: Iterator[int]
    dcs_synced: asyncio.Event
    predecessor: TakeoverClient | None

    @property
    def active(self) -> RestartableProxy: ...

    def adopt_client(self, sock: socket.socket, snapshot: SessionSnapshot) -> None: ...

    def begin_cancel(self, process_id: int, secret: bytes) -> asyncio.Task[None]: ...


class TakeoverChannel:
    """Length-prefixed JSON messages with file descriptors, between the old and the new proxy."""

    def __init__(self, sock: socket.socket) -> None:
        self._sock = sock
        self._sock.setblocking(False)
        self._send_lock = asyncio.Lock()

    @property
    def is_trusted(self) -> bool:
        """True if the peer runs as the same user or as root."""
        credentials = self._sock.getsockopt(socket.SOL_SOCKET, socket.SO_PEERCRED, _CREDENTIALS.size)
        _, uid, _ = _CREDENTIALS.unpack(credentials)
        return uid in (0, os.geteuid())

    async def send(self, message: Mapping[str, Any], descriptors: Sequence[int] = ()) -> None:
        """Send a message. Raises `OSError`."""
        loop, raw = asyncio.get_running_loop(), json.dumps(message).encode()
        data = _HEADER.pack(len(raw)) + raw
        async with self._send_lock:  # messages must not interleave
            while True:
                try:
                    sent = socket.send_fds(self._sock, [data], descriptors)
                    break
                except BlockingIOError:
                    await self._wait_ready(loop.add_writer, loop.remove_writer)
            if sent < len(data):  # a peer that has the whole message may already have exited
                await loop.sock_sendall(self._sock, data[sent:])

    async def receive(self) -> tuple[dict[str, Any], list[int]]:
        """Return the next message and its descriptors. Raises `OSError`, also if the peer has exited."""
        header, descriptors = await self._receive_exactly(_HEADER.size)
        raw, more = await self._receive_exactly(*_HEADER.unpack(header))
        return json.loads(raw), descriptors + more

    def close(self) -> None:
        self._sock.close()

    async def _receive_exactly(self, size: int) -> tuple[bytes, list[int]]:
        data, descriptors = b"", list[int]()
        while len(data) < size:
            try:
                more, received, _, _ = socket.recv_fds(self._sock, size - len(data), DESCRIPTORS_PER_MESSAGE_MAX)
            except BlockingIOError:
                await self._wait_ready(asyncio.get_running_loop().add_reader, asyncio.get_running_loop().remove_reader)
                continue
            if not more:
                raise ConnectionResetError("the other proxy has exited")
            data += more
            descriptors += received
        return data, descriptors

    async def _wait_ready(self, add_watcher: Callable[..., None], remove_watcher: Callable[..., object]) -> None:
        ready = asyncio.Event()
        add_watcher(self._sock, ready.set)
        try:
            await ready.wait()
        finally:
            remove_watcher(self._sock)


class TakeoverServer:
    """The old proxy's side of an online restart."""

    def __init__(self, proxy: RestartableProxy) -> None:
        self._proxy = proxy
        self.completed = asyncio.Event()
        """Set when the transfer to a successor has finished or timed out."""
        self._in_transfer: deque[tuple[socket.socket, SessionSnapshot]] = deque()
        """Sessions that the successor has not acknowledged yet, oldest first."""
        self._cancel_tasks: set[asyncio.Task[None]] = set()

    async def run(self) -> None:
        """Wait for successors until one has completed the takeover."""
        await self._proxy.ports.accepting.wait()  # until then there is nothing to transfer
        while not self.completed.is_set():
            channel = await self._accept_successor()
            try:
                await self._transfer_to(channel)
            except OSError as error:
                log.warning("proxy.successor_lost", reason=str(error), clients=len(self._proxy.clients))
            finally:
                channel.close()

    async def _accept_successor(self) -> TakeoverChannel:
        """Wait for a connection from a trusted process."""
        listening = socket.socket(socket.AF_UNIX, socket.SOCK_STREAM)
        try:
            listening.setblocking(False)
            await self._bind(listening)
            listening.listen(128)
            while True:
                try:
                    sock, _ = await asyncio.get_running_loop().sock_accept(listening)
                except OSError as error:  # out of file descriptors
                    log.warning("proxy.takeover_accept_failed", reason=str(error))
                    await asyncio.sleep(RETRY_INTERVAL_S)
                    continue
                channel = TakeoverChannel(sock)
                if channel.is_trusted:
                    return channel
                channel.close()
                await asyncio.sleep(0)  # sock_accept does not yield while connections are queued
        finally:
            listening.close()

    async def _bind(self, listening: socket.socket) -> None:
        attempts = 0
        while True:
            try:
                listening.bind(_build_takeover_address(self._proxy.settings.proxy))
                return
            except OSError as error:
                attempts += 1
                if attempts == 10:
                    fix = "find the process that holds the socket name with ss -xlp"
                    log.warning("proxy.takeover_bind_failed", reason=str(error), fix=fix)
                await asyncio.sleep(RETRY_INTERVAL_S)

    async def _transfer_to(self, channel: TakeoverChannel) -> None:
        """Transfer the ports and sessions. Raises `OSError` if the successor exits before the end."""
        proxy = self._proxy
        ports = {setting: [sock.fileno() for sock in sockets] for setting, sockets in proxy.ports.sockets.items()}
        message = {
            "format": PROTOCOL_VERSION,
            "ports": {setting: len(descriptors) for setting, descriptors in ports.items()},
            "first_process_id": (next(proxy.process_ids) + PROCESS_ID_BASE // 2) % PROCESS_ID_BASE,
            "keys": {
                user: [[k.salt.hex(), k.iterations, k.client_key.hex(), k.server_key.hex()] for k in keys]
                for user, keys in proxy.users.iter_learned_keys()
            },
            "admin_state": proxy.active.databases.export_admin_state(),
            "baseline": {
                endpoint_kind.value: endpoint.admission.export_baseline()
                for endpoint_kind, endpoint in proxy.active.endpoints.items()
            },
        }
        await channel.send(message, [descriptor for descriptors in ports.values() for descriptor in descriptors])
        ready_message, _ = await channel.receive()
        await proxy.ports.stop_accepting()
        proxy.ports.close_except(ready_message["ports"])
        receive_task = asyncio.create_task(self._receive_messages(channel))
        try:
            log.info("proxy.replaced", clients=len(proxy.clients))
            self._close_admin_sessions()
            await channel.send(
                {"admin_state": proxy.active.databases.export_admin_state()}
            )  # it may have changed since the greeting
            await self._transfer_sessions(channel, receive_task)
        except Exception:
            for sock, snapshot in self._in_transfer:
                proxy.adopt_client(sock, snapshot)
            self._in_transfer.clear()
            await proxy.ports.start_accepting()
            raise
        finally:
            for sock, _ in self._in_transfer:
                sock.close()
            await cancel_and_wait(receive_task)

    def _close_admin_sessions(self) -> None:
        """Terminate console sessions, so that further admin commands reach the new proxy."""
        for client in list(self._proxy.clients):
            if isinstance(client.session, ConsoleSession):
                client.session.terminate(_REPLACED)

    async def _transfer_sessions(self, channel: TakeoverChannel, receive_task: asyncio.Task[None]) -> None:
        """Transfer sessions as they become idle, including those still arriving from this proxy's own predecessor."""
        proxy = self._proxy
        loop = asyncio.get_running_loop()
        until_s, pause_s = loop.time() + proxy.settings.proxy.online_restart_timeout_s, POLL_INTERVAL_S
        while (proxy.clients or self._in_transfer or proxy.predecessor is not None) and loop.time() < until_s:
            transferred = 0
            for client in list(proxy.clients):
                session, stream = client.session, client.transport
                if isinstance(session, ReplicationSession):  # it never becomes idle
                    session.terminate(_REPLACED)
                if not isinstance(session, Session) or not isinstance(stream, SocketTransport):
                    continue
                detached = detach_session(session, stream, client.connected_at_s)
                if detached is None:
                    continue
                client.context.remove_client(client)
                self._in_transfer.append(detached)
                sock, snapshot = detached
                await channel.send(asdict(snapshot), [sock.fileno()])
                transferred += 1
                if transferred % TRANSFER_BATCH_SIZE == 0:
                    await asyncio.sleep(0)
            for endpoint in proxy.active.endpoints.values() if transferred else ():
                endpoint.pools.close()  # remaining sessions reconnect on demand
            pause_s = POLL_INTERVAL_S if transferred or self._in_transfer else min(2 * pause_s, MAX_POLL_INTERVAL_S)
            if proxy.clients or self._in_transfer or proxy.predecessor is not None:
                await asyncio.wait({receive_task}, timeout=pause_s)
            if receive_task.done():
                raise ConnectionResetError("the other proxy has exited")
        await channel.send({"done": True})
        self.completed.set()

    async def _receive_messages(self, channel: TakeoverChannel) -> None:
        """Process acknowledgments, which arrive in order, and cancel requests that the new proxy forwards."""
        while True:
            message, _ = await channel.receive()
            if "accepted" in message:
                self._in_transfer.popleft()[0].close()
            elif "rejected" in message:
                self._proxy.adopt_client(*self._in_transfer.popleft())
            else:
                cancel_task = asyncio.create_task(self._cancel(channel, message))
                self._cancel_tasks.add(cancel_task)
                cancel_task.add_done_callback(self._cancel_tasks.discard)

    async def _cancel(self, channel: TakeoverChannel, message: Mapping[str, Any]) -> None:
        await self._proxy.begin_cancel(message["cancel"], message["secret"].encode("latin-1"))
        with suppress(OSError):
            await channel.send({"cancelled": message["cancel"], "secret": message["secret"]})


class TakeoverClient:
    """The new proxy's side of an online restart."""

    def __init__(self, channel: TakeoverChannel, message: Mapping[str, Any], descriptors: Sequence[int]) -> None:
        self._channel = channel
        self._greeting = message
        remaining = iter(map(_wrap_descriptor, descriptors))
        self.ports: ListenSockets = {
            name: [next(remaining) for _ in range(count)] for name, count in message["ports"].items()
        }
        self._takeover_task: asyncio.Task[None] | None = None
        self._pending_cancels: dict[asyncio.Future[None], tuple[int, str]] = {}

    def start(self, proxy: RestartableProxy) -> None:
        """Import the old proxy's state and start the takeover."""
        proxy.predecessor = self
        proxy.process_ids = itertools.count(self._greeting["first_process_id"])
        proxy.databases.import_admin_state(self._greeting["admin_state"])
        for port, baseline in self._greeting.get("baseline", {}).items():  # optional
            proxy.endpoints[EndpointKind(port)].admission.import_baseline(baseline)
        for user, keys in self.parse_user_keys():
            if user in proxy.users or proxy.settings.proxy.looks_up_users:
                proxy.users.import_keys(user, keys)
        self._takeover_task = asyncio.create_task(self._take_over(proxy))

    async def stop(self) -> None:
        """Stop the takeover. Sessions that have not been transferred stay with the old proxy."""
        await cancel_and_wait(self._takeover_task)

    def parse_user_keys(self) -> list[tuple[str, ScramKeys]]:
        """Return the SCRAM keys that the old proxy has learned from client logins."""
        return [
            (user, ScramKeys(bytes.fromhex(salt), iterations, bytes.fromhex(client_key), bytes.fromhex(server_key)))
            for user, keys in self._greeting["keys"].items()
            for salt, iterations, client_key, server_key in keys
        ]

    async def _take_over(self, proxy: RestartableProxy) -> None:
        """Start accepting connections and receive the sessions, once ``proxy`` can serve."""
        try:
            await proxy.dcs_synced.wait()
            with suppress(TimeoutError):  # on a timeout, the old proxy has no primary either
                async with asyncio.timeout(READY_TIMEOUT_S):
                    while not proxy.active.endpoints[EndpointKind.WRITE].is_known_available():
                        await proxy.active.routing.wait_changed()
            with suppress(OSError):  # `_receive_sessions` reports the loss, once the ports are open
                await self._channel.send({"ports": proxy.ports.port_numbers})
            await proxy.ports.start_accepting()
            log.info("proxy.takeover_completed", clients=await self._receive_sessions(proxy))
        except OSError as error:
            log.warning("proxy.predecessor_lost", reason=str(error))
        finally:
            self._channel.close()
            proxy.predecessor = None

    async def _receive_sessions(self, proxy: RestartableProxy) -> int:
        transferred = 0
        while True:
            message, descriptors = await self._channel.receive()
            if "done" in message:
                return transferred
            if "admin_state" in message:
                proxy.active.databases.import_admin_state(message["admin_state"])
            elif "cancelled" in message:
                self._on_cancel_confirmed(message["cancelled"], message.get("secret"))
            elif not descriptors:  # out of file descriptors (recvmsg(2), MSG_CTRUNC)
                await self._channel.send({"rejected": message["process_id"]})
            else:
                await self._channel.send({"accepted": message["process_id"]})  # before reading from the client
                proxy.adopt_client(_wrap_descriptor(descriptors[0]), SessionSnapshot(**message))
                transferred += 1

    def _on_cancel_confirmed(self, process_id: int, secret: str | None) -> None:
        """End the wait for a request. ``secret`` is None from an older version, whose process IDs are unique."""
        for future, (pending_id, pending_secret) in self._pending_cancels.items():
            is_same_key = pending_id == process_id and secret in (None, pending_secret)
            if is_same_key and not future.done():
                future.set_result(None)
                return

    async def cancel(self, process_id: int, secret: bytes) -> None:
        """Forward a cancel request to the old proxy, which may still have the session, and wait for its delivery."""
        if len(self._pending_cancels) >= FORWARDED_CANCELS_MAX:
            return
        done = asyncio.get_running_loop().create_future()
        self._pending_cancels[done] = (process_id, secret.decode("latin-1"))
        try:
            with suppress(OSError):
                await self._channel.send({"cancel": process_id, "secret": secret.decode("latin-1")})
                async with CpuAwareTimeout(RESPONSE_TIMEOUT_S):
                    await done
        finally:
            del self._pending_cancels[done]


async def find_predecessor(settings: ListenerSettings) -> TakeoverClient | None:
    """Connect to the proxy at the same address; return None if there is none.

    Raises `HostEnvironmentError` if it does not respond or has an incompatible version.
    """
    sock = socket.socket(socket.AF_UNIX, socket.SOCK_STREAM)
    try:
        await _connect(sock, _build_takeover_address(settings))
    except TimeoutError as error:
        sock.close()
        raise _build_no_response_error("its listen queue is full") from error
    except OSError:
        sock.close()
        log.info("proxy.no_predecessor", host=settings.host, write_port=settings.write_port)
        return None
    channel = TakeoverChannel(sock)
    if not channel.is_trusted:  # if it is a proxy, binding the ports will fail next
        channel.close()
        log.warning("proxy.takeover_peer_untrusted", fix="run both proxies as the same user")
        return None
    try:
        async with CpuAwareTimeout(RESPONSE_TIMEOUT_S):
            message, descriptors = await channel.receive()
    except OSError as error:  # includes TimeoutError
        channel.close()
        raise _build_no_response_error(str(error) or f"not within {RESPONSE_TIMEOUT_S:g} s") from error
    if message["format"] != PROTOCOL_VERSION:
        raise HostEnvironmentError(
            "--take-over: the running proxy has an incompatible version: stop it, then start this one"
        )
    return TakeoverClient(channel, message, descriptors)


async def _connect(sock: socket.socket, address: str) -> None:
    """Connect, retrying while the listen queue is full: any local user can fill it. Raises OSError or TimeoutError."""
    sock.setblocking(False)
    async with CpuAwareTimeout(RESPONSE_TIMEOUT_S):
        while True:
            with suppress(BlockingIOError):
                sock.connect(address)
                return
            await asyncio.sleep(0)


def _build_no_response_error(reason: str) -> HostEnvironmentError:
    fix = "check that it runs as the same user, or stop it and then start this one"
    return HostEnvironmentError(f"--take-over: the running proxy does not respond ({reason}): {fix}")


def _wrap_descriptor(descriptor: int) -> socket.socket:
    sock = socket.socket(fileno=descriptor)
    sock.setblocking(False)
    return sock


def _build_takeover_address(settings: ListenerSettings) -> str:
    return f"\0holdfast-proxy {settings.host}:{settings.write_port}"
