"""Calls between the proxy's supervisor and a worker.

Messages are pickled, which is safe only because both ends of the socket pair belong to the same program.
"""

from __future__ import annotations

import asyncio
import itertools
import pickle
import socket
import struct
from collections.abc import Callable, Coroutine, Mapping
from contextlib import suppress
from functools import partial
from typing import Any, Final

import structlog

log = structlog.get_logger(__name__)

CallHandler = Callable[..., Coroutine[Any, Any, Any]]

_LENGTH: Final = struct.Struct("!I")


class ChannelClosedError(Exception):
    """The other process exited before it answered."""


class Channel:
    """One end of a socket pair. Handlers start in the order in which the calls were made."""

    def __init__(self, sock: socket.socket, handlers: Mapping[str, CallHandler]) -> None:
        self._sock = sock
        self._handlers = handlers
        self._writer: asyncio.StreamWriter | None = None
        self._unsent: list[bytes] = []
        self._call_ids = itertools.count(1)
        self._calls: dict[int, asyncio.Future[Any]] = {}
        self._tasks: set[asyncio.Task[Any]] = set()
        self._is_closed = False

    @property
    def unanswered_count(self) -> int:
        return len(self._calls)

    def call(self, method: str, *arguments: object) -> asyncio.Future[Any]:
        """Send a call, which has no timeout. The future raises `ChannelClosedError`, or `RuntimeError` for a bug."""
        future = asyncio.get_running_loop().create_future()
        future.add_done_callback(lambda done: done.cancelled() or done.exception())  # the caller need not wait
        if self._is_closed:
            future.set_exception(ChannelClosedError())
            return future
        call_id = next(self._call_ids)
        self._send(call_id, method, arguments)
        self._calls[call_id] = future
        return future

    def flush(self) -> None:
        """Send the calls made so far, in a process that exits without calling `run`."""
        self._sock.sendall(b"".join(self._unsent))

    async def run(self) -> None:
        """Exchange messages until the other process exits. Running handlers continue."""
        reader, writer = await asyncio.open_connection(sock=self._sock)
        self._writer = writer
        writer.write(b"".join(self._unsent))
        try:
            with suppress(asyncio.IncompleteReadError, ConnectionError):
                while True:
                    (size_bytes,) = _LENGTH.unpack(await reader.readexactly(_LENGTH.size))
                    self._receive(*pickle.loads(await reader.readexactly(size_bytes)))
        finally:
            self._is_closed = True
            writer.close()
            for future in self._calls.values():
                if not future.done():
                    future.set_exception(ChannelClosedError())

    def _send(self, call_id: int, method: str | None, value: object) -> None:
        body = pickle.dumps((call_id, method, value))
        message = _LENGTH.pack(len(body)) + body
        if self._writer is None:
            self._unsent.append(message)
        elif not self._writer.is_closing():
            self._writer.write(message)

    def _receive(self, call_id: int, method: str | None, value: Any) -> None:
        if method is not None:
            task = asyncio.create_task(self._handlers[method](*value))
            self._tasks.add(task)
            task.add_done_callback(partial(self._answer, call_id, method))
            return
        future = self._calls.pop(call_id)
        if future.done():
            return
        if isinstance(value, RuntimeError):
            future.set_exception(value)
        else:
            future.set_result(value)

    def _answer(self, call_id: int, method: str, task: asyncio.Task[Any]) -> None:
        self._tasks.discard(task)
        if task.cancelled():
            return  # the process is exiting, which ends the call
        if (error := task.exception()) is None:
            self._send(call_id, None, task.result())
        else:
            log.error("proxy.call_failed", method=method, exc_info=error)
            self._send(call_id, None, RuntimeError(f"call {method} failed in another proxy process"))
