"""The agent of a primary gives Holdfast's roles their passwords back when somebody has changed them."""

from __future__ import annotations

import asyncio
from collections.abc import Callable
from typing import Protocol

import structlog

from holdfast.config.timeouts import Timeouts
from holdfast.dcs.event_log import EventLog
from holdfast.model.errors import ConfigurationError, PostgresError
from holdfast.postgres.session import AgentAuthenticationError

log = structlog.get_logger(__name__)


class RoleServer(Protocol):
    """`holdfast.postgres.server.Server` says what the call does and raises."""

    async def restore_roles(self, *, is_primary: bool) -> tuple[str, ...]: ...  # noqa: D102


class RoleRepairService:
    """Looks again and again.

    It mends them while this node ``leads``, also before it serves, for others have to follow it first. At any time it
    sees to it that the agent itself gets in: one that cannot look at its server does not even know that it leads.
    """

    def __init__(
        self,
        server: RoleServer,
        event_log: EventLog,
        timeouts: Timeouts,
        is_leader: Callable[[], bool],
        epoch: Callable[[], int],
    ) -> None:
        self._server = server
        self._event_log = event_log
        self._timeouts = timeouts
        self._is_leader = is_leader
        self._epoch = epoch

    async def run(self) -> None:
        """Look, for ever."""
        last_error = ""
        while True:
            leads = self._is_leader()
            try:
                for role in await self._server.restore_roles(is_primary=leads):
                    self._event_log.record("role.restored", self._epoch(), None, role=role)
                last_error = ""
            except (PostgresError, ConfigurationError) as error:
                if (leads or isinstance(error, AgentAuthenticationError)) and str(error) != last_error:
                    log.warning("roles.check_failed", error=str(error))
                    last_error = str(error)
            await asyncio.sleep(self._timeouts.role_check_interval_ms / 1000)
