"""Direct TLS negotiation and the PROXY protocol."""

import asyncio
import contextlib
import socket
import ssl
import struct
from collections.abc import AsyncIterator
from typing import Any

import psycopg
import pytest
import trustme

from holdfast.cluster.proxy_warnings import describe_restrictions
from holdfast.core.model.errors import ProtocolViolationError
from holdfast.core.pgwire import messages as m
from holdfast.core.pgwire.proxy_protocol import V2_SIGNATURE, parse_proxy_header
from holdfast.core.pgwire.startup import TLS_REQUEST
from holdfast.proxy.net.limits import PENDING_LOGINS_MIN
from holdfast.system.security.pki import CertificateAuthority
from tests.integration.proxy.test_encryption import write_certificate
from tests.support.flood import exchange, flood
from tests.support.proxy.cluster import Cluster, fetch, until
from tests.support.proxy.servers import USER, Server
from tests.support.tls import write_credentials

pytestmark = pytest.mark.live

TRUSTED: dict[str, Any] = {"proxy_protocol_networks": ("127.0.0.0/8",)}
STARTUP = m.startup_message({"user": USER, "database": "app"})
V1 = b"PROXY TCP4 192.0.2.7 192.0.2.1 4711 5432\r\n"
_V6_BODY = socket.inet_pton(socket.AF_INET6, "2001:db8::7") + bytes(16) + struct.pack("!HH", 4711, 5432) + b"\4\0\1x"
V2 = V2_SIGNATURE + struct.pack("!BBH", 0x21, 0x21, len(_V6_BODY)) + _V6_BODY
needs_direct_tls = pytest.mark.skipif(psycopg.pq.version() < 170000, reason="sslnegotiation needs libpq 17")


def tls_settings(cluster: Cluster) -> dict[str, Any]:
    certificate, key = write_certificate(trustme.CA(), cluster.tmp_path, "proxy")
    return {"tls_cert_file": certificate, "tls_key_file": key}


@contextlib.asynccontextmanager
async def load_balancer(port: int, header: bytes) -> AsyncIterator[str]:
    """Yield the port of a relay that sends ``header`` in one segment with the client's first bytes."""

    async def pump(reader: asyncio.StreamReader, writer: asyncio.StreamWriter, prefix: bytes = b"") -> None:
        with contextlib.closing(writer), contextlib.suppress(OSError):
            while data := await reader.read(65536):
                writer.write(prefix + data)
                prefix = b""

    async def relay(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        upstream_reader, upstream_writer = await asyncio.open_connection("127.0.0.1", port)
        await asyncio.gather(pump(reader, upstream_writer, header), pump(upstream_reader, writer))

    async with asyncio.TaskGroup() as relays:

        def accept(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
            relays.create_task(relay(reader, writer))

        with contextlib.closing(await asyncio.start_server(accept, "127.0.0.1", 0)) as server:
            yield str(server.sockets[0].getsockname()[1])


@pytest.mark.parametrize(
    ("header", "source"),
    [
        (V1, ("192.0.2.7", 4711)),
        (b"PROXY TCP6 2001:db8::7 ::1 4711 5432\r\n", ("2001:db8::7", 4711)),
        (b"PROXY UNKNOWN\r\n", None),
        (V2, ("2001:db8::7", 4711)),
        (V2_SIGNATURE + b"\x21\x11\0\x0c\xc0\0\2\7\0\0\0\0\0\5\0\0", ("192.0.2.7", 5)),
        (V2_SIGNATURE + b"\x20\0\0\0", None),
    ],
)
def test_header_is_parsed_once_it_is_complete(header: bytes, source: tuple[str, int] | None) -> None:
    assert not any(parse_proxy_header(header[:length]) for length in range(len(header)))
    assert parse_proxy_header(header + STARTUP) == (len(header), source)


@pytest.mark.parametrize(
    "header",
    [
        b"PROXY " + b"x" * 200,
        b"PROXY TCP4\r\n",
        V1.replace(b"TCP4", b"TCP6"),
        V1.replace(b"4711", b"65536"),
        V2_SIGNATURE + b"\x21\x11\xff\xff",
        V2_SIGNATURE + b"\x21\x11\0\4abcd",
        V2_SIGNATURE + b"\x31\x11\0\0",
    ],
)
def test_invalid_header_is_rejected(header: bytes) -> None:
    with pytest.raises(ProtocolViolationError):
        parse_proxy_header(header)


async def test_status_reports_expiry_of_the_certificate_for_clients(cluster: Cluster) -> None:
    authority, directory = CertificateAuthority.create("clients"), cluster.tmp_path / "clients"
    files = write_credentials(directory, authority, validity_days=20)
    proxy = await cluster.start(tls_cert_file=files.cert_file, tls_key_file=files.key_file)
    assert f"certificate {files.cert_file} expires within 30 days" in str(describe_restrictions(proxy.status()))
    write_credentials(directory, authority)
    assert "expires" not in str(describe_restrictions(proxy.status()))


@needs_direct_tls
async def test_direct_tls_with_channel_binding(cluster: Cluster, shared_primary: Server) -> None:
    await cluster.serve(shared_primary, 1)
    await cluster.start(tls_mode="require", **tls_settings(cluster))
    async with await cluster.connect(sslmode="require", sslnegotiation="direct", channel_binding="require") as client:
        assert await fetch(client, "select current_user") == USER


@pytest.mark.parametrize(
    ("protocols", "packet", "error"), [([], b"", b"ALPN"), (["postgresql"], TLS_REQUEST, b"already negotiated")]
)
async def test_direct_tls_needs_alpn_and_cannot_be_nested(
    cluster: Cluster, protocols: list[str], packet: bytes, error: bytes
) -> None:
    await cluster.start(**tls_settings(cluster))
    context = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
    context.check_hostname, context.verify_mode = False, ssl.CERT_NONE
    context.set_alpn_protocols(protocols)

    def converse() -> bytes:
        with context.wrap_socket(socket.create_connection(("127.0.0.1", cluster.write_port))) as sock:
            if packet:
                sock.sendall(packet)
            return sock.recv(1000)

    assert error in await asyncio.to_thread(converse)


@pytest.mark.parametrize(("header", "host"), [(V1, "192.0.2.7"), (V2, "2001:db8::7")], ids=["v1", "v2"])
@pytest.mark.parametrize(
    "options",
    [
        {"sslmode": "disable"},
        {"sslmode": "require"},
        pytest.param({"sslmode": "require", "sslnegotiation": "direct"}, marks=needs_direct_tls),
    ],
)
async def test_console_shows_the_forwarded_address(
    cluster: Cluster, header: bytes, host: str, options: dict[str, Any]
) -> None:
    await cluster.start(admin_users=(USER,), **TRUSTED, **tls_settings(cluster))
    async with (
        load_balancer(cluster.write_port, header) as port,
        await cluster.connect(port=port, dbname="pgbouncer", **options) as console,
    ):
        rows = await (await console.execute("SHOW CLIENTS")).fetchall()
    assert [row[4:6] for row in rows] == [(host, 4711)]


async def test_header_is_required_from_trusted_networks_and_refused_from_others(cluster: Cluster) -> None:
    proxy = await cluster.start(**TRUSTED)
    assert b"must send a PROXY protocol header" in await exchange(cluster.write_port, STARTUP)
    proxy.configure(cluster.settings(proxy_protocol_networks=("192.0.2.0/24",)))
    for header in (V1, V2):
        assert b"not in proxy.proxy_protocol_networks" in await exchange(cluster.write_port, header + STARTUP)


async def test_stalled_headers_are_evicted(cluster: Cluster, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("holdfast.proxy.run.read_file_limit", lambda: 0)
    proxy = await cluster.start(admin_users=(USER,), **TRUSTED)
    async with flood(cluster.write_port, [V1[:20], V2[:20], V1, b""] * 25):
        await until(lambda: proxy.pending_logins.evicted == 100 - PENDING_LOGINS_MIN)
        async with load_balancer(cluster.write_port, V1) as port, await cluster.connect(port=port, dbname="pgbouncer"):
            pass
    await until(lambda: not proxy.clients)
