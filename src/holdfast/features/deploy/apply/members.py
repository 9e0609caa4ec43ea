"""The sequence of `holdfast node add`, `switchover` and `node remove` that leads to the declared members."""

import contextlib
from collections.abc import Awaitable, Callable, Sequence
from functools import partial

from holdfast.api.client import ClusterClient
from holdfast.api.inventory import fetch_unlogged_relations
from holdfast.api.procedure.runner import Procedure
from holdfast.api.procedure.types import Progress
from holdfast.cluster.membership import NotAMemberError, change_node, plan_node_change
from holdfast.cluster.switchover import dry_run_switchover, switch_over
from holdfast.core.model.cluster_state import ClusterState, NodeOperation
from holdfast.core.model.errors import ConfigurationError, HoldfastError
from holdfast.features.deploy.apply.types import MemberChange
from holdfast.system.waiting import Wait

APPLY_READY_TIMEOUT_S = 120
"""Time for which `holdfast apply` waits for a primary, a new agent, or a standby that its next step needs."""


async def wait_until_accepted(check: Callable[[], Awaitable[object]], progress: Progress) -> None:
    """Repeat a check that fails while an agent starts or a standby catches up. Raises its last `HoldfastError`."""
    wait = Wait(APPLY_READY_TIMEOUT_S)
    shown = None
    while True:
        try:
            await check()
        except HoldfastError as error:
            if isinstance(error, ConfigurationError) or wait.has_expired():
                raise
            if str(error) != shown:
                shown = str(error)
                progress(f"waiting: {shown}")
        else:
            return
        await wait.pause()


def list_begun_changes(procedure: Procedure, state: ClusterState) -> list[MemberChange]:
    """Return the change that the primary has not completed, and those that an earlier run did not see complete."""
    begun = []
    if (pending := state.node_change) is not None and pending.operation is not NodeOperation.REINIT:
        begun.append(
            MemberChange(pending.operation, pending.node, pending.is_witness or pending.node in state.witnesses)
        )
    for node, (operation, is_witness) in procedure.data.items():
        begun.append(MemberChange(NodeOperation(operation), node, is_witness))
    return begun


class MemberChanger:
    """The member changes of one run. Methods raise `HoldfastError`.

    The procedure's data names each member whose change has begun: a new node is a voter before it has been cloned.
    """

    def __init__(self, cluster: ClusterClient, procedure: Procedure, changes: Sequence[MemberChange]) -> None:
        self._cluster = cluster
        self._procedure = procedure
        self._progress = procedure.progress
        self.additions = [change for change in changes if change.operation is NodeOperation.ADD]
        self.removals = [change for change in changes if change.operation is NodeOperation.REMOVE]

    async def check(self, state: ClusterState, *, changes_policy: bool) -> None:
        """Refuse the changes if one is known to fail, and change nothing."""
        cluster = self._cluster
        if not self.additions and not self.removals:
            return
        if (await cluster.read_policy()).paused:
            raise HoldfastError("members: cannot change while the cluster is paused: run `holdfast resume` first")
        if (pending := state.node_change) is not None and pending.operation is NodeOperation.REINIT:
            raise HoldfastError(f"members: cannot change while {pending.node} is being reinitialized: wait for that")
        for change in self.additions:
            if change.node not in state.voters:
                await self._require(partial(self._check_addition, change, is_next=pending is None))
        primary = state.committed.leader.node
        is_leaving = any(change.node == primary for change in self.removals)
        if is_leaving and await fetch_unlogged_relations(cluster.agent_client(primary)):
            await dry_run_switchover(cluster, None)  # no other change could save their rows
        if self.additions or changes_policy or pending is not None:  # each can make a removal possible
            return
        if is_leaving:
            await self._require(partial(dry_run_switchover, cluster, None))
        first = await self._select_removal()
        if first.node != primary and first.node in state.voters:
            await self._require(partial(plan_node_change, cluster, first.operation, first.node))

    async def _require(self, check: Callable[[], Awaitable[object]]) -> None:
        await (check() if self._procedure.dry_run else wait_until_accepted(check, self._progress))

    async def _check_addition(self, change: MemberChange, *, is_next: bool) -> None:
        record = (await self._cluster.node_records()).get(change.node)
        if record is None and (change.is_witness or not self._cluster.can_start_node(change.node)):
            raise HoldfastError(f"members: no agent or witness named {change.node} is running: start it first")
        if record is not None and bool(record.postgres_port) is change.is_witness:
            section = "nodes" if change.is_witness else "witnesses"
            raise ConfigurationError(f"members: {change.node} is in the wrong list: move it to members.{section}")
        if is_next:  # the primary refuses even a dry run while another change is pending
            await plan_node_change(self._cluster, change.operation, change.node)

    async def add(self) -> None:
        """Add the members in turn, and wait until each streams."""
        state = await self._cluster.read_cluster_state()
        pending = None if state is None or state.node_change is None else state.node_change.node
        for change in [change for change in self.removals if change.node == pending]:  # it blocks all other changes
            await self._remove(change)
        for change in self.additions:
            await self._change(change)

    async def remove(self) -> None:
        """Remove the members in turn: first those that are down, and the primary last, after one switchover."""
        while self.removals:
            await self._remove(await self._select_removal())

    async def _select_removal(self) -> MemberChange:
        primary = await self._cluster.find_serving_primary()
        reports = await self._cluster.fetch_voter_reports()
        return min(self.removals, key=lambda change: (change.node == primary, reports.get(change.node) is not None))

    async def _remove(self, change: MemberChange) -> None:
        cluster = self._cluster
        await wait_until_accepted(partial(cluster.require_serving_primary, f"remove {change.node}"), self._progress)
        if await cluster.find_serving_primary() == change.node:
            self._progress(f"switching over, because {change.node} is the primary")
            await wait_until_accepted(partial(dry_run_switchover, cluster, None), self._progress)
            self._progress(await switch_over(cluster, None, progress=self._progress))
        await self._change(change)
        self.removals.remove(change)

    async def _change(self, change: MemberChange) -> None:
        procedure = self._procedure
        arguments = self._cluster, change.operation, change.node
        others = {node: value for node, value in procedure.data.items() if node != change.node}
        with contextlib.suppress(NotAMemberError):  # an earlier run recorded an addition, but did not request it
            await wait_until_accepted(partial(plan_node_change, *arguments), self._progress)
            begun = others | {change.node: [change.operation.value, change.is_witness]}
            await procedure.update(data=begun, activity=f"{change.operation.value} {change.node}")
            self._progress(await change_node(*arguments, self._progress))
        await procedure.update(data=others)
