"""TLS contexts and handshakes for client and server connections."""

from __future__ import annotations

import asyncio
import contextlib
import socket
import ssl
from collections.abc import Awaitable, Callable, Mapping
from dataclasses import dataclass, field
from functools import partial
from pathlib import Path

from holdfast.core.config.settings import ListenerSettings
from holdfast.core.config.settings import ServerTlsMode as Mode
from holdfast.core.model.errors import ConfigurationError
from holdfast.core.model.findings import Finding
from holdfast.core.pgwire.certificates import compute_end_point_hash, parse_expiry_s
from holdfast.core.pgwire.startup import TLS_REQUEST
from holdfast.proxy.net.reactor import IN, OUT, Reactor
from holdfast.proxy.net.syscalls import READ_BYTES
from holdfast.system.security.file_cache import FileCache
from holdfast.system.security.tls import ReloadingContext, check_expiry

ALPN_PROTOCOL = "postgresql"
"""Required in direct TLS connections (PostgreSQL manual, "SSL Session Encryption")."""


class FrontendTlsContext(ssl.SSLContext):
    """Context for client connections."""

    channel_binding_data: bytes | None = None
    """The ``tls-server-end-point`` hash of the loaded certificate, if one is defined for it."""
    expires_at_s: dict[Path, float]
    """Unix time at which each certificate expires, including those for SNI, by file."""
    trust_digest = ""
    """The `ClientTrust.digest` of the CAs and revocation lists that verify clients, if they are the server's."""


def watch_frontend_context(proxy: ListenerSettings) -> ssl.SSLContext | None:
    """Return the result of `create_frontend_context` as a context that follows changes to its files."""
    sni_files = [file for files in proxy.tls_sni_certificates.values() for _, file in files]
    files = proxy.tls_cert_file, proxy.tls_key_file, proxy.tls_ca_file, *sni_files
    contexts = FileCache(files, partial(create_frontend_context, proxy))
    first = contexts.get()
    return None if first is None else ReloadingContext(lambda: contexts.get() or first)


def check_frontend_certificates(context: ssl.SSLContext | None, host_file: Path | None) -> list[Finding]:
    """Return findings for the certificates that clients see and that expire soon, except the one of ``[tls]``."""
    current = context.get_current() if isinstance(context, ReloadingContext) else None
    return [
        finding
        for path, expires_at_s in (current.expires_at_s.items() if isinstance(current, FrontendTlsContext) else ())
        if path != host_file
        for finding in check_expiry(f"certificate {path}", expires_at_s, "Replace the file and its key.")
    ]


def create_frontend_context(
    proxy: ListenerSettings, configure: Callable[[FrontendTlsContext], None] = lambda context: None
) -> FrontendTlsContext | None:
    """Create the context for client connections, or return None if TLS is off. Raises `ConfigurationError`."""
    if proxy.tls_mode == "disable":
        return None
    if proxy.tls_cert_file is None and proxy.tls_key_file is None:
        if proxy.tls_sni_certificates:
            raise ConfigurationError(
                "setting proxy.tls_sni_certificates: clients without SNI need proxy.tls_cert_file and tls_key_file"
            )
        if proxy.tls_mode != "allow":
            raise ConfigurationError(
                f"setting proxy.tls_mode: {proxy.tls_mode} needs proxy.tls_cert_file and tls_key_file"
            )
        return None
    if proxy.tls_cert_file is None or proxy.tls_key_file is None:
        raise ConfigurationError("settings proxy.tls_cert_file and proxy.tls_key_file must be set together")
    setting_names = "settings proxy.tls_cert_file and proxy.tls_key_file"
    context = _create_certificate_context(proxy, proxy.tls_cert_file, proxy.tls_key_file, setting_names)
    sni_contexts = {
        name.lower(): _create_certificate_context(
            proxy, files.cert_file, files.key_file, f"setting proxy.tls_sni_certificates.{name}"
        )
        for name, files in proxy.tls_sni_certificates.items()
    }
    configure(context)
    for sni_context in sni_contexts.values():
        configure(sni_context)
        context.expires_at_s |= sni_context.expires_at_s
    if sni_contexts:
        context.sni_callback = partial(_select_context_by_sni, sni_contexts)
    return context


def _create_certificate_context(
    proxy: ListenerSettings, certificate: Path, key: Path, setting_names: str
) -> FrontendTlsContext:
    context = FrontendTlsContext(ssl.PROTOCOL_TLS_SERVER)
    context.minimum_version = ssl.TLSVersion.TLSv1_2
    context.options |= ssl.OP_NO_RENEGOTIATION
    # As in PostgreSQL. A resumed session's certificate is not verified again, and libpq never uses a ticket.
    context.options |= ssl.OP_NO_TICKET
    context.num_tickets = 0
    # A client may end its input without close_notify, and still read. Messages have a length, so truncation is evident.
    context.options |= getattr(ssl, "OP_IGNORE_UNEXPECTED_EOF", 0)
    context.set_alpn_protocols([ALPN_PROTOCOL])
    try:
        context.load_cert_chain(certificate, key)
        loaded = _extract_certificate(context)
        context.channel_binding_data = compute_end_point_hash(loaded)
        context.expires_at_s = {certificate: parse_expiry_s(loaded)}
    except (OSError, ValueError) as error:  # ssl.SSLError is an OSError
        raise ConfigurationError(f"{setting_names}: {certificate} and {key} cannot be used: {error}") from error
    if proxy.tls_mode == "verify-ca":
        _require_ca(context, "tls", proxy.tls_mode, proxy.tls_ca_file)
    return context


def _select_context_by_sni(
    sni_contexts: Mapping[str, FrontendTlsContext],
    encrypted: ssl.SSLSocket | ssl.SSLObject,
    name: str | None,
    _: ssl.SSLContext,
) -> None:
    """Select the certificate that matches the client's server name indication (RFC 6066, 3), if any."""
    server_name = (name or "").lower()
    context = sni_contexts.get(server_name) or sni_contexts.get("*." + server_name.partition(".")[2])
    if context is not None:
        encrypted.context = context


def _extract_certificate(server_context: ssl.SSLContext) -> bytes:
    """Return the context's DER certificate through an in-memory handshake, since the file may have changed."""
    to_client = ssl.MemoryBIO()
    to_server = ssl.MemoryBIO()
    client_context = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
    client_context.check_hostname = False
    client_context.verify_mode = ssl.CERT_NONE
    client = client_context.wrap_bio(to_client, to_server)
    server = server_context.wrap_bio(to_server, to_client, server_side=True)
    while True:
        with contextlib.suppress(ssl.SSLWantReadError):
            client.do_handshake()
            return client.getpeercert(binary_form=True) or b""
        with contextlib.suppress(ssl.SSLWantReadError):
            server.do_handshake()


def get_channel_binding_data(transport: asyncio.BaseTransport | None) -> bytes | None:
    """Return the channel binding data, or None if there is no TLS or the certificate does not support it."""
    encrypted = transport.get_extra_info("ssl_object") if transport is not None else None
    if encrypted is None:
        return None
    if isinstance(encrypted.context, FrontendTlsContext):
        return encrypted.context.channel_binding_data
    return compute_end_point_hash(encrypted.getpeercert(binary_form=True) or b"")


@dataclass(frozen=True, slots=True)
class ServerTls:
    """TLS configuration for server connections. Equality compares the settings, not the contents of files."""

    mode: Mode
    ca_file: Path | None
    context: ssl.SSLContext = field(compare=False)
    cert_file: Path | None = None
    with_certificate: ServerTls | None = None
    """The variant that presents ``proxy.server_tls_cert_file``."""

    @staticmethod
    def from_settings(proxy: ListenerSettings) -> ServerTls | None:
        """Create the configuration, or return None if TLS is disabled. Raises `ConfigurationError`."""
        mode = proxy.server_tls_mode
        if mode == "disable":
            return None
        contexts = FileCache(
            [proxy.server_tls_ca_file], partial(_create_server_context, mode, proxy.server_tls_ca_file)
        )
        variant = None
        if (cert_file := proxy.server_tls_cert_file) is not None:
            files = proxy.server_tls_ca_file, cert_file, proxy.server_tls_key_file
            identified = FileCache(files, partial(_create_identified_context, mode, *files))
            variant = ServerTls(mode, proxy.server_tls_ca_file, ReloadingContext(identified.get), cert_file)
        return ServerTls(mode, proxy.server_tls_ca_file, ReloadingContext(contexts.get), with_certificate=variant)


def _create_identified_context(mode: Mode, ca_file: Path | None, cert_file: Path, key: Path | None) -> ssl.SSLContext:
    context = _create_server_context(mode, ca_file)
    try:
        context.load_cert_chain(cert_file, key, password="")
    except OSError as error:
        raise ConfigurationError(
            f"setting proxy.server_tls_cert_file: {cert_file} and its key cannot be used: {error}"
        ) from error
    return context


def _create_server_context(mode: Mode, ca_file: Path | None) -> ssl.SSLContext:
    context = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
    context.minimum_version = ssl.TLSVersion.TLSv1_2
    context.check_hostname = mode == "verify-full"
    if mode.startswith("verify"):
        _require_ca(context, "server_tls", mode, ca_file)
    else:
        context.verify_mode = ssl.CERT_NONE
    return context


def _require_ca(context: ssl.SSLContext, prefix: str, mode: str, ca_file: Path | None) -> None:
    if ca_file is None:
        raise ConfigurationError(f"setting proxy.{prefix}_mode: {mode} needs proxy.{prefix}_ca_file")
    context.verify_mode = ssl.CERT_REQUIRED
    try:
        context.load_verify_locations(ca_file)
    except (OSError, ssl.SSLError) as error:
        raise ConfigurationError(f"setting proxy.{prefix}_ca_file: {ca_file} cannot be used: {error}") from error


async def negotiate_server_tls(reactor: Reactor, sock: socket.socket, tls: ServerTls, host: str) -> socket.socket:
    """Send SSLRequest and return the socket that replaces ``sock``. Raises `OSError` if required TLS is refused."""
    loop = asyncio.get_running_loop()
    try:
        await loop.sock_sendall(sock, TLS_REQUEST)
        # one byte only, so that injected plaintext is never taken as encrypted
        response = await loop.sock_recv(sock, 1)
        if response == b"S":
            return await perform_handshake(reactor, sock, tls.context, host)
        if response != b"N" or tls.mode != "prefer":
            raise ConnectionRefusedError("server does not support TLS: set ssl = on, or change proxy.server_tls_mode")
    except BaseException:
        sock.close()
        raise
    return sock


async def perform_handshake(
    reactor: Reactor,
    sock: socket.socket,
    context: ssl.SSLContext,
    server_name: str | None = None,
    throttle: Callable[[], Awaitable[None]] | None = None,
) -> ssl.SSLSocket:
    """Return the TLS socket that replaces ``sock``. Raises `OSError`, which includes TLS errors.

    Without ``server_name``, act as the server. ``throttle`` is awaited between steps, so that many simultaneous
    handshakes do not delay established sessions.
    """
    encrypted = context.wrap_socket(
        sock, server_side=server_name is None, server_hostname=server_name, do_handshake_on_connect=False
    )
    try:
        while True:
            try:
                encrypted.do_handshake()
            except ssl.SSLWantReadError:
                await _wait_ready(reactor, encrypted.fileno(), IN)
            except ssl.SSLWantWriteError:
                await _wait_ready(reactor, encrypted.fileno(), OUT)
            else:
                return encrypted
            if throttle is not None:
                await throttle()
    except BaseException:
        with contextlib.suppress(OSError):  # closing with unread data sends a reset, which can discard the alert
            socket.socket.recv(encrypted, READ_BYTES)
        encrypted.close()
        raise


async def _wait_ready(reactor: Reactor, descriptor: int, mask: int) -> None:
    is_ready = asyncio.Event()
    reactor.watch_descriptor(descriptor, mask, lambda _: is_ready.set())
    try:
        await is_ready.wait()
    finally:
        reactor.watch_descriptor(descriptor, 0, lambda _: None)
