"""The proxy's TLS transport, tested against a blocking `ssl` client."""

import asyncio
import os
import socket
import ssl
import sys
from collections.abc import AsyncIterator

import pytest
import pytest_asyncio
import trustme

from holdfast.proxy.net.reactor import TLS_RECORD_BYTES, Reactor
from holdfast.proxy.net.streams import SocketTransport
from holdfast.proxy.net.tls import perform_handshake
from tests.support.proxy.recorder import HIGH_BYTES, Recorder

NAME = "proxy.example"
MANY = 3_000_000


class Encrypted:
    """A stream, and the client at the other end, which blocks in a thread."""

    def __init__(self, protocol: Recorder, stream: SocketTransport, client: ssl.SSLSocket) -> None:
        self.protocol, self.stream, self.client = protocol, stream, client

    async def read(self, count: int) -> bytes:
        return await asyncio.to_thread(self._read, count)

    def _read(self, count: int) -> bytes:
        data = bytearray()
        while len(data) < count and (more := self.client.recv(count - len(data))):
            data += more
        return bytes(data)


@pytest.fixture(scope="module")
def contexts() -> tuple[ssl.SSLContext, ssl.SSLContext]:
    """Return the server's and the client's context."""
    authority = trustme.CA()
    server, client = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER), ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
    authority.issue_cert(NAME).configure_cert(server)
    authority.configure_trust(client)
    return server, client


@pytest_asyncio.fixture(params=[ssl.TLSVersion.TLSv1_2, ssl.TLSVersion.TLSv1_3], ids=["1.2", "1.3"])
async def pair(
    request: pytest.FixtureRequest, reactor: Reactor, contexts: tuple[ssl.SSLContext, ssl.SSLContext]
) -> AsyncIterator[Encrypted]:
    server, client = contexts
    server.maximum_version = request.param
    ours, peer = socket.socketpair()
    ours.setblocking(False)
    peer.settimeout(10)
    shaking = asyncio.to_thread(client.wrap_socket, peer, server_hostname=NAME, suppress_ragged_eofs=False)
    accepted, encrypted = await asyncio.gather(perform_handshake(reactor, ours, server), shaking)
    protocol = Recorder()
    pair = Encrypted(protocol, SocketTransport(reactor, accepted, protocol, HIGH_BYTES), encrypted)
    yield pair
    pair.stream.abort()
    pair.client.close()
    await protocol.until(lambda: "lost" in protocol.calls)


async def test_bytes_go_both_ways(pair: Encrypted) -> None:
    pair.client.send(b"question")
    await pair.protocol.until(lambda: pair.protocol.received == b"question")
    pair.stream.write(b"answer")
    assert await pair.read(6) == b"answer"
    assert pair.stream.get_extra_info("ssl_object").version().startswith("TLS")


async def test_buffered_writes_stay_in_order_while_more_is_written(pair: Encrypted) -> None:
    """OpenSSL requires a partly written record to be retried with the same content."""
    sent = os.urandom(MANY)
    reading = asyncio.create_task(pair.read(len(sent)))
    for begin in range(0, len(sent), 70_001):
        pair.stream.write(sent[begin : begin + 70_001])
        await asyncio.sleep(0)
    assert await reading == sent
    await pair.protocol.until(lambda: pair.stream.get_write_buffer_size() == 0)


async def test_pause_and_resume_writing_are_each_called_once(pair: Encrypted) -> None:
    for _ in range(30):
        pair.stream.write(bytes(100_000))
    assert pair.protocol.calls == ["made", "pause"]
    await pair.read(MANY)
    await pair.protocol.until(lambda: pair.protocol.calls[-1] == "resume")
    assert pair.protocol.calls == ["made", "pause", "resume"]


async def test_all_records_of_a_burst_are_delivered(pair: Encrypted) -> None:
    """Nothing may stay behind in OpenSSL, where epoll does not see it."""
    sent = os.urandom(5 * TLS_RECORD_BYTES + 1)
    pair.stream.pause_reading()
    pair.client.sendall(sent)
    pair.stream.resume_reading()
    await pair.protocol.until(lambda: len(pair.protocol.received) == len(sent))
    assert pair.protocol.received == sent


async def test_close_flushes_output_and_sends_close_notify(pair: Encrypted) -> None:
    pair.stream.write(bytes(MANY))
    pair.stream.close()
    assert await pair.read(MANY) == bytes(MANY)
    assert await asyncio.to_thread(pair.client.recv, 1) == b""  # an EOF without close_notify would raise here
    await pair.protocol.until(lambda: "lost" in pair.protocol.calls)
    assert pair.protocol.error is None


@pytest.mark.parametrize("says_goodbye", [True, False])
async def test_client_eof_closes_after_delivering_earlier_data(pair: Encrypted, says_goodbye: bool) -> None:
    pair.client.send(b"final data")
    if says_goodbye:
        plain = await asyncio.to_thread(pair.client.unwrap)
        plain.close()
    else:
        pair.client.close()
    await pair.protocol.until(lambda: "lost" in pair.protocol.calls)
    assert pair.protocol.received == b"final data"
    assert pair.protocol.error is None


async def test_a_record_that_was_tampered_with_ends_the_connection(pair: Encrypted) -> None:
    os.write(pair.client.fileno(), b"\x17\x03\x03\x00\x20" + bytes(32))
    await pair.protocol.until(lambda: "lost" in pair.protocol.calls)
    assert isinstance(pair.protocol.error, ssl.SSLError)
    assert pair.protocol.received == b""


async def test_ssl_object_is_released_on_close(pair: Encrypted) -> None:
    encryption = pair.stream.socket.raw_socket._sslobj  # type: ignore[attr-defined]
    pair.stream.abort()
    unshared = object()  # the count of a local variable differs between Python versions
    assert sys.getrefcount(encryption) == sys.getrefcount(unshared), "it takes kilobytes, and the stream can outlive it"


async def test_canceled_handshake_closes_the_socket(
    reactor: Reactor, contexts: tuple[ssl.SSLContext, ssl.SSLContext]
) -> None:
    ours, peer = socket.socketpair()
    ours.setblocking(False)
    with pytest.raises(TimeoutError):
        async with asyncio.timeout(0.01):
            await perform_handshake(reactor, ours, contexts[0])
    assert await asyncio.to_thread(peer.recv, 1) == b""
    peer.close()
