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
from typing import TYPE_CHECKING, Final

import structlog

from holdfast.model.errors import ConfigurationError
from holdfast.model.session_options import build_parameters
from holdfast.model.timeouts import ABANDONED_AUTH_QUERY_S, ProxyTimeouts
from holdfast.model.traffic import NORMAL
from holdfast.proxy.answers import cannot_look_up
from holdfast.proxy.holds import HoldEnded
from holdfast.proxy.limits import AUTH_QUERIES_AT_ONCE
from holdfast.proxy.pools import PoolKey
from holdfast.proxy.server import ServerConnection, ServerRefused, ServerUnavailable
from holdfast.runtime.log_limit import LogLimit
from holdfast.wire.state import ReplayStep

if TYPE_CHECKING:
    from holdfast.proxy.lane import Lane
    from holdfast.proxy.pool import Pool
    from holdfast.proxy.turns import Turns

log = structlog.get_logger(__name__)

Rows = list[list[bytes | None]]

TRIES: Final = 3
"""A question whose server was lost is asked again, but not for ever: it may be what the server died of."""
_APPLICATION_NAME: Final = "holdfast logins"


class _Asker:
    """Who needs a server for a question (`holds.Wanted`)."""

    current: ServerConnection | None = None
    traffic_class: str = NORMAL

    def __init__(self, lane: Lane) -> None:
        proxy = lane.settings.proxy
        user, database = proxy.auth_user or "", proxy.auth_dbname
        own_name = {"application_name": _APPLICATION_NAME}
        self.server_parameters = {**build_parameters(), "user": user, "database": database, **own_name}
        if proxy.auth_query != type(proxy).model_fields["auth_query"].default:
            # The operator's query may use both. The database's owner must not be able to choose the path.
            self.server_parameters |= {"search_path": "pg_catalog,public,pg_temp", "row_security": "on"}
        # No session's key has a name in it: so none can have left anything on these connections.
        self.pool: Pool = lane.pools.get(PoolKey(user, database, frozenset(own_name.items())))

    def steps(self, server: ServerConnection) -> list[ReplayStep]:
        """A connection is used as it is."""
        return []

    def mark_stale(self, names: set[bytes]) -> None:
        """There are none."""

    def hold_begun(self) -> None:
        """A question has no place to give back."""


class _Question:
    """Who a user is, for all who want to log in as him."""

    task: asyncio.Task[None]
    waiting = 0
    is_running = False


class Lookup:
    """Asks the servers of one port."""

    def __init__(self, lane: Lane) -> None:
        self._lane = lane
        self._unsent: dict[str, _Question] = {}
        self._asker: _Asker | None = None  # keeps the pool
        self._trouble = ""
        self._log_limit = LogLimit()
        # Separate queues, so that users seen before do not wait behind a flood of invented names.
        self._slots = {is_known: asyncio.Semaphore(AUTH_QUERIES_AT_ONCE) for is_known in (False, True)}

    @property
    def is_on(self) -> bool:
        """Whether anybody may log in whom the file does not name."""
        return self._lane.settings.proxy.auth_user is not None

    async def look_up(self, name: str, turns: Turns) -> None:
        """Bring up to date what `Users` knows of somebody who logs in; raises HoldEnded or ServerRefused."""
        users, proxy = self._lane.users, self._lane.settings.proxy
        if proxy.auth_user is None:
            users.forget_found()
            return
        users.disguise_by(proxy.auth_user)
        if name in users or (self._is_known(name) and not self._lane.can_serve()):
            return
        question = self._unsent.get(name)
        if question is None:
            question = self._unsent[name] = _Question()
            question.task = asyncio.create_task(self._find(name, question, turns), name="lookup")
        question.waiting += 1
        try:
            await asyncio.shield(question.task)
        finally:
            question.waiting -= 1
            if not question.waiting:  # who waits last takes it with him
                self._begin(name, question)
                self._abandon(question)
        await turns.mine()  # many may have had the same answer

    def _abandon(self, question: _Question) -> None:
        """End a query that has no clients left. A running one may finish, or each disconnect would cost a backend."""
        task = question.task
        if task.done() or not question.is_running:
            task.cancel()
            return
        timer = asyncio.get_running_loop().call_later(ABANDONED_AUTH_QUERY_S, task.cancel)

        def finish(_: object) -> None:
            timer.cancel()
            if not task.cancelled():
                task.exception()  # marks it as retrieved; there is no client to report it to

        task.add_done_callback(finish)

    def _is_known(self, name: str) -> bool:
        """Whether an answer of before would do."""
        return self._lane.users.found_s_ago(name) <= self._lane.settings.proxy.auth_cache_s

    def _begin(self, name: str, question: _Question) -> None:
        """From now on others need another question."""
        if self._unsent.get(name) is question:
            del self._unsent[name]

    async def _find(self, name: str, question: _Question, turns: Turns) -> None:
        await turns.mine()  # of all who have come at once: they share the question
        is_known, times = self._is_known(name), self._lane.settings.timeouts
        try:
            async with asyncio.timeout((times.server_connect_ms if is_known else times.hold_max_ms) / 1000):
                async with self._slots[is_known]:
                    question.is_running = True
                    secret, valid_until_s = _read(await self._rows(name, question))
        except (HoldEnded, TimeoutError) as ended:
            if is_known:
                return
            if isinstance(ended, HoldEnded):
                raise
            raise HoldEnded(self._lane.waited_in_vain(None, NORMAL)) from None
        except (ServerRefused, ServerUnavailable, ValueError) as error:
            self._warn(str(error))
            if not is_known:
                raise ServerRefused(cannot_look_up()) from error
            return
        self._trouble = ""
        try:
            self._lane.users.found(name, secret, valid_until_s)
        except ConfigurationError as error:
            self._log_limit.write(log.warning, "auth_query.useless", port=self._lane.purpose, reason=str(error))

    async def _rows(self, name: str, question: _Question) -> Rows:
        """What the query returns; raises HoldEnded, ServerRefused, or ServerUnavailable if it fails there."""
        lane, tries = self._lane, 0
        while True:
            self._asker = asker = _Asker(lane)
            try:
                server = await lane.acquire(asker)
            finally:
                self._begin(name, question)
            tries += 1
            try:
                with _until_replaced(lane, server):
                    rows = await server.ask(lane.settings.proxy.auth_query, name)
            except ServerUnavailable:
                if server.is_open:
                    asker.pool.give(server)
                    raise
                if tries == TRIES:
                    raise
            except BaseException:
                server.drop()
                raise
            else:
                asker.pool.give(server)
                return rows

    def _warn(self, reason: str) -> None:
        """Once, not for each client."""
        if reason != self._trouble:
            fix = "proxy.auth_query has to run as proxy.auth_user in proxy.auth_dbname, and to return name and secret"
            self._log_limit.write(log.warning, "auth_query.failed", port=self._lane.purpose, reason=reason, fix=fix)
        self._trouble = reason


@contextmanager
def _until_replaced(lane: Lane, server: ServerConnection) -> Iterator[None]:
    """Give a server up once the register says so: one that stands still may never answer."""
    timer: asyncio.TimerHandle | None = None

    def look_later() -> None:
        nonlocal timer
        timer = asyncio.get_running_loop().call_later(ProxyTimeouts().retry_last_ms / 1000, look)

    def look() -> None:
        reason = lane.must_drop(server)
        if reason is None:
            look_later()
        else:
            server.abort(reason)

    look_later()
    try:
        yield
    finally:
        if timer is not None:
            timer.cancel()


def _read(rows: Rows) -> tuple[str | None, float]:
    """A user's secret, and until when it is valid, in seconds since 1970; raises ValueError."""
    if not rows:
        return None, math.inf
    if len(rows) > 1:
        raise ValueError(f"it returns {len(rows)} rows for one user")
    if len(rows[0]) not in (2, 3):
        raise ValueError(f"it returns {len(rows[0])} columns, not name, secret and perhaps until when that is valid")
    _, secret, valid_until = (*rows[0], None)[:3]
    return secret.decode() if secret is not None else None, math.inf if valid_until is None else float(valid_until)
