"""The TLS context that verifies client certificates against the server's own CAs and revocation lists."""

from __future__ import annotations

import asyncio
import os
import ssl
import time
from functools import partial
from pathlib import Path
from typing import Final, cast

import structlog
from asn1crypto import pem

from holdfast.core.config.settings import ProxySettings
from holdfast.core.model.errors import ConfigurationError
from holdfast.core.model.findings import Finding
from holdfast.core.model.role_lookup import TRUST_PATH, ClientTrust
from holdfast.core.pgwire.certificates import parse_expiry_s
from holdfast.proxy.endpoint.role_lookup import AgentRequest, RoleLookupClient, RoleLookupError
from holdfast.proxy.net.tls import FrontendTlsContext, create_frontend_context
from holdfast.system import linux
from holdfast.system.log_limit import LogRateLimiter
from holdfast.system.security.tls import ReloadingContext, check_expiry

log = structlog.get_logger(__name__)

_FIRST_WAIT_PERIODS: Final = 5
"""Multiple of the usual wait while there is no context, without which every certificate is refused."""


class ClientTrustCache:
    """Cache of that context, refreshed before each handshake.

    An outdated context admits no client, because an agent compares its digest at each login with a certificate.
    """

    def __init__(self, agents: RoleLookupClient) -> None:
        self._agents = agents
        self._trust = ClientTrust()
        self._base: ssl.SSLContext | None = None
        self._context: FrontendTlsContext | None = None
        self._initial_context: ssl.SSLContext | None = None
        self._refresh_task: asyncio.Task[None] | None = None
        self._wait_until_s = 0.0
        self._log_limit = LogRateLimiter()

    async def get_context(self, base: ssl.SSLContext, settings: ProxySettings, token: str | None) -> ssl.SSLContext:
        """Return the context for a handshake: ``base`` if the proxy does not or cannot verify certificates."""
        if token is None or settings.proxy.server_tls_cert_file is None:
            return base
        current = base.get_current() if isinstance(base, ReloadingContext) else base
        if self._refresh_task is None or self._refresh_task.done():
            periods = _FIRST_WAIT_PERIODS if self._base is not current else 1
            self._wait_until_s = time.monotonic() + periods * settings.timeouts.server_connect_timeout_ms / 1000
            self._refresh_task = asyncio.create_task(self._refresh(current, settings, token), name="client-trust")
        await asyncio.wait([self._refresh_task], timeout=max(0.0, self._wait_until_s - time.monotonic()))
        if self._context is None or self._base is not current:
            return base
        if (self._initial_context or self._context).session_stats()["number"]:
            self._initial_context = _create_initial_context(self._context)
        return self._initial_context or self._context

    async def _refresh(self, base: ssl.SSLContext, settings: ProxySettings, token: str) -> None:
        request = AgentRequest(TRUST_PATH, {"known": self._trust.digest})
        timeout_ms = settings.timeouts.server_connect_timeout_ms
        try:
            trust = await self._agents.ask(request, ClientTrust, token, timeout_ms, retry=True)
            if trust.digest == self._trust.digest:
                if base is self._base:
                    return
                trust = self._trust
            context = None
            if trust.pem:  # a revocation list can have megabytes
                context = await asyncio.to_thread(create_frontend_context, settings.proxy, partial(_load_trust, trust))
        except (RoleLookupError, ConfigurationError, OSError) as error:
            self._log_limit.write(log.warning, "client_trust.refresh_failed", reason=str(error))
            return
        self._trust = trust
        self._base = base
        self._context = context
        self._initial_context = None

    def close(self) -> None:
        if self._refresh_task is not None:
            self._refresh_task.cancel()


def check_login_certificate(path: Path | None) -> list[Finding]:
    """Return a finding if the chain in ``proxy.server_tls_cert_file`` expires soon."""
    if path is None:
        return []
    try:
        blocks = pem.unarmor(path.read_bytes(), multiple=True)
        expires_at_s = min(parse_expiry_s(der) for kind, _, der in blocks if kind == "CERTIFICATE")
    except (OSError, ValueError):  # logged when the file is next used
        return []
    return list(check_expiry(f"certificate {path}", expires_at_s, "Replace the file and its key."))


def _create_initial_context(context: FrontendTlsContext) -> ssl.SSLContext:
    """Return a context with an empty session cache, which passes each handshake on to ``context``.

    A TLS 1.2 client can resume a session without a ticket, and would then be refused. The ssl module cannot disable
    that cache, and a full copy of ``context`` would duplicate the revocation lists.
    """

    def switch(tls: ssl.SSLSocket | ssl.SSLObject, name: str | None, _: object) -> None:
        tls.context = context
        if context.sni_callback is not None:
            context.sni_callback(cast(ssl.SSLObject, tls), name or "", context)

    initial = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
    initial.sni_callback = switch
    # A connection keeps these values of its first context.
    initial.minimum_version = context.minimum_version
    initial.options = context.options
    initial.num_tickets = context.num_tickets
    initial.verify_mode = context.verify_mode
    initial.verify_flags = context.verify_flags
    return initial


def _load_trust(trust: ClientTrust, context: FrontendTlsContext) -> None:
    """Make ``context`` request and verify a certificate as PostgreSQL does. Raises `OSError`."""
    # The ssl module loads revocation lists only from files.
    with os.fdopen(linux.memfd_create("client-trust"), "w") as file:
        file.write(trust.pem)
        file.flush()
        context.load_verify_locations(f"/proc/self/fd/{file.fileno()}")
    context.verify_mode = ssl.CERT_OPTIONAL
    if trust.checks_revocation:
        context.verify_flags |= ssl.VERIFY_CRL_CHECK_CHAIN
    context.trust_digest = trust.digest
