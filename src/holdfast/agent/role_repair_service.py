"""Service that restores Holdfast's database roles after they were changed outside Holdfast."""

import structlog

from holdfast.agent.ha_loop import Agent
from holdfast.core.model.errors import ConfigurationError, PostgresError
from holdfast.postgres.server import Server
from holdfast.postgres.session import AgentAuthenticationError
from holdfast.system import pacing

log = structlog.get_logger(__name__)


class RoleRepairService:
    """Periodic check of the roles and their passwords.

    The leader repairs them even before it accepts writes, because standbys must connect first. Every node restores its
    own agent's access: an agent that cannot query its server cannot find out that it is the leader.
    """

    def __init__(self, agent: Agent, server: Server) -> None:
        self._agent = agent
        self._server = server

    async def run(self) -> None:
        """Check until cancelled."""
        agent = self._agent
        last_error = ""
        while True:
            is_leader = agent.control.is_leader()
            try:
                for role in await self._server.restore_roles(is_primary=is_leader):
                    agent.event_log.record("role.restored", agent.epoch, None, role=role)
                last_error = ""
            except (PostgresError, ConfigurationError) as error:
                if (is_leader or isinstance(error, AgentAuthenticationError)) and str(error) != last_error:
                    log.warning("roles.check_failed", error=str(error))
                    last_error = str(error)
            await pacing.pause(agent.settings.timeouts.role_check_interval_ms)
