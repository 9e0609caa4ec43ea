"""TLS on both sides: what clients that ask for it are shown, how servers are asked, and the handshake."""

from __future__ import annotations

import asyncio
import contextlib
import socket
import ssl
from collections.abc import Awaitable, Callable, Mapping
from dataclasses import dataclass, field
from functools import partial
from pathlib import Path

from holdfast.model.errors import ConfigurationError
from holdfast.model.settings import ListenerSettings
from holdfast.model.settings import ServerTls as Mode
from holdfast.proxy.reactor import IN, OUT, Reactor
from holdfast.proxy.syscalls import READ_BYTES
from holdfast.wire.certificates import end_point_of
from holdfast.wire.startup import TLS_REQUEST


class ShownContext(ssl.SSLContext):
    """For clients. It knows its certificate, also when another one has taken the place of its file."""

    end_point: bytes | None = None
    """What logins can be bound to, if there is something."""


def tls_context(proxy: ListenerSettings) -> ShownContext | None:
    """For clients, of the certificate and its key; None: nobody can encrypt. Raises ConfigurationError."""
    if proxy.tls_mode == "disable":
        return None
    if proxy.tls_cert_file is None and proxy.tls_key_file is None:
        if proxy.tls_by_name:
            raise ConfigurationError(
                "setting proxy.tls_by_name: proxy.tls_cert_file and tls_key_file are needed for who gives no name"
            )
        if proxy.tls_mode != "allow":
            raise ConfigurationError(
                f"setting proxy.tls_mode: {proxy.tls_mode} needs proxy.tls_cert_file and tls_key_file"
            )
        return None
    if proxy.tls_cert_file is None or proxy.tls_key_file is None:
        raise ConfigurationError("settings proxy.tls_cert_file and proxy.tls_key_file belong together: set both")
    named = "settings proxy.tls_cert_file and proxy.tls_key_file"
    context = _showing(proxy, proxy.tls_cert_file, proxy.tls_key_file, named)
    others = {
        name.lower(): _showing(proxy, files.cert_file, files.key_file, f"setting proxy.tls_by_name.{name}")
        for name, files in proxy.tls_by_name.items()
    }
    if others:
        context.sni_callback = partial(_show_by_name, others)
    return context


def _showing(proxy: ListenerSettings, certificate: Path, key: Path, named: str) -> ShownContext:
    """A context with this certificate; ``named``: the settings that an error tells of."""
    context = ShownContext(ssl.PROTOCOL_TLS_SERVER)
    context.minimum_version = ssl.TLSVersion.TLSv1_2
    context.options |= ssl.OP_NO_RENEGOTIATION
    try:
        context.load_cert_chain(certificate, key)
        context.end_point = end_point_of(_certificate_of(context))
    except (OSError, ssl.SSLError) as error:
        raise ConfigurationError(f"{named}: {certificate} and {key} cannot be used: {error}") from error
    if proxy.tls_mode == "verify-ca":
        _trust(context, "tls", proxy.tls_mode, proxy.tls_ca_file)
    return context


def _show_by_name(
    others: Mapping[str, ShownContext], encrypted: ssl.SSLSocket | ssl.SSLObject, name: str | None, _: ssl.SSLContext
) -> None:
    """Show a client the certificate for the name by which it calls (RFC 6066, 3), if there is one."""
    called = (name or "").lower()
    context = others.get(called) or others.get("*." + called.partition(".")[2])
    if context is not None:
        encrypted.context = context


def _certificate_of(shown: ssl.SSLContext) -> bytes:
    """The certificate (DER) that a context shows, as somebody sees it who connects; its file may be another by now."""
    to_client, to_server = ssl.MemoryBIO(), ssl.MemoryBIO()
    looking = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
    looking.check_hostname, looking.verify_mode = False, ssl.CERT_NONE
    client, server = looking.wrap_bio(to_client, to_server), shown.wrap_bio(to_server, to_client, server_side=True)
    while True:
        with contextlib.suppress(ssl.SSLWantReadError):
            client.do_handshake()
            return client.getpeercert(binary_form=True) or b""
        with contextlib.suppress(ssl.SSLWantReadError):
            server.do_handshake()


def end_point(transport: asyncio.BaseTransport | None) -> bytes | None:
    """What a login on this connection can be bound to; None: it is not encrypted, or its certificate does not do."""
    encrypted = transport.get_extra_info("ssl_object") if transport is not None else None
    if encrypted is None:
        return None
    if isinstance(encrypted.context, ShownContext):
        return encrypted.context.end_point
    return end_point_of(encrypted.getpeercert(binary_form=True) or b"")


@dataclass(frozen=True, slots=True)
class ServerTls:
    """How servers are asked to encrypt. Two are equal if the same was set, whatever the files say by now."""

    mode: Mode
    ca_file: Path | None
    context: ssl.SSLContext = field(compare=False)

    @staticmethod
    def of(proxy: ListenerSettings) -> ServerTls | None:
        """As it is set; None: they are not asked. Raises ConfigurationError."""
        mode = proxy.server_tls_mode
        if mode == "disable":
            return None
        context = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
        context.minimum_version = ssl.TLSVersion.TLSv1_2
        context.check_hostname = mode == "verify-full"
        if mode.startswith("verify"):
            _trust(context, "server_tls", mode, proxy.server_tls_ca_file)
        else:
            context.verify_mode = ssl.CERT_NONE
        return ServerTls(mode, proxy.server_tls_ca_file, context)


def _trust(context: ssl.SSLContext, prefix: str, mode: str, authority: Path | None) -> None:
    """The other side must show a certificate of this authority."""
    if authority is None:
        raise ConfigurationError(f"setting proxy.{prefix}_mode: {mode} needs proxy.{prefix}_ca_file")
    context.verify_mode = ssl.CERT_REQUIRED
    try:
        context.load_verify_locations(authority)
    except (OSError, ssl.SSLError) as error:
        raise ConfigurationError(f"setting proxy.{prefix}_ca_file: {authority} cannot be used: {error}") from error


async def ask_to_encrypt(reactor: Reactor, sock: socket.socket, tls: ServerTls, host: str) -> socket.socket:
    """A new connection to a server, encrypted if it is willing, in place of ``sock``; raises OSError if it must be."""
    loop = asyncio.get_running_loop()
    try:
        await loop.sock_sendall(sock, TLS_REQUEST)
        answer = await loop.sock_recv(sock, 1)  # no more, or what came unencrypted would pass for encrypted
        if answer == b"S":
            return await shake_hands(reactor, sock, tls.context, host)
        if answer != b"N" or tls.mode != "prefer":
            raise ConnectionRefusedError("it does not encrypt: set ssl = on there, or change proxy.server_tls_mode")
    except BaseException:
        sock.close()
        raise
    return sock


async def shake_hands(
    reactor: Reactor,
    sock: socket.socket,
    context: ssl.SSLContext,
    server_name: str | None = None,
    pace: Callable[[], Awaitable[None]] | None = None,
) -> ssl.SSLSocket:
    """The connection, encrypted: it takes the place of ``sock``. Raises OSError (as are the errors of TLS).

    ``server_name``: who is at the other end; without it this is the server. ``pace`` is awaited between
    steps, so that many simultaneous handshakes do not delay established sessions.
    """
    encrypted = context.wrap_socket(
        sock, server_side=server_name is None, server_hostname=server_name, do_handshake_on_connect=False
    )
    try:
        while True:
            try:
                encrypted.do_handshake()
            except ssl.SSLWantReadError:
                await _until(reactor, encrypted.fileno(), IN)
            except ssl.SSLWantWriteError:
                await _until(reactor, encrypted.fileno(), OUT)
            else:
                return encrypted
            if pace is not None:
                await pace()
    except BaseException:
        with contextlib.suppress(OSError):  # closed with something unread it is reset, and the alert is lost on the way
            socket.socket.recv(encrypted, READ_BYTES)
        encrypted.close()
        raise


async def _until(reactor: Reactor, descriptor: int, mask: int) -> None:
    """Wait until a socket is ready."""
    is_ready = asyncio.Event()
    reactor.wait(descriptor, mask, lambda _: is_ready.set())
    try:
        await is_ready.wait()
    finally:
        reactor.wait(descriptor, 0, lambda _: None)
