"""The limits of time of classes, kept by the proxy where the server and its agent do not keep them.

The client's session is ended. Nothing is cancelled from here: only the server knows whether that would hit a commit
that waits for its standbys. The statement keeps its place and its connection as an orphan (`orphans`), so that clients
who try again cannot pile more of its kind onto the server.
"""

from __future__ import annotations

import asyncio
import time
from collections.abc import Callable, Collection

from holdfast.core.admission.deadlines import Overdue, Wait, overdue
from holdfast.model.register import Phase
from holdfast.model.timeouts import Timeouts
from holdfast.model.traffic import class_of
from holdfast.proxy.admission import Tell
from holdfast.proxy.relay import Relay
from holdfast.proxy.routing import Routing
from holdfast.wire.fingerprint import fingerprint


class Deadlines:
    """Looks at all sessions now and then, so that no statement pays for a timer of its own."""

    def __init__(
        self, sessions: Collection[Relay], routing: Routing, timeouts: Callable[[], Timeouts], tell: Tell
    ) -> None:
        """``sessions`` is a view that follows them."""
        self._sessions = sessions
        self._routing = routing
        self._timeouts = timeouts
        self._tell = tell
        self._seen_ms: dict[tuple[int, object], float] = {}
        """When each wait was first seen (monotonic), by its session's number and its mark."""

    async def run(self) -> None:
        """Look, for ever; as agents do, not while an epoch is opened or the cluster is paused."""
        while True:
            await asyncio.sleep(self._timeouts().limits_interval_ms / 1000)
            policy, register = self._routing.policy, self._routing.register
            is_serving = register is not None and register.phase is Phase.SERVING
            if is_serving and policy.bounds_sessions and not policy.paused:
                self._look(time.monotonic() * 1000)
            else:
                self._seen_ms.clear()

    def _look(self, now_ms: float) -> None:
        classes = self._routing.policy.traffic_classes()
        before, self._seen_ms = self._seen_ms, {}
        for session in list(self._sessions):
            wait = session.wait_at_server()
            if wait is None:
                continue
            key, login = (session.process_id, wait.mark), session.login
            since_ms = self._seen_ms[key] = before.get(key, now_ms)
            name = class_of(classes, login.user, login.database, _application_of(session))
            found = overdue(wait, now_ms - since_ms, classes[name], self._timeouts())
            if found is not None and not session.may_take_another_name():
                self._give_up(session, name, wait, found)

    def _give_up(self, session: Relay, traffic_class: str, wait: Wait, found: Overdue) -> None:
        limit = f"classes.{traffic_class}.{found.setting} is {found.limit_ms}"
        if not session.give_up(limit, is_idle=not wait.statements):
            return
        session.lane.counters.sessions_given_up += 1
        self._tell(
            "session.given-up",
            found.rule,
            {
                "user": session.login.user,
                "database": session.login.database,
                "application": _application_of(session),
                "client": session.client.owner(session.login).address,
                "traffic_class": traffic_class,
                "statement": fingerprint(wait.text).text or "none",
                "spent_ms": found.spent_ms,
                "limit_ms": found.limit_ms,
            },
        )


def _application_of(session: Relay) -> str:
    """As the server has it now, which is what its agent goes by."""
    return session.reported.get("application_name", "")
