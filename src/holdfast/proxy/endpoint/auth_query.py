"""Lookup of credentials through the agents, or with ``proxy.auth_query`` for users that are not in the users file.

The query runs at every login, because a SCRAM exchange that began with an outdated salt cannot be restarted. Logins
that are waiting when the query is sent share its result. Cached credentials are used only if the query cannot run, so
that recent users can log in during a failover. Such a login is verified later (`provisional_login`).
"""

from __future__ import annotations

import asyncio
import math
import time
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from enum import Enum, auto
from functools import partial
from typing import Final, Protocol

import structlog

from holdfast.core.config.settings import ProxySettings
from holdfast.core.config.timeouts import ProxyTimeouts
from holdfast.core.config.traffic_classes import DEFAULT_CLASS
from holdfast.core.model.errors import ConfigurationError
from holdfast.core.model.role_lookup import RoleLookup
from holdfast.core.model.role_version import UNKNOWN_ROLE_VERSION, RoleVersion
from holdfast.core.model.session_options import build_parameters
from holdfast.core.pgwire.messages import ErrorReport
from holdfast.proxy.endpoint.holds import HoldFailedError, ServerRequester
from holdfast.proxy.endpoint.login_throttle import LoginSteps
from holdfast.proxy.endpoint.role_lookup import RoleLookupClient, RoleLookupError
from holdfast.proxy.errors import build_auth_query_error
from holdfast.proxy.net.limits import CONCURRENT_AUTH_QUERIES_MAX
from holdfast.proxy.pool.databases import DatabaseRegistry
from holdfast.proxy.pool.pool import Pool, PoolKey
from holdfast.proxy.pool.registry import PoolManager
from holdfast.proxy.pool.server_connection import ServerConnection, ServerRefusedError, ServerUnavailableError
from holdfast.proxy.pool.users import UserRegistry
from holdfast.proxy.protocol.session_state import ReplayStep
from holdfast.proxy.routing.router import Routing, ServerTarget
from holdfast.system.log_limit import LogRateLimiter
from holdfast.system.tasks import cancel_and_wait
from holdfast.system.waiting import Wait

log = structlog.get_logger(__name__)

ABANDONED_AUTH_QUERY_TIMEOUT_S = 1.0
"""Time that an authentication query may take to finish after its clients have left; cancelling it costs a backend."""


Rows = list[list[bytes | None]]

MAX_ATTEMPTS: Final = 3
"""Attempts per query if the server is lost. The limit exists because the query itself may crash the server."""
_APPLICATION_NAME: Final = "holdfast logins"


class LookupSource(Enum):
    """The origin of the credentials with which a client is authenticated."""

    CURRENT = auto()
    """The primary, an authentication query on a server of the client's port, or the users file."""
    STANDBY = auto()
    """An agent whose server may lack the latest changes."""
    CACHE = auto()
    """An earlier lookup, because none is possible now."""


class ConnectionProvider(Protocol):
    """The members of `Endpoint` that authentication queries use."""

    settings: ProxySettings
    users: UserRegistry
    pools: PoolManager
    databases: DatabaseRegistry
    routing: Routing

    @property
    def kind(self) -> str: ...
    def can_serve(self) -> bool: ...
    def is_lease_expired(self) -> bool: ...
    async def acquire(self, requester: ServerRequester) -> ServerConnection: ...
    def get_drop_reason(self, server: ServerConnection) -> str | None: ...
    def record_wait_timeout(self, pool: Pool | None, traffic_class: str) -> ErrorReport: ...


class _AuthRequester:
    """The `ServerRequester` of an authentication query."""

    server: ServerConnection | None = None
    traffic_class: str = DEFAULT_CLASS
    routes_reads = False

    def __init__(self, endpoint: ConnectionProvider) -> None:
        proxy = endpoint.settings.proxy
        user = proxy.auth_user or ""
        database = proxy.auth_dbname
        name_parameter = {"application_name": _APPLICATION_NAME}
        self.server_parameters = {**build_parameters(), "user": user, "database": database, **name_parameter}
        if proxy.auth_query != type(proxy).model_fields["auth_query"].default:
            # The operator's query may use both. The database's owner must not be able to choose the path.
            self.server_parameters |= {"search_path": "pg_catalog,public,pg_temp", "row_security": "on"}
        # Pool keys of client sessions never include application_name, so no client shares these connections.
        key = PoolKey(user, database, frozenset(name_parameter.items()), UNKNOWN_ROLE_VERSION)
        self.pool: Pool = endpoint.pools.get(key)

    def accept_role(self, version: RoleVersion) -> None: ...

    def get_replay_steps(self, server: ServerConnection) -> list[ReplayStep]:
        return []

    def mark_stale(self, names: set[bytes]) -> None: ...

    def on_hold_started(self) -> None: ...


class _PendingAuthQuery:
    """A query shared by the concurrent logins of one user."""

    task: asyncio.Task[None]
    waiter_count = 0
    is_running = False
    role: RoleLookup | None = None
    source = LookupSource.CACHE


class AuthQueryRunner:
    """Runner of the authentication queries of one endpoint."""

    def __init__(self, endpoint: ConnectionProvider) -> None:
        self._endpoint = endpoint
        self.agents = RoleLookupClient(endpoint.routing)
        self._unsent: dict[str, _PendingAuthQuery] = {}
        self._confirmations: dict[tuple[str, str], tuple[float, asyncio.Task[RoleLookup | None]]] = {}
        """The running requests of `refresh_from` by agent and user, with the monotonic time of their creation."""
        self._requester: _AuthRequester | None = None  # keeps the weakly referenced pool alive
        self._last_error = ""
        self._log_limit = LogRateLimiter()
        # Separate queues, so that users seen before do not wait behind a flood of invented names.
        self._slots = {is_cached: asyncio.Semaphore(CONCURRENT_AUTH_QUERIES_MAX) for is_cached in (False, True)}

    @property
    def is_enabled(self) -> bool:
        return self._endpoint.settings.proxy.looks_up_users

    async def close(self) -> None:
        await cancel_and_wait(*(task for _, task in self._confirmations.values()))

    async def refresh_user(self, name: str, login_steps: LoginSteps, *, uses_cache: bool = True) -> LookupSource:
        """Update a user's credentials in the `UserRegistry`. Raises `HoldFailedError` or `ServerRefusedError`."""
        while True:
            source = await self._refresh_user(name, login_steps, uses_cache)
            if uses_cache or source is not LookupSource.CACHE:
                return source

    async def refresh_from(self, target: ServerTarget, name: str, since_s: float, timeout_ms: int) -> bool:
        """Update a user's credentials from the agent of ``target``, and return whether that agent has answered.

        A running request is shared only if it was created after the monotonic time ``since_s``.
        """
        url = self.agents.find_url(target)
        if not url or self.agents.is_slow(url):
            return False
        key = url, name
        created_s, task = self._confirmations.get(key, (-math.inf, None))
        if task is None or created_s <= since_s:
            task = asyncio.create_task(self._fetch_from(url, name, timeout_ms), name="login-confirmation")
            self._confirmations[key] = time.monotonic(), task
            task.add_done_callback(partial(self._forget_confirmation, key))
        role = await asyncio.shield(task)
        if role is not None:
            self._store(name, role)
        return role is not None

    def _forget_confirmation(self, key: tuple[str, str], task: asyncio.Task[RoleLookup | None]) -> None:
        _, newest = self._confirmations.get(key, (None, None))
        if newest is task:
            del self._confirmations[key]

    async def _fetch_from(self, url: str, name: str, timeout_ms: int) -> RoleLookup | None:
        token = self._endpoint.routing.auth_token or ""
        with suppress(RoleLookupError):
            async with self._slots[True]:
                return await self.agents.fetch(name, token, timeout_ms, retry=False, url=url)
        return None

    def _store(self, name: str, role: RoleLookup) -> None:
        users = self._endpoint.users
        users.hba_rules = role.hba_rules
        if users.get_access(name) is not role.access:
            valid_until_s = math.inf if role.valid_until_s is None else role.valid_until_s
            with suppress(ConfigurationError):  # logged by `_run_query`
                users.update_queried_user(name, role.secret, valid_until_s, role.access)

    async def _refresh_user(self, name: str, login_steps: LoginSteps, uses_cache: bool) -> LookupSource:
        """Run or join a query. One that another login has started may fall back to the cache in any case."""
        users = self._endpoint.users
        proxy = self._endpoint.settings.proxy
        if not self.is_enabled:
            users.clear_cache()
            return LookupSource.CURRENT
        routing = self._endpoint.routing
        users.seed_mock_auth(proxy.auth_user or "", routing.auth_token)
        can_query = self._endpoint.can_serve() and not self._endpoint.databases.is_switching
        can_ask = can_query if routing.auth_token is None else routing.get_primary() is not None
        if name in users:
            return LookupSource.CURRENT
        if uses_cache and self._is_cached(name) and not can_ask:
            return LookupSource.CACHE
        query = self._unsent.get(name)
        if query is None:
            query = self._unsent[name] = _PendingAuthQuery()
            query.task = asyncio.create_task(self._run_query(name, query, login_steps, uses_cache), name="auth-query")
        query.waiter_count += 1
        try:
            await asyncio.shield(query.task)
        finally:
            query.waiter_count -= 1
            if not query.waiter_count:
                self._mark_sent(name, query)
                self._abandon(query)
        await login_steps.wait()  # one result may wake many logins
        if query.role is not None:
            # An older answer may have arrived since. The server would not refuse its password, because the proxy
            # logs in with the keys of another client.
            self._store(name, query.role)
        return query.source

    def _abandon(self, query: _PendingAuthQuery) -> None:
        """End a query that has no clients left. A running one may finish, or each disconnect would cost a backend."""
        task = query.task
        if task.done() or not query.is_running:
            task.cancel()
            return
        timer = asyncio.get_running_loop().call_later(ABANDONED_AUTH_QUERY_TIMEOUT_S, task.cancel)

        def finish(_: object) -> None:
            timer.cancel()
            if not task.cancelled():
                task.exception()  # marks it as retrieved; there is no client to report it to

        task.add_done_callback(finish)

    def _is_cached(self, name: str) -> bool:
        if self._endpoint.routing.auth_token is not None and self._endpoint.users.get_access(name) is None:
            return False  # a secret alone is not enough to apply HBA rules
        return self._endpoint.users.get_cache_age_s(name) <= self._endpoint.settings.proxy.auth_cache_ttl_s

    def _mark_sent(self, name: str, query: _PendingAuthQuery) -> None:
        """Stop sharing the query with later logins."""
        if self._unsent.get(name) is query:
            del self._unsent[name]

    async def _run_query(self, name: str, query: _PendingAuthQuery, login_steps: LoginSteps, uses_cache: bool) -> None:
        await login_steps.wait()  # lets simultaneous logins join this query
        is_cached = uses_cache and self._is_cached(name)
        timeouts = self._endpoint.settings.timeouts
        token = self._endpoint.routing.auth_token
        access = None
        # A second agent must get its turn after the first one has timed out.
        cached_timeout_ms = timeouts.server_connect_timeout_ms * (1 if token is None else 2)
        limit_ms = cached_timeout_ms if is_cached else timeouts.hold_timeout_ms
        try:
            async with Wait(limit_ms / 1000), self._slots[is_cached]:
                query.is_running = True
                if token is None:
                    secret, valid_until_s = _parse_auth_rows(await self._fetch_rows(name, query))
                    query.source = LookupSource.CURRENT
                else:
                    self._mark_sent(name, query)
                    timeout_ms = timeouts.server_connect_timeout_ms
                    role = await self.agents.fetch(name, token, timeout_ms, retry=not is_cached)
                    secret = role.secret
                    access = role.access
                    query.role = role
                    query.source = self._classify_answer()
                    valid_until_s = math.inf if role.valid_until_s is None else role.valid_until_s
                    self._endpoint.users.hba_rules = role.hba_rules
        except (HoldFailedError, TimeoutError) as ended:
            if self.agents.last_error:
                self._warn(self.agents.last_error)
            if is_cached:
                return
            if isinstance(ended, HoldFailedError):
                raise
            raise HoldFailedError(self._endpoint.record_wait_timeout(None, DEFAULT_CLASS)) from None
        except (ServerRefusedError, ServerUnavailableError, RoleLookupError, ValueError) as error:
            self._warn(str(error))
            if not is_cached:
                raise ServerRefusedError(build_auth_query_error()) from error
            return
        self._last_error = ""
        try:
            self._endpoint.users.update_queried_user(name, secret, valid_until_s, access)
        except ConfigurationError as error:
            self._log_limit.write(
                log.warning, "auth_query.unusable_secret", port=self._endpoint.kind, reason=str(error)
            )

    def _classify_answer(self) -> LookupSource:
        primary = self._endpoint.routing.get_primary()
        is_primary = primary is not None and primary.api_url == self.agents.last_url
        return LookupSource.CURRENT if is_primary and not self._endpoint.is_lease_expired() else LookupSource.STANDBY

    async def _fetch_rows(self, name: str, query: _PendingAuthQuery) -> Rows:
        """Run the query. Raises `HoldFailedError`, `ServerRefusedError`, or `ServerUnavailableError` if it fails."""
        endpoint = self._endpoint
        attempts = 0
        while True:
            self._requester = requester = _AuthRequester(endpoint)
            try:
                server = await endpoint.acquire(requester)
            finally:
                self._mark_sent(name, query)
            attempts += 1
            try:
                with abort_on_reroute(endpoint, server):
                    rows = await server.query(endpoint.settings.proxy.auth_query, name)
            except ServerUnavailableError:
                if server.is_open:
                    requester.pool.put(server)
                    raise
                if attempts == MAX_ATTEMPTS:
                    raise
            except BaseException:
                server.drop()
                raise
            else:
                requester.pool.put(server)
                return rows

    def _warn(self, reason: str) -> None:
        if reason != self._last_error:
            fix = "check that proxy.auth_user can run proxy.auth_query in proxy.auth_dbname to get a name and a secret"
            if self._endpoint.routing.auth_token is not None:
                fix = "check that the proxy can reach the agents, and that `holdfast status` shows a primary"
            self._log_limit.write(log.warning, "auth_query.failed", port=self._endpoint.kind, reason=reason, fix=fix)
        self._last_error = reason


@contextmanager
def abort_on_reroute(endpoint: ConnectionProvider, server: ServerConnection) -> Iterator[None]:
    """Abort the connection if the cluster state invalidates it, because a hung server may never respond."""
    timer: asyncio.TimerHandle | None = None

    def schedule_check() -> None:
        nonlocal timer
        timer = asyncio.get_running_loop().call_later(ProxyTimeouts.max_reconnect_delay_ms / 1000, check)

    def check() -> None:
        reason = endpoint.get_drop_reason(server)
        if reason is None:
            schedule_check()
        else:
            server.abort(reason)

    schedule_check()
    try:
        yield
    finally:
        if timer is not None:
            timer.cancel()


def _parse_auth_rows(rows: Rows) -> tuple[str | None, float]:
    """Return the user's secret and its expiry as a Unix time. Raises `ValueError`."""
    if not rows:
        return None, math.inf
    if len(rows) > 1:
        raise ValueError(f"authentication query returned {len(rows)} rows for one user")
    if len(rows[0]) not in (2, 3):
        raise ValueError(f"authentication query returned {len(rows[0])} columns; expected name, secret [, valid_until]")
    _, secret, valid_until = (*rows[0], None)[:3]
    return secret.decode() if secret is not None else None, math.inf if valid_until is None else float(valid_until)
