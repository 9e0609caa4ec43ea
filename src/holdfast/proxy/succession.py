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
from collections.abc import Callable, Mapping, Sequence
from contextlib import suppress
from dataclasses import asdict
from typing import TYPE_CHECKING, Any, Final

import structlog

from holdfast.model.errors import EnvironmentFault
from holdfast.model.settings import ListenerSettings
from holdfast.proxy.console.session import Console
from holdfast.proxy.lane import Purpose
from holdfast.proxy.limits import FORWARDED_CANCELS_MAX, PROCESS_IDS_FROM
from holdfast.proxy.moving import Moving, take_leave
from holdfast.proxy.ports import Sockets
from holdfast.proxy.relay import Relay
from holdfast.proxy.streams import Stream
from holdfast.wire import messages as m
from holdfast.wire.scram import Keys

if TYPE_CHECKING:
    from holdfast.proxy.run import Proxy

log = structlog.get_logger(__name__)

FORMAT: Final = 1
"""Of what they tell each other; another one is not understood."""
FILES_MAX: Final = 64
MOVED_AT_ONCE: Final = 20
"""Sessions that move in one turn of the event loop."""
ANSWER_S: Final = 5.0
"""For the old proxy to say what it has."""
READY_S: Final = 5.0
"""A new proxy takes over after so long even if it cannot serve yet."""
LOOK_S: Final = 0.1
"""Between two looks at who could not move yet; doubled while nobody can, up to the next."""
LOOK_LAST_S: Final = 2.0
TRY_AGAIN_S: Final = 0.5
_HEAD = struct.Struct("!I")
_CREDENTIALS = struct.Struct("3i")


class Channel:
    """Words, and open files with them, between two processes of a machine."""

    def __init__(self, sock: socket.socket) -> None:
        self._sock = sock
        self._sock.setblocking(False)
        self._speaking = asyncio.Lock()

    @property
    def is_trusted(self) -> bool:
        """Whether the other process is this user's, or root's."""
        credentials = self._sock.getsockopt(socket.SOL_SOCKET, socket.SO_PEERCRED, _CREDENTIALS.size)
        _, uid, _ = _CREDENTIALS.unpack(credentials)
        return uid in (0, os.geteuid())

    async def tell(self, word: Mapping[str, Any], files: Sequence[int] = ()) -> None:
        """Say something; raises OSError."""
        raw = json.dumps(word).encode()
        data = _HEAD.pack(len(raw)) + raw
        async with self._speaking:  # one word after the other
            while True:
                try:
                    sent = socket.send_fds(self._sock, [data], files)
                    break
                except BlockingIOError:
                    await self._until(asyncio.get_running_loop().add_writer, asyncio.get_running_loop().remove_writer)
            if sent < len(data):  # who has heard all may be gone already
                await asyncio.get_running_loop().sock_sendall(self._sock, data[sent:])

    async def hear(self) -> tuple[dict[str, Any], list[int]]:
        """What the other one says next; raises OSError, also when he has ended."""
        head, files = await self._receive(_HEAD.size)
        raw, more = await self._receive(*_HEAD.unpack(head))
        return json.loads(raw), files + more

    def close(self) -> None:
        """Say no more."""
        self._sock.close()

    async def _receive(self, size: int) -> tuple[bytes, list[int]]:
        data, files = b"", list[int]()
        while len(data) < size:
            try:
                more, came, _, _ = socket.recv_fds(self._sock, size - len(data), FILES_MAX)
            except BlockingIOError:
                await self._until(asyncio.get_running_loop().add_reader, asyncio.get_running_loop().remove_reader)
                continue
            if not more:
                raise ConnectionResetError("the other proxy has ended")
            data += more
            files += came
        return data, files

    async def _until(self, watch: Callable[..., None], forget: Callable[..., object]) -> None:
        ready = asyncio.Event()
        watch(self._sock, ready.set)
        try:
            await ready.wait()
        finally:
            forget(self._sock)


class Incumbent:
    """The proxy that runs: it waits for a successor."""

    def __init__(self, proxy: Proxy) -> None:
        self._proxy = proxy
        self.is_over = asyncio.Event()
        """There is a successor, and nobody is left here."""
        self._leaving: dict[int, tuple[socket.socket, Moving]] = {}
        """Who is on his way, by his number, until the successor says that it has him."""
        self._cancelling: set[asyncio.Task[None]] = set()

    async def run(self) -> None:
        """Until it is over."""
        await self._proxy.ports.accepting.wait()  # until then there is nothing to pass on
        while not self.is_over.is_set():
            channel = await self._asked()
            try:
                await self._yield_to(channel)
            except OSError as error:
                log.warning("proxy.successor_lost", reason=str(error), clients=len(self._proxy.clients))
            finally:
                channel.close()

    async def _asked(self) -> Channel:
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
                    log.warning("proxy.successor_waits", reason=str(error))
                    await asyncio.sleep(TRY_AGAIN_S)
                    continue
                channel = Channel(sock)
                if channel.is_trusted:
                    return channel
                channel.close()
                await asyncio.sleep(0)  # sock_accept does not yield while connections are queued
        finally:
            listening.close()

    async def _bind(self, listening: socket.socket) -> None:
        tries = 0
        while True:
            try:
                listening.bind(_address_of(self._proxy.settings.proxy))
                return
            except OSError as error:
                tries += 1
                if tries == 10:
                    log.warning("proxy.cannot_be_replaced", reason=str(error), fix="see who has the name: ss -xlp")
                await asyncio.sleep(TRY_AGAIN_S)

    async def _yield_to(self, channel: Channel) -> None:
        """Pass everything on; raises OSError if the successor ends before it has everything."""
        proxy = self._proxy
        ports = {setting: [sock.fileno() for sock in sockets] for setting, sockets in proxy.ports.sockets.items()}
        word = {
            "format": FORMAT,
            "ports": {setting: len(files) for setting, files in ports.items()},
            "process_ids_from": (next(proxy.process_ids) + PROCESS_IDS_FROM // 2) % PROCESS_IDS_FROM,
            "keys": {
                user: [[k.salt.hex(), k.iterations, k.client_key.hex(), k.server_key.hex()] for k in keys]
                for user, keys in proxy.users.learned()
            },
            "said": proxy.databases.said(),
            "usual": {purpose.value: lane.admission.learned() for purpose, lane in proxy.lanes.items()},
        }
        await channel.tell(word, [file for files in ports.values() for file in files])
        serves, _ = await channel.hear()
        await proxy.ports.pause()
        proxy.ports.keep(serves["ports"])
        hearing = asyncio.get_running_loop().create_task(self._hear(channel))
        try:
            log.info("proxy.replaced", clients=len(proxy.clients))
            self._end_consoles()
            await channel.tell({"said": proxy.databases.said()})  # also what was said since
            await self._pass_on(channel, hearing)
        except Exception:
            for sock, moving in self._leaving.values():
                proxy.take_in(sock, moving)
            self._leaving.clear()
            await proxy.ports.accept()
            raise
        finally:
            for sock, _ in self._leaving.values():
                sock.close()
            hearing.cancel()
            await asyncio.gather(hearing, return_exceptions=True)

    def _end_consoles(self) -> None:
        """What people say has to be heard where the clients are."""
        for client in list(self._proxy.clients):
            if isinstance(client.relay, Console):
                client.relay.end(m.fatal("57P01", "the proxy was replaced", hint="Connect again."))

    async def _pass_on(self, channel: Channel, hearing: asyncio.Task[None]) -> None:
        """As long as this proxy's own predecessor is there, this one is the way to it."""
        proxy = self._proxy
        loop = asyncio.get_running_loop()
        until_s, pause_s = loop.time() + proxy.settings.proxy.succession_max_s, LOOK_S
        while (proxy.clients or self._leaving or proxy.predecessor is not None) and loop.time() < until_s:
            moved = 0
            for client in list(proxy.clients):
                relay, stream = client.relay, client.transport
                if not isinstance(relay, Relay) or not isinstance(stream, Stream):
                    continue
                leaving = take_leave(relay, stream, client.since_s)
                if leaving is None:
                    continue
                proxy.forget(client)
                sock, moving = self._leaving[leaving[1].process_id] = leaving
                await channel.tell(asdict(moving), [sock.fileno()])
                moved += 1
                if moved % MOVED_AT_ONCE == 0:
                    await asyncio.sleep(0)
            for lane in proxy.lanes.values() if moved else ():  # those who stay make what they need again
                lane.pools.close()
            pause_s = LOOK_S if moved or self._leaving else min(2 * pause_s, LOOK_LAST_S)
            if proxy.clients or self._leaving or proxy.predecessor is not None:
                await asyncio.wait({hearing}, timeout=pause_s)
            if hearing.done():
                raise ConnectionResetError("the other proxy has ended")
        await channel.tell({"over": True})
        self.is_over.set()

    async def _hear(self, channel: Channel) -> None:
        """Who has arrived there; and requests to cancel what runs here, which come to the new proxy."""
        while True:
            word, _ = await channel.hear()
            if "has" in word:
                self._leaving.pop(word["has"])[0].close()
            elif "lacks" in word:
                self._proxy.take_in(*self._leaving.pop(word["lacks"]))
            else:
                cancelling = asyncio.get_running_loop().create_task(self._cancel(channel, word))
                self._cancelling.add(cancelling)
                cancelling.add_done_callback(self._cancelling.discard)

    async def _cancel(self, channel: Channel, word: Mapping[str, Any]) -> None:
        await self._proxy.begin_cancel(word["cancel"], word["secret"].encode("latin-1"))
        with suppress(OSError):
            await channel.tell({"cancelled": word["cancel"]})


class Predecessor:
    """The proxy whose place this one takes."""

    def __init__(self, channel: Channel, word: Mapping[str, Any], files: Sequence[int]) -> None:
        self._channel = channel
        self._word = word
        left = iter(map(_socket_of, files))
        self.ports: Sockets = {name: [next(left) for _ in range(count)] for name, count in word["ports"].items()}
        self._retiring: asyncio.Task[None] | None = None
        self._cancelling: dict[asyncio.Future[None], int] = {}

    def begin(self, proxy: Proxy) -> None:
        """Go by what it knows, and begin to take over all that it has."""
        proxy.predecessor = self
        proxy.process_ids = itertools.count(self._word["process_ids_from"])
        proxy.databases.heard(self._word["said"])
        for port, usual in self._word.get("usual", {}).items():  # an older version does not tell
            proxy.lanes[Purpose(port)].admission.inherit(usual)
        for user, keys in self.learned():
            if user in proxy.users or proxy.settings.proxy.auth_user is not None:
                proxy.users.inherit(user, keys)
        self._retiring = asyncio.get_running_loop().create_task(self._retire(proxy))

    async def leave(self) -> None:
        """Take nobody over any more: who is still there stays there."""
        if self._retiring is not None:
            self._retiring.cancel()
            await asyncio.gather(self._retiring, return_exceptions=True)

    def learned(self) -> list[tuple[str, Keys]]:
        """The keys of users that have proved to have them."""
        return [
            (user, Keys(bytes.fromhex(salt), iterations, bytes.fromhex(client_key), bytes.fromhex(server_key)))
            for user, keys in self._word["keys"].items()
            for salt, iterations, client_key, server_key in keys
        ]

    async def _retire(self, proxy: Proxy) -> None:
        """Take over everything that it has, once ``proxy`` can serve."""
        try:
            await proxy.heard.wait()
            with suppress(TimeoutError):  # else there is no primary, for the old proxy as little as for this one
                async with asyncio.timeout(READY_S):
                    while not proxy.lanes[Purpose.WRITE].surely_serves():
                        await proxy.routing.wait_changed()
            with suppress(OSError):  # it has ended: `hear` says so, when the ports are open
                await self._channel.tell({"serves": True, "ports": proxy.ports.numbers})
            await proxy.ports.accept()
            log.info("proxy.succeeded", clients=await self._take_in_all(proxy))
        except OSError as error:
            log.warning("proxy.predecessor_lost", reason=str(error))
        finally:
            self._channel.close()
            proxy.predecessor = None

    async def _take_in_all(self, proxy: Proxy) -> int:
        moved = 0
        while True:
            word, files = await self._channel.hear()
            if "over" in word:
                return moved
            if "said" in word:
                proxy.databases.heard(word["said"])
            elif "cancelled" in word:
                self._answered(word["cancelled"])
            elif not files:  # no file was free for it (recvmsg(2), MSG_CTRUNC)
                await self._channel.tell({"lacks": word["process_id"]})
            else:
                await self._channel.tell({"has": word["process_id"]})  # before anything is read of the client
                proxy.take_in(_socket_of(files[0]), Moving(**word))
                moved += 1

    def _answered(self, process_id: int) -> None:
        for waiting, asked_id in self._cancelling.items():
            if asked_id == process_id and not waiting.done():
                waiting.set_result(None)
                return

    async def cancel(self, process_id: int, secret: bytes) -> None:
        """Pass a request to cancel on: the session may be there still, unless the proxy has ended.

        Returns when it has reached the server, as whoever asks relies on.
        """
        if len(self._cancelling) >= FORWARDED_CANCELS_MAX:
            return
        done = asyncio.get_running_loop().create_future()
        self._cancelling[done] = process_id
        try:
            with suppress(OSError):
                await self._channel.tell({"cancel": process_id, "secret": secret.decode("latin-1")})
                async with asyncio.timeout(ANSWER_S):
                    await done
        finally:
            del self._cancelling[done]


async def find_predecessor(settings: ListenerSettings) -> Predecessor | None:
    """The proxy that runs at the same address, if one does; raises EnvironmentFault if its place cannot be taken."""
    sock = socket.socket(socket.AF_UNIX, socket.SOCK_STREAM)
    try:
        await _connect(sock, _address_of(settings))
    except TimeoutError as error:  # others wait there already
        sock.close()
        raise _does_not_answer("others wait for it, too") from error
    except OSError:
        sock.close()
        log.info("proxy.no_predecessor", host=settings.host, write_port=settings.write_port)
        return None
    channel = Channel(sock)
    if not channel.is_trusted:  # no proxy, or one that does not trust us either: then its ports are in use
        channel.close()
        log.warning("proxy.stranger_has_the_name", fix="a proxy to be replaced has to run as the same user")
        return None
    try:
        async with asyncio.timeout(ANSWER_S):
            word, files = await channel.hear()
    except OSError as error:  # also if it took too long
        channel.close()
        raise _does_not_answer(str(error) or f"not within {ANSWER_S:g} s") from error
    if word["format"] != FORMAT:
        raise EnvironmentFault("--take-over: the proxy that runs is of another version: stop it, then start this one")
    return Predecessor(channel, word, files)


async def _connect(sock: socket.socket, address: str) -> None:
    """Connect, retrying while the listen queue is full: any local user can fill it. Raises OSError or TimeoutError."""
    sock.setblocking(False)
    async with asyncio.timeout(ANSWER_S):
        while True:
            with suppress(BlockingIOError):
                sock.connect(address)
                return
            await asyncio.sleep(0)


def _does_not_answer(reason: str) -> EnvironmentFault:
    fix = "stop it, then start this one; or is it another user's?"
    return EnvironmentFault(f"--take-over: the proxy that runs does not answer ({reason}): {fix}")


def _socket_of(file: int) -> socket.socket:
    sock = socket.socket(fileno=file)
    sock.setblocking(False)
    return sock


def _address_of(settings: ListenerSettings) -> str:
    return f"\0holdfast-proxy {settings.host}:{settings.write_port}"
