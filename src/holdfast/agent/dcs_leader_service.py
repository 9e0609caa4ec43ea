"""Service that keeps etcd's leader away from the primary's host, if ``holdfast init`` has set up etcd.

If both failed together, the failover would wait for etcd's election, and then for the read lease of the lost proxy,
because a new leader restarts all leases. Safety does not depend on the placement.
"""

from contextlib import aclosing

import structlog

from holdfast.api.service import AgentContext
from holdfast.core.model.errors import HoldfastError
from holdfast.core.model.etcd_facts import EtcdMember, EtcdRaftStatus
from holdfast.dcs.etcd_members import EtcdMembers
from holdfast.ha.dcs_members import rank_leaders
from holdfast.system import pacing, schedule

log = structlog.get_logger(__name__)

_MAX_DELAY_CHECKS = 128


class DcsLeaderService:
    """The service of one agent. It acts only on the primary."""

    def __init__(self, agent: AgentContext) -> None:
        self._agent = agent
        self._settings = agent.settings.dcs
        self._checks_as_leader = 0
        self._delay_checks = 1
        """Doubled by each transfer, because the leadership may keep returning from members that are too slow."""

    async def run(self) -> None:
        if not self._settings.managed:
            return
        async with aclosing(EtcdMembers(self._settings, self._settings.endpoints[:1])) as local:
            async for _ in schedule.every(self._agent.settings.timeouts.dcs_leader_check_interval_ms / 1000):
                try:
                    await self.check(local)
                except HoldfastError as error:
                    log.debug("dcs.leader_not_moved", reason=str(error))
                if not self._checks_as_leader and pacing.is_unused():
                    await pacing.wait_if_idle()

    async def check(self, local: EtcdMembers) -> None:
        """Transfer the leadership if the ``local`` member has kept it for long enough. Raises `HoldfastError`.

        A transfer interrupts etcd's requests, so the first check after a promotion or an election only takes note.
        """
        if not self._agent.serves_writes():
            self._checks_as_leader = 0
            self._delay_checks = 1
            return
        status = await local.read_status()
        if status.leader_id != status.member_id:
            self._checks_as_leader = 0
            return
        self._checks_as_leader += 1
        if self._checks_as_leader <= self._delay_checks:
            return
        successor = await self._find_successor(await local.list(), status)
        if successor is None or not self._agent.serves_writes():
            return
        self._checks_as_leader = 0
        self._delay_checks = min(2 * self._delay_checks, _MAX_DELAY_CHECKS)
        await local.transfer_leadership(successor)
        log.info("dcs.leader_moved", member=successor.name)

    async def _find_successor(self, members: tuple[EtcdMember, ...], leader: EtcdRaftStatus) -> EtcdMember | None:
        """Return a member that has caught up. etcd refuses writes while it waits for one that has not."""
        node = self._agent.settings.node.name
        voting = {member.name: member for member in members if member.client_urls and not member.is_learner}
        if node not in voting or voting[node].id != leader.member_id:
            return None  # the first endpoint is on another host
        for name in rank_leaders(node, voting, self._agent.policy):
            try:
                async with aclosing(EtcdMembers(self._settings, voting[name].client_urls)) as client:
                    status = await client.read_status()
            except HoldfastError:
                continue
            if status.leader_id == leader.member_id and status.applied_index >= leader.committed_index:
                return voting[name]
        return None
