"""Verification of client certificates, MD5 responses and LDAP passwords. No result is reused for another login."""

from __future__ import annotations

import asyncio
import ssl
from collections import defaultdict
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager, suppress
from dataclasses import replace
from functools import partial
from ipaddress import ip_address
from typing import Protocol

from holdfast.core.config.timeouts import ProxyTimeouts
from holdfast.core.config.traffic_classes import DEFAULT_CLASS
from holdfast.core.model.deadline import MAX_TIMEOUT_PERIODS
from holdfast.core.model.errors import ProtocolViolationError
from holdfast.core.model.role_lookup import (
    CHECK_PATH,
    ROLE_PATH,
    CertificateCheck,
    HbaRule,
    LoginAttempt,
    LoginCheck,
    LoginCheckResult,
    Md5Check,
    RoleLookup,
    is_checked_by_directory,
)
from holdfast.core.model.session_options import build_parameters
from holdfast.core.pgwire import messages as m
from holdfast.core.pgwire.certificates import parse_client_name
from holdfast.core.pgwire.md5 import MD5_SALT_BYTES, compute_md5_response
from holdfast.proxy.endpoint.auth_query import ConnectionProvider
from holdfast.proxy.endpoint.client_trust import ClientTrustCache
from holdfast.proxy.endpoint.holds import HoldFailedError
from holdfast.proxy.endpoint.role_lookup import AgentRequest, RoleLookupClient, RoleLookupError
from holdfast.proxy.errors import build_auth_query_error, build_directory_mismatch_error
from holdfast.proxy.net.limits import CONCURRENT_AUTH_QUERIES_MAX, CONCURRENT_DIRECTORY_LOGINS_MAX
from holdfast.proxy.net.reactor import Reactor
from holdfast.proxy.net.tls import FrontendTlsContext
from holdfast.proxy.pool.reclaim import ConnectionReclaimer
from holdfast.proxy.pool.server_connection import (
    CredentialsRefusedError,
    ServerFullError,
    ServerRefusedError,
    ServerUnavailableError,
    log_in,
)
from holdfast.proxy.pool.users import ServerCredentials, UserRegistry
from holdfast.proxy.routing.router import ServerTarget
from holdfast.system import schedule


class LoginRefusedError(Exception):
    """Failed verification. The message is for the proxy's log, not for the client."""


class _VerifierEndpoint(ConnectionProvider, Protocol):
    @property
    def reactor(self) -> Reactor: ...

    @property
    def reclaimer(self) -> ConnectionReclaimer: ...


def _require_role(attempt: LoginAttempt) -> None:
    """Refuse a login whose rule was selected without the role's memberships.

    This includes a long name, which the server would truncate to that of a role with other rules.
    """
    if attempt.user not in attempt.member_of:
        raise LoginRefusedError("the role does not exist or cannot log in")


class LoginVerifier:
    """Verifier for one endpoint. Its checks raise `LoginRefusedError`, `HoldFailedError` or `ServerRefusedError`."""

    def __init__(self, endpoint: _VerifierEndpoint, agents: RoleLookupClient) -> None:
        self._endpoint = endpoint
        self._agents = agents
        self.trust = ClientTrustCache(agents)
        self._check_slots = asyncio.Semaphore(CONCURRENT_AUTH_QUERIES_MAX)
        self._directory_slots: dict[str, asyncio.Semaphore] = defaultdict(
            partial(asyncio.Semaphore, CONCURRENT_DIRECTORY_LOGINS_MAX)
        )
        self._tasks: set[asyncio.Task[None]] = set()

    def close(self) -> None:
        self.trust.close()
        for task in self._tasks:
            task.cancel()

    async def check_certificate(
        self, attempt: LoginAttempt, rule: HbaRule, tls: ssl.SSLSocket, *, is_sole_proof: bool
    ) -> None:
        """Check that the certificate of a handshake satisfies ``rule``."""
        _require_role(attempt)
        digest = tls.context.trust_digest if isinstance(tls.context, FrontendTlsContext) else ""
        certificate = tls.getpeercert(binary_form=True)
        if digest and (certificate is None or tls.session_reused):
            raise LoginRefusedError("the client has presented no certificate")
        name = None
        if certificate is not None and (kind := rule.get_option("clientname")) is not None:
            name = parse_client_name(certificate, kind)
            if not name:
                raise LoginRefusedError(f"the certificate's {kind} is missing or has an unsupported attribute")
        check = CertificateCheck(
            trust_digest=digest, name=name, map=rule.get_option("map"), is_sole_proof=is_sole_proof
        )
        await self._ask_agents(LoginCheck(role=attempt.user, proof=check))

    async def check_md5(self, user: str, salt: bytes, response: bytes) -> str | None:
        """Check a client's response, and return the role's MD5 hash."""
        check = Md5Check(salt_hex=salt.hex(), response=response.decode("latin-1"))
        return (await self._ask_agents(LoginCheck(role=user, proof=check))).md5_secret

    async def has_md5_secret(
        self, target: ServerTarget, user: str, credentials: ServerCredentials, timeout_ms: int
    ) -> bool:
        """Return whether the agent of ``target`` confirms the MD5 hash in ``credentials``."""
        if credentials.md5_secret is None:
            return False
        salt = bytes(MD5_SALT_BYTES)
        proof = Md5Check(salt_hex=salt.hex(), response=compute_md5_response(credentials.md5_secret, salt).decode())
        routing = self._endpoint.routing
        request = AgentRequest(
            CHECK_PATH, body=LoginCheck(role=user, proof=proof), agent_url=self._agents.find_url(target)
        )
        try:
            result = await self._agents.ask(
                request, LoginCheckResult, routing.auth_token or "", timeout_ms, retry=False
            )
        except RoleLookupError:
            return False
        return result.refusal is None

    async def _ask_agents(self, check: LoginCheck) -> LoginCheckResult:
        request = AgentRequest(CHECK_PATH, body=check)
        token = self._endpoint.routing.auth_token or ""
        timeout_ms = self._endpoint.settings.timeouts.server_connect_timeout_ms
        try:
            async with self._limit_wait(), self._check_slots:
                result = await self._agents.ask(request, LoginCheckResult, token, timeout_ms, retry=True)
        except RoleLookupError as error:
            raise ServerRefusedError(build_auth_query_error()) from error
        if result.is_forbidden:
            text = f'role "{check.role}" is too privileged to log in through a proxy with only a certificate'
            raise ServerRefusedError(m.fatal("28000", text, hint="Connect to PostgreSQL directly, or use a password."))
        if result.refusal is not None:
            raise LoginRefusedError(result.refusal)
        return result

    @asynccontextmanager
    async def _limit_wait(self) -> AsyncIterator[None]:
        try:
            async with asyncio.timeout(self._endpoint.settings.timeouts.hold_timeout_ms / 1000):
                yield
        except TimeoutError:
            raise HoldFailedError(self._endpoint.record_wait_timeout(None, DEFAULT_CLASS)) from None

    async def check_ldap(self, attempt: LoginAttempt, directory: str, credentials: ServerCredentials) -> None:
        """Have a server check the password against the directory that the client's own rule names."""
        _require_role(attempt)
        slots = self._directory_slots[directory]
        await slots.acquire()
        # The slot outlasts a client that leaves, as does the backend that waits for the directory.
        task = asyncio.create_task(self._check_password(attempt, directory, credentials), name="ldap-login")
        self._tasks.add(task)

        def finish(_: object) -> None:
            slots.release()
            self._tasks.discard(task)
            if not task.cancelled():
                task.exception()  # marks it as retrieved

        task.add_done_callback(finish)
        await asyncio.shield(task)

    async def _check_password(self, attempt: LoginAttempt, directory: str, credentials: ServerCredentials) -> None:
        """Ask the pools for a connection if all servers are full. A pooled client needs it only for this check."""
        pool_mode = self._endpoint.settings.proxy.get_pool_mode(attempt.user, attempt.database)
        held = 0 if pool_mode == "transaction" else None
        try:
            await self._endpoint.reclaimer.retry_login(
                partial(self._try_servers, attempt, directory, credentials), held
            )
        except ServerFullError as error:
            raise ServerRefusedError(error.report) from None

    async def _try_servers(self, attempt: LoginAttempt, directory: str, credentials: ServerCredentials) -> None:
        timeout_ms = self._endpoint.settings.timeouts.server_connect_timeout_ms
        max_timeout_ms = MAX_TIMEOUT_PERIODS * timeout_ms
        async with self._limit_wait():
            while True:
                limit_error = None
                for target in self._endpoint.routing.list_servers():
                    check = self._try_server(target, attempt, directory, credentials, timeout_ms)
                    try:
                        if await self._endpoint.routing.run_while(partial(self._is_target, target), check):
                            return
                    except CredentialsRefusedError as error:  # another attempt could lock the account
                        raise LoginRefusedError(f"{target.node}: {error}") from None
                    except ServerFullError as error:
                        limit_error = error
                    except (ServerUnavailableError, RoleLookupError, ProtocolViolationError, TimeoutError):
                        continue
                if limit_error is not None:
                    raise limit_error
                timeout_ms = min(2 * timeout_ms, max_timeout_ms)
                await schedule.back_off(ProxyTimeouts.max_reconnect_delay_ms / 1000)

    def _is_target(self, target: ServerTarget) -> bool:
        return target in self._endpoint.routing.list_servers()

    async def _try_server(
        self,
        target: ServerTarget,
        attempt: LoginAttempt,
        directory: str,
        credentials: ServerCredentials,
        timeout_ms: int,
    ) -> bool:
        """Log in, and return True if that proves the password: the server applies the rule for the proxy's address."""
        endpoint = self._endpoint
        request = AgentRequest(ROLE_PATH, {"name": attempt.user}, agent_url=target.api_url)
        role = await self._agents.ask(request, RoleLookup, endpoint.routing.auth_token or "", timeout_ms, retry=False)
        parameters = {"replication": "on"} if attempt.is_physical_replication else dict(build_parameters())
        parameters |= {"user": attempt.user, "database": attempt.database, "application_name": "holdfast logins"}
        users = UserRegistry({})  # without the credentials of other clients
        users.share_credentials(parameters, credentials)
        server = await log_in(endpoint.reactor, target, parameters, users, timeout_ms)
        try:
            own = replace(attempt, host=None, is_encrypted=server.is_encrypted, member_of=role.access.member_of)
            is_checked = is_checked_by_directory(role.hba_rules, own, directory)
            if not is_checked and not attempt.is_physical_replication:
                # The address matters. With NAT, only the server knows it.
                async with asyncio.timeout(MAX_TIMEOUT_PERIODS * timeout_ms / 1000):
                    ((host,),) = await server.query("select pg_catalog.inet_client_addr()")
                own = replace(own, host=ip_address(host.decode()) if host else None)
                is_checked = is_checked_by_directory(role.hba_rules, own, directory)
            with suppress(TimeoutError):  # the session may need this backend's place under a connection limit
                async with asyncio.timeout(timeout_ms / 1000):
                    await server.log_out()
        finally:
            server.close()
        if not (is_checked and server.has_sent_password):
            raise ServerRefusedError(build_directory_mismatch_error(target.node))
        return True
