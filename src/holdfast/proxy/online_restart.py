"""One proxy takes the place of another: its ports, and its clients as they come between two transactions.

Nobody is refused, and who moves does not notice: open files go from process to process (unix(7), SCM_RIGHTS). The old
proxy serves on until its last client has moved or left. A client is the old one's until the new one says that it has
him; if the new one ends before it has everybody, the old one keeps the others and lets clients in again.

They meet at an abstract Unix socket that is named after the address of the write port. Only processes of the same user,
or of root, are talked to.
"""

from __future__ import annotations

import asyncio
import itertools
import json
import os
import socket
import struct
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
from holdfast.proxy.routing.router import Routing
from holdfast.proxy.session.session import Session
from holdfast.proxy.session.snapshot import SessionSnapshot, detach_session

log = structlog.get_logger(__name__)

PROTOCOL_VERSION: Final = 2
"""Of what they tell each other; another one is not understood."""
DESCRIPTORS_PER_MESSAGE_MAX: Final = 64
TRANSFER_BATCH_SIZE: Final = 20
"""Sessions that move in one turn of the event loop."""
RESPONSE_TIMEOUT_S: Final = 5.0
"""For the old proxy to say what it has."""
READY_TIMEOUT_S: Final = 5.0
"""A new proxy takes over after so long even if it cannot serve yet."""
POLL_INTERVAL_S: Final = 0.1
"""Between two looks at who could not move yet; doubled while nobody can, up to the next."""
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

    def adopt_client(self, sock: socket.socket, snapshot: SessionSnapshot) -> None: ...

    def remove_client(self, client: ProxyClient) -> None: ...

    def begin_cancel(self, process_id: int, secret: bytes) -> asyncio.Task[None]: ...


class TakeoverChannel:
    """Words, and open files with them, between two processes of a machine."""

    def __init__(self, sock: socket.socket) -> None:
        self._sock = sock
        self._sock.setblocking(False)
        self._send_lock = asyncio.Lock()

    @property
    def is_trusted(self) -> bool:
        """Whether the other process is this user's, or root's."""
        credentials = self._sock.getsockopt(socket.SOL_SOCKET, socket.SO_PEERCRED, _CREDENTIALS.size)
        _, uid, _ = _CREDENTIALS.unpack(credentials)
        return uid in (0, os.geteuid())

    async def send(self, message: Mapping[str, Any], descriptors: Sequence[int] = ()) -> None:
        """Say something; raises OSError."""
        raw = json.dumps(message).encode()
        data = _HEADER.pack(len(raw)) + raw
        async with self._send_lock:  # one word after the other
            while True:
                try:
                    sent = socket.send_fds(self._sock, [data], descriptors)
                    break
                except BlockingIOError:
                    await self._wait_ready(
                        asyncio.get_running_loop().add_writer, asyncio.get_running_loop().remove_writer
                    )
            if sent < len(data):  # who has heard all may be gone already
                await asyncio.get_running_loop().sock_sendall(self._sock, data[sent:])

    async def receive(self) -> tuple[dict[str, Any], list[int]]:
        """What the other one says next; raises OSError, also when he has ended."""
        header, descriptors = await self._receive_exactly(_HEADER.size)
        raw, more = await self._receive_exactly(*_HEADER.unpack(header))
        return json.loads(raw), descriptors + more

    def close(self) -> None:
        """Say no more."""
        self._sock.close()

    async def _receive_exactly(self, size: int) -> tuple[bytes, list[int]]:
        data, descriptors = b"", list[int]()
        while len(data) < size:
            try:
                more, received_descriptors, _, _ = socket.recv_fds(
                    self._sock, size - len(data), DESCRIPTORS_PER_MESSAGE_MAX
                )
            except BlockingIOError:
                await self._wait_ready(asyncio.get_running_loop().add_reader, asyncio.get_running_loop().remove_reader)
                continue
            if not more:
                raise ConnectionResetError("the other proxy has ended")
            data += more
            descriptors += received_descriptors
        return data, descriptors

    async def _wait_ready(self, add_watcher: Callable[..., None], remove_watcher: Callable[..., object]) -> None:
        ready = asyncio.Event()
        add_watcher(self._sock, ready.set)
        try:
            await ready.wait()
        finally:
            remove_watcher(self._sock)


class TakeoverServer:
    """The proxy that runs: it waits for a successor."""

    def __init__(self, proxy: RestartableProxy) -> None:
        self._proxy = proxy
        self.completed = asyncio.Event()
        """There is a successor, and nobody is left here."""
        self._in_transfer: dict[int, tuple[socket.socket, SessionSnapshot]] = {}
        """Who is on his way, by his number, until the successor says that it has him."""
        self._cancel_tasks: set[asyncio.Task[None]] = set()

    async def run(self) -> None:
        """Until it is over."""
        await self._proxy.ports.accepting.wait()  # until then there is nothing to pass on
        while not self.completed.is_set():
            channel = await self._accept_successor()
            try:
                await self._transfer_to(channel)
            except OSError as error:
                log.warning("proxy.successor_lost", reason=str(error), clients=len(self._proxy.clients))
            finally:
                channel.close()

    async def _accept_successor(self) -> TakeoverChannel:
        """Somebody wants to take the place."""
        listening = socket.socket(socket.AF_UNIX, socket.SOCK_STREAM)
        try:
            listening.setblocking(False)
            await self._bind(listening)
            listening.listen(128)
            while True:
                try:
                    sock, _ = await asyncio.get_running_loop().sock_accept(listening)
                except OSError as error:  # no file is free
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
                    log.warning("proxy.takeover_bind_failed", reason=str(error), fix="see who has the name: ss -xlp")
                await asyncio.sleep(RETRY_INTERVAL_S)

    async def _transfer_to(self, channel: TakeoverChannel) -> None:
        """Pass everything on; raises OSError if the successor ends before it has everything."""
        proxy = self._proxy
        ports = {setting: [sock.fileno() for sock in sockets] for setting, sockets in proxy.ports.sockets.items()}
        message = {
            "format": PROTOCOL_VERSION,
            "ports": {setting: len(descriptors) for setting, descriptors in ports.items()},
            "process_ids_from": (next(proxy.process_ids) + PROCESS_ID_BASE // 2) % PROCESS_ID_BASE,
            "keys": {
                user: [[k.salt.hex(), k.iterations, k.client_key.hex(), k.server_key.hex()] for k in keys]
                for user, keys in proxy.users.iter_learned_keys()
            },
            "said": proxy.databases.export_admin_state(),
            "baseline": {
                endpoint_kind.value: endpoint.admission.export_baseline()
                for endpoint_kind, endpoint in proxy.endpoints.items()
            },
        }
        await channel.send(message, [descriptor for descriptors in ports.values() for descriptor in descriptors])
        ready_message, _ = await channel.receive()
        await proxy.ports.stop_accepting()
        proxy.ports.close_except(ready_message["ports"])
        receive_task = asyncio.get_running_loop().create_task(self._receive_messages(channel))
        try:
            log.info("proxy.replaced", clients=len(proxy.clients))
            self._close_admin_sessions()
            await channel.send({"said": proxy.databases.export_admin_state()})  # also what was said since
            await self._transfer_sessions(channel, receive_task)
        except Exception:
            for sock, snapshot in self._in_transfer.values():
                proxy.adopt_client(sock, snapshot)
            self._in_transfer.clear()
            await proxy.ports.start_accepting()
            raise
        finally:
            for sock, _ in self._in_transfer.values():
                sock.close()
            receive_task.cancel()
            await asyncio.gather(receive_task, return_exceptions=True)

    def _close_admin_sessions(self) -> None:
        """What people say has to be heard where the clients are."""
        for client in list(self._proxy.clients):
            if isinstance(client.session, ConsoleSession):
                client.session.terminate(m.fatal("57P01", "the proxy was replaced", hint="Connect again."))

    async def _transfer_sessions(self, channel: TakeoverChannel, receive_task: asyncio.Task[None]) -> None:
        """As long as this proxy's own predecessor is there, this one is the way to it."""
        proxy = self._proxy
        loop = asyncio.get_running_loop()
        until_s, pause_s = loop.time() + proxy.settings.proxy.online_restart_timeout_s, POLL_INTERVAL_S
        while (proxy.clients or self._in_transfer or proxy.predecessor is not None) and loop.time() < until_s:
            moved = 0
            for client in list(proxy.clients):
                session, stream = client.session, client.transport
                if not isinstance(session, Session) or not isinstance(stream, SocketTransport):
                    continue
                detached = detach_session(session, stream, client.connected_at_s)
                if detached is None:
                    continue
                proxy.remove_client(client)
                sock, snapshot = self._in_transfer[detached[1].process_id] = detached
                await channel.send(asdict(snapshot), [sock.fileno()])
                moved += 1
                if moved % TRANSFER_BATCH_SIZE == 0:
                    await asyncio.sleep(0)
            for endpoint in proxy.endpoints.values() if moved else ():  # those who stay make what they need again
                endpoint.pools.close()
            pause_s = POLL_INTERVAL_S if moved or self._in_transfer else min(2 * pause_s, MAX_POLL_INTERVAL_S)
            if proxy.clients or self._in_transfer or proxy.predecessor is not None:
                await asyncio.wait({receive_task}, timeout=pause_s)
            if receive_task.done():
                raise ConnectionResetError("the other proxy has ended")
        await channel.send({"over": True})
        self.completed.set()

    async def _receive_messages(self, channel: TakeoverChannel) -> None:
        """Who has arrived there; and requests to cancel what runs here, which come to the new proxy."""
        while True:
            message, _ = await channel.receive()
            if "has" in message:
                self._in_transfer.pop(message["has"])[0].close()
            elif "lacks" in message:
                self._proxy.adopt_client(*self._in_transfer.pop(message["lacks"]))
            else:
                cancel_task = asyncio.get_running_loop().create_task(self._cancel(channel, message))
                self._cancel_tasks.add(cancel_task)
                cancel_task.add_done_callback(self._cancel_tasks.discard)

    async def _cancel(self, channel: TakeoverChannel, message: Mapping[str, Any]) -> None:
        await self._proxy.begin_cancel(message["cancel"], message["secret"].encode("latin-1"))
        with suppress(OSError):
            await channel.send({"cancelled": message["cancel"]})


class TakeoverClient:
    """The proxy whose place this one takes."""

    def __init__(self, channel: TakeoverChannel, message: Mapping[str, Any], descriptors: Sequence[int]) -> None:
        self._channel = channel
        self._greeting = message
        remaining = iter(map(_wrap_descriptor, descriptors))
        self.ports: ListenSockets = {
            name: [next(remaining) for _ in range(count)] for name, count in message["ports"].items()
        }
        self._takeover_task: asyncio.Task[None] | None = None
        self._pending_cancels: dict[asyncio.Future[None], int] = {}

    def start(self, proxy: RestartableProxy) -> None:
        """Go by what it knows, and begin to take over all that it has."""
        proxy.predecessor = self
        proxy.process_ids = itertools.count(self._greeting["process_ids_from"])
        proxy.databases.import_admin_state(self._greeting["said"])
        for port, baseline in self._greeting["baseline"].items():
            proxy.endpoints[EndpointKind(port)].admission.import_baseline(baseline)
        for user, keys in self.parse_user_keys():
            if user in proxy.users or proxy.settings.proxy.auth_user is not None:
                proxy.users.import_keys(user, keys)
        self._takeover_task = asyncio.get_running_loop().create_task(self._take_over(proxy))

    async def stop(self) -> None:
        """Take nobody over any more: who is still there stays there."""
        if self._takeover_task is not None:
            self._takeover_task.cancel()
            await asyncio.gather(self._takeover_task, return_exceptions=True)

    def parse_user_keys(self) -> list[tuple[str, ScramKeys]]:
        """The keys of users that have proved to have them."""
        return [
            (user, ScramKeys(bytes.fromhex(salt), iterations, bytes.fromhex(client_key), bytes.fromhex(server_key)))
            for user, keys in self._greeting["keys"].items()
            for salt, iterations, client_key, server_key in keys
        ]

    async def _take_over(self, proxy: RestartableProxy) -> None:
        """Take over everything that it has, once ``proxy`` can serve."""
        try:
            await proxy.dcs_synced.wait()
            with suppress(TimeoutError):  # else there is no primary, for the old proxy as little as for this one
                async with asyncio.timeout(READY_TIMEOUT_S):
                    while not proxy.endpoints[EndpointKind.WRITE].is_known_available():
                        await proxy.routing.wait_changed()
            with suppress(OSError):  # it has ended: `hear` says so, when the ports are open
                await self._channel.send({"serves_writes": True, "ports": proxy.ports.port_numbers})
            await proxy.ports.start_accepting()
            log.info("proxy.takeover_completed", clients=await self._receive_sessions(proxy))
        except OSError as error:
            log.warning("proxy.predecessor_lost", reason=str(error))
        finally:
            self._channel.close()
            proxy.predecessor = None

    async def _receive_sessions(self, proxy: RestartableProxy) -> int:
        moved = 0
        while True:
            message, descriptors = await self._channel.receive()
            if "over" in message:
                return moved
            if "said" in message:
                proxy.databases.import_admin_state(message["said"])
            elif "cancelled" in message:
                self._on_cancel_confirmed(message["cancelled"])
            elif not descriptors:  # no file was free for it (recvmsg(2), MSG_CTRUNC)
                await self._channel.send({"lacks": message["process_id"]})
            else:
                await self._channel.send({"has": message["process_id"]})  # before anything is read of the client
                proxy.adopt_client(_wrap_descriptor(descriptors[0]), SessionSnapshot(**message))
                moved += 1

    def _on_cancel_confirmed(self, process_id: int) -> None:
        for future, pending_id in self._pending_cancels.items():
            if pending_id == process_id and not future.done():
                future.set_result(None)
                return

    async def cancel(self, process_id: int, secret: bytes) -> None:
        """Pass a request to cancel on: the session may be there still, unless the proxy has ended.

        Returns when it has reached the server, as whoever asks relies on.
        """
        if len(self._pending_cancels) >= FORWARDED_CANCELS_MAX:
            return
        done = asyncio.get_running_loop().create_future()
        self._pending_cancels[done] = process_id
        try:
            with suppress(OSError):
                await self._channel.send({"cancel": process_id, "secret": secret.decode("latin-1")})
                async with asyncio.timeout(RESPONSE_TIMEOUT_S):
                    await done
        finally:
            del self._pending_cancels[done]


async def find_predecessor(settings: ListenerSettings) -> TakeoverClient | None:
    """The proxy that runs at the same address, if one does; raises EnvironmentFault if its place cannot be taken."""
    sock = socket.socket(socket.AF_UNIX, socket.SOCK_STREAM)
    try:
        await _connect(sock, _build_takeover_address(settings))
    except TimeoutError as error:  # others wait there already
        sock.close()
        raise _build_no_response_error("others wait for it, too") from error
    except OSError:
        sock.close()
        log.info("proxy.no_predecessor", host=settings.host, write_port=settings.write_port)
        return None
    channel = TakeoverChannel(sock)
    if not channel.is_trusted:  # no proxy, or one that does not trust us either: then its ports are in use
        channel.close()
        log.warning("proxy.takeover_peer_untrusted", fix="a proxy to be replaced has to run as the same user")
        return None
    try:
        async with asyncio.timeout(RESPONSE_TIMEOUT_S):
            message, descriptors = await channel.receive()
    except OSError as error:  # also if it took too long
        channel.close()
        raise _build_no_response_error(str(error) or f"not within {RESPONSE_TIMEOUT_S:g} s") from error
    if message["format"] != PROTOCOL_VERSION:
        raise HostEnvironmentError(
            "--take-over: the proxy that runs is of another version: stop it, then start this one"
        )
    return TakeoverClient(channel, message, descriptors)


async def _connect(sock: socket.socket, address: str) -> None:
    """Connect, retrying while the listen queue is full: any local user can fill it. Raises OSError or TimeoutError."""
    sock.setblocking(False)
    async with asyncio.timeout(RESPONSE_TIMEOUT_S):
        while True:
            with suppress(BlockingIOError):
                sock.connect(address)
                return
            await asyncio.sleep(0)


def _build_no_response_error(reason: str) -> HostEnvironmentError:
    fix = "stop it, then start this one; or is it another user's?"
    return HostEnvironmentError(f"--take-over: the proxy that runs does not answer ({reason}): {fix}")


def _wrap_descriptor(descriptor: int) -> socket.socket:
    sock = socket.socket(fileno=descriptor)
    sock.setblocking(False)
    return sock


def _build_takeover_address(settings: ListenerSettings) -> str:
    return f"\0holdfast-proxy {settings.host}:{settings.write_port}"
