"""Users whom the users file does not name: the servers are asked for their secrets, at every login.

At every one, because SCRAM cannot be begun again: who was shown the salt of a former password has failed, however right
his new one is. All who have come when a question is sent share it. An answer of before counts only while no server
answers: so a failover does not keep those from logging in who did so lately.
"""

from __future__ import annotations

import asyncio
import math
from collections.abc import Iterator
from contextlib import contextmanager
from typing import Final, Protocol

import structlog

from holdfast.config.settings import ProxySettings
from holdfast.config.timeouts import ABANDONED_AUTH_QUERY_TIMEOUT_S, ProxyTimeouts
from holdfast.config.traffic_classes import DEFAULT_CLASS
from holdfast.model.errors import ConfigurationError
from holdfast.model.session_options import build_parameters
from holdfast.pgwire.messages import ErrorReport
from holdfast.proxy.endpoint.holds import HoldFailedError, ServerRequester
from holdfast.proxy.endpoint.login_throttle import LoginThrottle
from holdfast.proxy.net.limits import CONCURRENT_AUTH_QUERIES_MAX
from holdfast.proxy.pool.pool import Pool, PoolKey
from holdfast.proxy.pool.registry import PoolManager
from holdfast.proxy.pool.server_connection import ServerConnection, ServerRefusedError, ServerUnavailableError
from holdfast.proxy.pool.users import UserRegistry
from holdfast.proxy.protocol.errors import build_auth_query_error
from holdfast.proxy.protocol.session_state import ReplayStep
from holdfast.system.log_limit import LogRateLimiter

log = structlog.get_logger(__name__)

Rows = list[list[bytes | None]]

MAX_ATTEMPTS: Final = 3
"""A question whose server was lost is asked again, but not for ever: it may be what the server died of."""
_APPLICATION_NAME: Final = "holdfast logins"


class ConnectionProvider(Protocol):
    """The members of `Endpoint` that authentication queries use."""

    settings: ProxySettings
    users: UserRegistry
    pools: PoolManager

    @property
    def kind(self) -> str: ...
    def can_serve(self) -> bool: ...
    async def acquire(self, requester: ServerRequester) -> ServerConnection: ...
    def get_drop_reason(self, server: ServerConnection) -> str | None: ...
    def record_wait_timeout(self, pool: Pool | None, traffic_class: str) -> ErrorReport: ...


class _AuthRequester:
    """Who needs a server for a question (`holds.Wanted`)."""

    server: ServerConnection | None = None
    traffic_class: str = DEFAULT_CLASS

    def __init__(self, endpoint: ConnectionProvider) -> None:
        proxy = endpoint.settings.proxy
        user, database = proxy.auth_user or "", proxy.auth_dbname
        name_parameter = {"application_name": _APPLICATION_NAME}
        self.server_parameters = {**build_parameters(), "user": user, "database": database, **name_parameter}
        if proxy.auth_query != type(proxy).model_fields["auth_query"].default:
            # The operator's query may use both. The database's owner must not be able to choose the path.
            self.server_parameters |= {"search_path": "pg_catalog,public,pg_temp", "row_security": "on"}
        # No session's key has a name in it: so none can have left anything on these connections.
        self.pool: Pool = endpoint.pools.get(PoolKey(user, database, frozenset(name_parameter.items())))

    def get_replay_steps(self, server: ServerConnection) -> list[ReplayStep]:
        """A connection is used as it is."""
        return []

    def mark_stale(self, names: set[bytes]) -> None:
        """There are none."""

    def on_hold_started(self) -> None:
        """A question has no place to give back."""


class _PendingAuthQuery:
    """Who a user is, for all who want to log in as him."""

    task: asyncio.Task[None]
    waiter_count = 0
    is_running = False


class AuthQueryRunner:
    """Asks the servers of one port."""

    def __init__(self, endpoint: ConnectionProvider) -> None:
        self._endpoint = endpoint
        self._unsent: dict[str, _PendingAuthQuery] = {}
        self._requester: _AuthRequester | None = None  # keeps the pool
        self._last_error = ""
        self._log_limit = LogRateLimiter()
        # Separate queues, so that users seen before do not wait behind a flood of invented names.
        self._slots = {is_cached: asyncio.Semaphore(CONCURRENT_AUTH_QUERIES_MAX) for is_cached in (False, True)}

    @property
    def is_enabled(self) -> bool:
        """Whether anybody may log in whom the file does not name."""
        return self._endpoint.settings.proxy.auth_user is not None

    async def refresh_user(self, name: str, login_throttle: LoginThrottle) -> None:
        """Bring up to date what `Users` knows of somebody who logs in; raises HoldEnded or ServerRefused."""
        users, proxy = self._endpoint.users, self._endpoint.settings.proxy
        if proxy.auth_user is None:
            users.clear_cache()
            return
        users.seed_mock_auth(proxy.auth_user)
        if name in users or (self._is_cached(name) and not self._endpoint.can_serve()):
            return
        query = self._unsent.get(name)
        if query is None:
            query = self._unsent[name] = _PendingAuthQuery()
            query.task = asyncio.create_task(self._run_query(name, query, login_throttle), name="lookup")
        query.waiter_count += 1
        try:
            await asyncio.shield(query.task)
        finally:
            query.waiter_count -= 1
            if not query.waiter_count:  # who waits last takes it with him
                self._mark_sent(name, query)
                self._abandon(query)
        await login_throttle.wait()  # many may have had the same answer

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
        """Whether an answer of before would do."""
        return self._endpoint.users.get_cache_age_s(name) <= self._endpoint.settings.proxy.auth_cache_ttl_s

    def _mark_sent(self, name: str, query: _PendingAuthQuery) -> None:
        """From now on others need another question."""
        if self._unsent.get(name) is query:
            del self._unsent[name]

    async def _run_query(self, name: str, query: _PendingAuthQuery, login_throttle: LoginThrottle) -> None:
        await login_throttle.wait()  # of all who have come at once: they share the question
        is_cached, timeouts = self._is_cached(name), self._endpoint.settings.timeouts
        try:
            async with asyncio.timeout(
                (timeouts.server_connect_timeout_ms if is_cached else timeouts.hold_timeout_ms) / 1000
            ):
                async with self._slots[is_cached]:
                    query.is_running = True
                    secret, valid_until_s = _parse_auth_rows(await self._fetch_rows(name, query))
        except (HoldFailedError, TimeoutError) as ended:
            if is_cached:
                return
            if isinstance(ended, HoldFailedError):
                raise
            raise HoldFailedError(self._endpoint.record_wait_timeout(None, DEFAULT_CLASS)) from None
        except (ServerRefusedError, ServerUnavailableError, ValueError) as error:
            self._warn(str(error))
            if not is_cached:
                raise ServerRefusedError(build_auth_query_error()) from error
            return
        self._last_error = ""
        try:
            self._endpoint.users.update_queried_user(name, secret, valid_until_s)
        except ConfigurationError as error:
            self._log_limit.write(
                log.warning, "auth_query.unusable_secret", port=self._endpoint.kind, reason=str(error)
            )

    async def _fetch_rows(self, name: str, query: _PendingAuthQuery) -> Rows:
        """What the query returns; raises HoldEnded, ServerRefused, or ServerUnavailable if it fails there."""
        endpoint, attempts = self._endpoint, 0
        while True:
            self._requester = requester = _AuthRequester(endpoint)
            try:
                server = await endpoint.acquire(requester)
            finally:
                self._mark_sent(name, query)
            attempts += 1
            try:
                with _abort_on_reroute(endpoint, server):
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
        """Once, not for each client."""
        if reason != self._last_error:
            fix = "proxy.auth_query has to run as proxy.auth_user in proxy.auth_dbname, and to return name and secret"
            self._log_limit.write(log.warning, "auth_query.failed", port=self._endpoint.kind, reason=reason, fix=fix)
        self._last_error = reason


@contextmanager
def _abort_on_reroute(endpoint: ConnectionProvider, server: ServerConnection) -> Iterator[None]:
    """Give a server up once the register says so: one that stands still may never answer."""
    timer: asyncio.TimerHandle | None = None

    def schedule_check() -> None:
        nonlocal timer
        timer = asyncio.get_running_loop().call_later(ProxyTimeouts().max_reconnect_delay_ms / 1000, check)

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
    """A user's secret, and until when it is valid, in seconds since 1970; raises ValueError."""
    if not rows:
        return None, math.inf
    if len(rows) > 1:
        raise ValueError(f"it returns {len(rows)} rows for one user")
    if len(rows[0]) not in (2, 3):
        raise ValueError(f"it returns {len(rows[0])} columns, not name, secret and perhaps until when that is valid")
    _, secret, valid_until = (*rows[0], None)[:3]
    return secret.decode() if secret is not None else None, math.inf if valid_until is None else float(valid_until)
