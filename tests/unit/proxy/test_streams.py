"""The `asyncio.Protocol` contract of `SocketTransport`, tested on real sockets."""

import asyncio
import errno
import os
import resource
import select
import socket
from collections.abc import AsyncIterator
from contextlib import suppress

import pytest
import pytest_asyncio

from holdfast.proxy.net.reactor import Reactor
from holdfast.proxy.net.streams import ACCEPT_BATCH_SIZE, SocketListener, SocketTransport, connect
from holdfast.proxy.net.syscalls import READ_BYTES
from holdfast.system.sockets import listen
from tests.support.proxy.recorder import HIGH_BYTES, Recorder


class Pair:
    """A stream and the other end of its socket."""

    def __init__(self, reactor: Reactor) -> None:
        ours, self.peer = socket.socketpair()
        ours.setblocking(False)
        self.peer.setblocking(False)
        self.protocol = Recorder()
        self.stream = SocketTransport(reactor, ours, self.protocol, HIGH_BYTES)

    async def read(self, count: int) -> bytes:
        loop = asyncio.get_running_loop()
        data = bytearray()
        async with asyncio.timeout(10):
            while len(data) < count:
                data += await loop.sock_recv(self.peer, count - len(data))
        return bytes(data)


@pytest_asyncio.fixture
async def pair(reactor: Reactor) -> AsyncIterator[Pair]:
    pair = Pair(reactor)
    yield pair
    pair.stream.abort()
    pair.peer.close()
    await pair.protocol.until(lambda: "lost" in pair.protocol.calls)


async def test_bytes_go_both_ways(pair: Pair) -> None:
    pair.peer.send(b"question")
    await pair.protocol.until(lambda: pair.protocol.received == b"question")
    pair.stream.write(b"answer")
    assert await pair.read(6) == b"answer"


async def test_buffered_writes_are_sent_in_order(pair: Pair) -> None:
    sent = os.urandom(3_000_000)
    for begin in range(0, len(sent), 100_000):
        pair.stream.write(sent[begin : begin + 100_000])
    assert pair.stream.get_write_buffer_size() > HIGH_BYTES
    assert await pair.read(len(sent)) == sent
    assert pair.stream.get_write_buffer_size() == 0


async def test_pause_and_resume_writing_are_each_called_once(pair: Pair) -> None:
    for _ in range(30):
        pair.stream.write(bytes(100_000))
    assert pair.protocol.calls == ["made", "pause"]
    await pair.read(3_000_000)
    await pair.protocol.until(lambda: pair.protocol.calls[-1] == "resume")
    assert pair.protocol.calls == ["made", "pause", "resume"]


async def test_paused_reading_delivers_nothing_and_does_not_spin(pair: Pair, reactor: Reactor) -> None:
    pair.stream.pause_reading()
    pair.peer.send(b"later")
    pair.peer.close()  # epoll reports a hangup even if it was not requested
    await asyncio.sleep(0)
    assert select.select([reactor], [], [], 0) == ([], [], [])
    assert pair.protocol.received == b""
    pair.stream.resume_reading()
    await pair.protocol.until(lambda: "lost" in pair.protocol.calls)
    assert pair.protocol.received == b"later"


async def test_closing_sends_all_that_was_written(pair: Pair) -> None:
    pair.stream.write(bytes(2_000_000))
    pair.stream.close()
    assert pair.stream.is_closing()
    assert pair.protocol.calls[-1] == "pause"
    assert await pair.read(2_000_000) == bytes(2_000_000)
    await pair.protocol.until(lambda: "lost" in pair.protocol.calls)
    assert pair.protocol.error is None
    assert await asyncio.get_running_loop().sock_recv(pair.peer, 1) == b""


async def test_abort_drops_output_and_reports_loss_in_a_later_iteration(pair: Pair) -> None:
    pair.stream.write(bytes(2_000_000))
    pair.stream.abort()
    assert "lost" not in pair.protocol.calls
    await pair.protocol.until(lambda: "lost" in pair.protocol.calls)
    assert pair.protocol.calls.count("lost") == 1
    assert "resume" not in pair.protocol.calls
    pair.stream.write(b"discarded")
    pair.stream.close()
    pair.stream.abort()
    await asyncio.sleep(0)
    assert pair.protocol.calls.count("lost") == 1


async def test_eof_closes_after_delivering_earlier_data(pair: Pair) -> None:
    pair.peer.send(b"final data")
    pair.peer.close()
    await pair.protocol.until(lambda: "lost" in pair.protocol.calls)
    assert pair.protocol.received == b"final data"
    assert pair.protocol.error is None


async def test_a_reset_is_an_error(reactor: Reactor) -> None:
    (listening,) = await listen("127.0.0.1", 0, 5)
    server = asyncio.get_running_loop().create_future()
    listener = SocketListener(reactor, [listening], server.set_result)
    protocol = Recorder()
    stream = SocketTransport(reactor, await connect(*listening.getsockname()), protocol, HIGH_BYTES)
    accepted: socket.socket = await server
    accepted.setsockopt(socket.SOL_SOCKET, socket.SO_LINGER, b"\x01\0\0\0\0\0\0\0")
    accepted.close()
    await protocol.until(lambda: "lost" in protocol.calls)
    assert isinstance(protocol.error, ConnectionResetError)
    assert stream.is_closing()
    listener.close()


async def test_broken_pipe_is_reported_once(pair: Pair) -> None:
    pair.stream.pause_reading()
    pair.peer.close()
    for _ in range(3):
        pair.stream.write(b"into the void")
    await pair.protocol.until(lambda: "lost" in pair.protocol.calls)
    assert isinstance(pair.protocol.error, BrokenPipeError)
    assert pair.protocol.calls.count("lost") == 1


async def test_data_larger_than_one_read_arrives_completely(pair: Pair) -> None:
    sent = os.urandom(5 * READ_BYTES + 1)
    await asyncio.get_running_loop().sock_sendall(pair.peer, sent)
    await pair.protocol.until(lambda: len(pair.protocol.received) == len(sent))
    assert pair.protocol.received == sent


async def test_transport_aborted_earlier_in_the_iteration_gets_no_data(reactor: Reactor) -> None:
    first, second = Pair(reactor), Pair(reactor)
    second.protocol.changed = first.protocol.changed
    first.protocol.on_data = lambda data: second.stream.abort()
    second.protocol.on_data = lambda data: first.stream.abort()
    first.peer.send(b"1")
    second.peer.send(b"2")
    await first.protocol.until(lambda: bool(first.protocol.calls[1:] or second.protocol.calls[1:]))
    for pair in (first, second):
        if not pair.stream.is_closing():
            pair.stream.abort()
        pair.peer.close()
    await asyncio.sleep(0)
    assert sorted([bytes(first.protocol.received), bytes(second.protocol.received)]) in ([b"", b"1"], [b"", b"2"])


async def test_callback_exception_closes_one_connection_and_is_reported(reactor: Reactor) -> None:
    faulty, other = Pair(reactor), Pair(reactor)
    heard: list[object] = []
    asyncio.get_running_loop().set_exception_handler(lambda loop, context: heard.append(context.get("exception")))

    def stumble(data: bytes) -> None:
        raise LookupError("stumbled")

    faulty.protocol.on_data = stumble
    faulty.peer.send(b"x")
    other.peer.send(b"y")
    await faulty.protocol.until(lambda: "lost" in faulty.protocol.calls)
    await other.protocol.until(lambda: other.protocol.received == b"y")
    assert [type(fault) for fault in heard] == [LookupError]
    for pair in (faulty, other):
        pair.stream.abort()
        pair.peer.close()


async def test_detached_socket_keeps_unread_data(pair: Pair) -> None:
    pair.stream.pause_reading()
    pair.peer.send(b"for the next owner")
    sock = pair.stream.detach()
    assert await asyncio.get_running_loop().sock_recv(sock, 100) == b"for the next owner"
    assert pair.protocol.received == b""
    sock.close()
    pair.protocol.calls.append("lost")  # a detached transport never reports the loss


async def test_listener_accepts_more_clients_than_one_batch(reactor: Reactor) -> None:
    (listening,) = await listen("127.0.0.1", 0, 1024)
    accepted: list[socket.socket] = []
    all_in = asyncio.Event()

    def take(sock: socket.socket) -> None:
        accepted.append(sock)
        if len(accepted) == 3 * ACCEPT_BATCH_SIZE:
            all_in.set()

    listener = SocketListener(reactor, [listening], take)
    clients = [socket.create_connection(listening.getsockname()) for _ in range(3 * ACCEPT_BATCH_SIZE)]
    async with asyncio.timeout(10):
        await all_in.wait()
    assert not any(sock.getblocking() for sock in accepted)
    listener.close()
    for sock in [*clients, *accepted]:
        sock.close()


async def test_listener_resumes_after_running_out_of_descriptors(
    reactor: Reactor, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("holdfast.proxy.net.streams.ACCEPT_PAUSE_S", 0.01)
    (listening,) = await listen("127.0.0.1", 0, 8)
    came = asyncio.get_running_loop().create_future()
    listener = SocketListener(reactor, [listening], came.set_result)
    client = socket.create_connection(listening.getsockname())
    soft, hard = resource.getrlimit(resource.RLIMIT_NOFILE)
    taken: list[int] = []
    try:
        resource.setrlimit(resource.RLIMIT_NOFILE, (max(client.fileno(), listening.fileno()) + 8, hard))
        with suppress(OSError):
            while True:
                taken.append(os.dup(0))
        for _ in range(20):
            await asyncio.sleep(0)
        assert not came.done()
    finally:
        resource.setrlimit(resource.RLIMIT_NOFILE, (soft, hard))
        for descriptor in taken:
            os.close(descriptor)
    async with asyncio.timeout(10):
        (await came).close()
    listener.close()
    client.close()


async def test_connect_tries_every_address_and_reports_the_error() -> None:
    (listening,) = await listen("127.0.0.1", 0, 1)
    port = listening.getsockname()[1]
    sock = await connect("localhost", port)
    assert sock.getpeername()[1] == port
    sock.close()
    listening.close()
    with pytest.raises(ConnectionRefusedError):
        await connect("127.0.0.1", port)
    with pytest.raises(OSError, match="not a valid host name"):
        await connect("two..dots", port)


async def test_a_port_in_use_is_an_error_and_leaves_nothing_open() -> None:
    (listening,) = await listen("127.0.0.1", 0, 1)
    with pytest.raises(OSError, match=f"Errno {errno.EADDRINUSE}"):
        await listen("127.0.0.1", listening.getsockname()[1], 1)
    listening.close()


def test_unopened_reactor_raises() -> None:
    reactor = Reactor()
    with pytest.raises(RuntimeError, match="open the reactor first"):
        _ = reactor.loop
    reactor.close()
    reactor.close()
