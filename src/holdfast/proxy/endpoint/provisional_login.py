"""Verification of a login that was checked against credentials that may be outdated: cached ones, or a standby's.

The server does not repeat that check for a pooled connection, or if the proxy logs in with the keys of another client.
"""

from __future__ import annotations

import asyncio
import time
from contextlib import suppress
from dataclasses import dataclass, field, replace
from functools import partial

from holdfast.core.config.timeouts import ProxyTimeouts
from holdfast.core.model.deadline import Backoff
from holdfast.core.model.errors import ProtocolViolationError
from holdfast.core.model.role_lookup import HbaRule, LoginAttempt, select_hba_rule, truncate_name
from holdfast.core.model.role_version import RoleVersion
from holdfast.core.pgwire import messages as m
from holdfast.core.pgwire.scram import ScramKeys
from holdfast.core.pgwire.startup import StartupMessage
from holdfast.proxy.endpoint.auth_query import LookupSource
from holdfast.proxy.endpoint.endpoint import Endpoint
from holdfast.proxy.endpoint.holds import HoldFailedError, ServerRequester, StatementHold
from holdfast.proxy.endpoint.login_throttle import LoginSteps
from holdfast.proxy.errors import build_unverified_login_error
from holdfast.proxy.pool.server_connection import CredentialsRefusedError, ServerRefusedError, ServerUnavailableError
from holdfast.proxy.pool.users import ServerCredentials, UserCredentials, UserRegistry
from holdfast.proxy.routing.router import ServerTarget


@dataclass(slots=True)
class ProvisionalLogin:
    """A client's proof of identity. The methods raise `ServerRefusedError` if it is no longer valid."""

    login: StartupMessage
    steps: LoginSteps
    is_cached: bool
    """False if a standby's agent has answered, which suffices for reads on standbys."""
    role: RoleVersion
    """The version of the role that was authenticated, as last seen."""
    keys: ScramKeys | None = None
    credentials: ServerCredentials = field(default_factory=ServerCredentials)
    match: tuple[LoginAttempt, HbaRule] | None = None
    began_s: float = field(default_factory=time.monotonic)

    async def replace_cached(self, endpoint: Endpoint) -> None:
        """Repeat the checks with a lookup on any server, if they have used cached credentials.

        This waits for a server, and also raises `HoldFailedError`.
        """
        if self.is_cached:
            await endpoint.auth_query.refresh_user(self.login.user, self.steps, uses_cache=False)
            self._compare(endpoint.users)
            self.is_cached = False

    async def verify(self, endpoint: Endpoint, requester: ServerRequester) -> None:
        """Hold the requester until a server of the port has confirmed the login. Also raises `HoldFailedError`."""
        timeouts = endpoint.settings.timeouts
        timeout = Backoff(timeouts.server_connect_timeout_ms / 1000)
        hold = StatementHold(endpoint, requester)
        with suppress(TimeoutError), hold.track():
            async with asyncio.timeout(timeouts.hold_timeout_ms / 1000):
                while True:
                    if not endpoint.can_serve():
                        hold.begin()
                    version = endpoint.routing.version
                    if await self.try_verify(endpoint, timeout):
                        return
                    hold.begin()
                    if endpoint.routing.version == version:
                        with suppress(TimeoutError):
                            async with asyncio.timeout(ProxyTimeouts.max_reconnect_delay_ms / 1000):
                                await endpoint.routing.wait_changed()
        if endpoint.can_serve():
            endpoint.counters.record_hold_failure(requester.traffic_class)
            raise HoldFailedError(build_unverified_login_error(timeouts.hold_timeout_ms))
        raise HoldFailedError(endpoint.record_wait_timeout(None, requester.traffic_class))

    async def try_verify(self, endpoint: Endpoint, timeout: Backoff | None = None) -> bool:
        """Ask each server of the port once, and return whether one has confirmed the login."""
        timeout = timeout or Backoff(endpoint.settings.timeouts.server_connect_timeout_ms / 1000)
        for target in endpoint.list_targets():
            is_current = partial(_is_target, endpoint, target)
            if await endpoint.routing.run_while(is_current, self._ask(endpoint, target, timeout)):
                return True
        return False

    async def _ask(self, endpoint: Endpoint, target: ServerTarget, timeout: Backoff) -> bool:
        """Prefer a lookup, which also covers the HBA rules and needs no backend."""
        allowed_s = timeout.current_s
        timeout_ms = round(allowed_s * 1000)
        user = self.login.user
        if endpoint.routing.auth_token is None:
            is_refreshed = await endpoint.auth_query.refresh_user(user, self.steps) is not LookupSource.CACHE
        else:
            asked_s = time.monotonic()
            is_refreshed = await endpoint.auth_query.refresh_from(target, user, self.began_s, timeout_ms)
            if not is_refreshed and time.monotonic() - asked_s >= allowed_s:
                timeout.record_timeout(allowed_s)
        if is_refreshed:
            self._compare(endpoint.users)
            if self.credentials.md5_secret is None:  # a lookup does not reveal that hash
                return True
        elif self.keys is None and self.match is None:  # with trust authentication, there is no proof to present
            return False
        log_in = partial(endpoint.try_login, target, self._build_parameters(), self._build_users(), timeout_ms)
        is_pooled = endpoint.settings.proxy.get_pool_mode(user, self.login.database) == "transaction"
        try:
            server = await endpoint.reclaimer.retry_login(log_in, 0 if is_pooled else None)
        except (ServerRefusedError, CredentialsRefusedError) as error:
            is_authentication = error.report.sqlstate.startswith("28")
            raise ServerRefusedError(self._build_refusal() if is_authentication else error.report) from None
        except (ServerUnavailableError, ProtocolViolationError) as error:
            if isinstance(error.__cause__, TimeoutError):
                timeout.record_timeout(allowed_s)
            return False
        if server.role_version.is_other_role(self.role):
            raise ServerRefusedError(self._build_refusal())
        self.role = server.role_version
        if server.has_sent_proof or (self.keys is None and self.credentials.md5_secret is None):
            return True
        return is_refreshed and await endpoint.login_verifier.has_md5_secret(target, user, self.credentials, timeout_ms)

    def _build_parameters(self) -> dict[str, str]:
        parameters = {name: value for name, value in self.login.parameters.items() if name == "replication"}
        return {**parameters, "user": self.login.user, "database": self.login.database}

    def _build_users(self) -> UserRegistry:
        """Return a registry without the credentials of other clients, which may know a newer password."""
        keys = {} if self.keys is None else {(self.keys.salt, self.keys.iterations): self.keys}
        users = UserRegistry({self.login.user: UserCredentials(keys=keys)})
        users.share_credentials(self._build_parameters(), self.credentials)
        return users

    def _compare(self, users: UserRegistry) -> None:
        """Repeat the checks of the login with the result of a new lookup."""
        user = self.login.user
        is_valid = self.keys is None or users.get_secret(user) == (self.keys.to_secret(), True)
        if self.match is None:
            is_valid &= users.find_valid_user(user) is not None
        elif (access := users.get_access(user)) is None:
            is_valid = False
        else:
            attempt, rule = self.match
            found = select_hba_rule(users.hba_rules, replace(attempt, member_of=access.member_of))
            is_valid &= isinstance(found, HbaRule) and _describe(found) == _describe(rule)
            role = access.find_version(attempt.database) or self.role
            is_valid &= not role.is_other_role(self.role)
            self.role = role
            is_denied = truncate_name(attempt.database) in access.denied_databases | access.closed_databases
            is_valid &= attempt.is_physical_replication or not is_denied
        if not is_valid:
            raise ServerRefusedError(self._build_refusal())

    def _build_refusal(self) -> m.ErrorReport:
        return m.fatal(
            "28000",
            f'authentication failed for user "{self.login.user}"',
            detail="The proxy accepted the login with a password, privilege or HBA rule that has changed.",
            hint="Connect again with the current credentials.",
        )


def _is_target(endpoint: Endpoint, target: ServerTarget) -> bool:
    return target in endpoint.list_targets()


def _describe(rule: HbaRule) -> tuple[object, ...]:
    return rule.method, rule.options, rule.directory
