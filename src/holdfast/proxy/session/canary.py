"""The proxy's reaction to the route of a canary in the DCS."""

from __future__ import annotations

import asyncio
import time
from collections.abc import Callable, Collection
from functools import partial

import structlog

from holdfast.core.config.timeouts import CANARY_PERIOD_MS
from holdfast.core.model.canary import CanaryRoute
from holdfast.core.model.dcs_keys import DcsKeys
from holdfast.core.model.errors import StoredStateError
from holdfast.dcs.interface import KeyDeleted, KeyPut, WatchEvent, WatchResync
from holdfast.proxy.pool.server_connection import ServerConnection
from holdfast.proxy.protocol.request_timer import EXECUTING
from holdfast.proxy.reads.canary import CanaryTraffic
from holdfast.proxy.reads.standbys import ReadReplicaSet
from holdfast.proxy.session.session import Session
from holdfast.proxy.session.statement_observer import StatementObserver, find_text
from holdfast.system import schedule

log = structlog.get_logger(__name__)


class CanaryController:
    """The owner of `CanaryTraffic`. ``reconnect`` closes the matching server connections once they are idle."""

    def __init__(
        self,
        keys: DcsKeys,
        replicas: ReadReplicaSet,
        observer: StatementObserver,
        sessions: Collection[Session],
        reconnect: Callable[[Callable[[ServerConnection], bool]], None],
    ) -> None:
        self._key = keys.canary_route
        self._replicas = replicas
        self._observer = observer
        self._sessions = sessions
        self._reconnect = reconnect
        self._is_running = asyncio.Event()
        self._requests: dict[Session, tuple[bytes, float]] = {}

    def apply_dcs_change(self, change: WatchEvent) -> None:
        match change:
            case KeyPut(entry) if entry.key == self._key:
                self._apply(entry.value)
            case KeyDeleted(key) if key == self._key:
                self._apply(None)
            case WatchResync(snapshot):
                self._apply(next((entry.value for entry in snapshot.entries if entry.key == self._key), None))

    def _apply(self, value: bytes | None) -> None:
        try:
            route = None if value is None else CanaryRoute.from_json(value)
        except StoredStateError as error:
            log.error("dcs.unreadable", key=self._key, error=str(error))
            return
        previous = traffic = self._replicas.canary
        was_changed = previous is not None and previous.route.is_changed
        if route is not None and traffic is not None and traffic.route.canary_id == route.canary_id:
            traffic.route = route
        else:
            traffic = None if route is None else CanaryTraffic(route)
        self._replicas.canary = traffic
        self._observer.set_canary(traffic)
        if previous is not None and was_changed != (route is not None and route.is_changed):
            self._reconnect(previous.is_on_canary)  # a reload does not invalidate the plans of prepared statements
        if traffic is not None:
            self._rebalance(traffic)
            self._is_running.set()

    async def run(self) -> None:
        while True:
            await self._is_running.wait()
            await schedule.delay(CANARY_PERIOD_MS / 1000)
            if (traffic := self._replicas.canary) is None:
                self._is_running.clear()
                self._requests = {}
                continue
            traffic.adjust_sampling()
            self._rebalance(traffic)
            self._record_unfinished(traffic)

    def _rebalance(self, traffic: CanaryTraffic) -> None:
        is_readable = self._replicas.is_eligible(traffic.route.node)  # otherwise no connection would move to it
        misplaced = traffic.list_misplaced(self._replicas.list_port_connections())
        if moved := {server for server in misplaced if is_readable or traffic.is_on_canary(server)}:
            self._reconnect(moved.__contains__)

    def _record_unfinished(self, traffic: CanaryTraffic) -> None:
        """Count each read that has run since the last call. A statement that never ends would otherwise go unseen."""
        now_s = time.monotonic()
        earlier = self._requests
        self._requests = {}
        for session in self._sessions:
            timer = session.timer
            if timer.request and timer.phase == EXECUTING and timer.server and not timer.server.target.is_primary:
                request, since_s = earlier.get(session, (b"", now_s))
                if request is timer.request:
                    traffic.record(timer.server, partial(find_text, timer), now_s - since_s)
                self._requests[session] = timer.request, since_s if request is timer.request else now_s
