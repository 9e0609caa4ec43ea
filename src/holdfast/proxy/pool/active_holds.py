"""The holds that commands have requested through the DCS, as the sessions see them.

Such a hold keeps the server connections. Unlike the wait for a primary, it never fails a statement and
does not count as an outage.
"""

from __future__ import annotations

import asyncio

from holdfast.core.model.hold import HoldRequest
from holdfast.core.pgwire.startup import StartupMessage


class ActiveHolds:
    """The requests that are in effect, by DCS key."""

    def __init__(self) -> None:
        self.requests: dict[str, HoldRequest] = {}
        self.result_changes: dict[str, HoldRequest] = {}
        """Requests with ``reprepare``, until the standbys have replayed the change."""
        self.is_draining = False
        """True if the proxy is shutting down, which holds the new transactions of all sessions on both ports."""
        self._released = asyncio.Event()

    def is_held(self, login: StartupMessage) -> bool:
        return any(matches_session(request, login) for request in self.requests.values())

    def may_change_results(self, database: str) -> bool:
        return any(request.database in (None, database) for request in self.result_changes.values())

    def release(self, key: str) -> None:
        del self.requests[key]
        self._released.set()
        self._released = asyncio.Event()

    async def wait_released(self, login: StartupMessage) -> None:
        """Wait until no request applies to a session. Sessions resume in order of arrival."""
        while self.is_draining or self.is_held(login):
            await self._released.wait()


def matches_session(request: HoldRequest, login: StartupMessage) -> bool:
    is_exempt = login.parameters.get("application_name", "") == request.exempt_application
    return request.database in (None, login.database) and not is_exempt
