"""Operator actions that change the members of the cluster."""

import asyncio
from dataclasses import dataclass

from holdfast.cluster.membership import change_node, plan_node_change
from holdfast.core.model.cluster_state import NodeOperation
from holdfast.core.model.errors import HoldfastError
from holdfast_lab.drill.errors import FaultInjectionError
from holdfast_lab.drill.hosts.probes import wait_until
from holdfast_lab.drill.scenario import DrillAction, DrillContext
from holdfast_lab.timeouts import DrillTimeouts


@dataclass(frozen=True, slots=True)
class ChangeNode(DrillAction):
    """Equivalent of `holdfast node add`, `remove` or `reinit`. Without a ``node``, it acts on the last standby.

    With ``wait`` it is a planned operation, during which any client error fails the drill.
    """

    operation: NodeOperation
    node: str | None = None
    wait: bool = True

    @property
    def description(self) -> str:
        return f"holdfast node {self.operation.value} {self.node or 'of a standby'}{'' if self.wait else ' --no-wait'}"

    async def perform(self, context: DrillContext) -> None:
        state = await context.read_cluster_state()
        before = context.count_client_errors()
        node = self.node or max(set(state.data_nodes) - {state.committed.leader.node})
        try:
            if node not in context.host_cluster.hosts:
                await _start_host(context, node)
            answer = await change_node(
                context.host_cluster, self.operation, node, context.report_progress, wait=self.wait
            )
        except HoldfastError as error:
            raise FaultInjectionError(str(error)) from error
        if self.operation is NodeOperation.REMOVE:
            await _wait_until_stopped(context, node)
        if self.wait and (errors := context.count_client_errors() - before):
            context.record_problem(f"clients saw {errors} errors during the request to {self.operation.value} {node}")
        context.save("answer", answer)

    async def verify(self, context: DrillContext) -> str:
        return f"response: {context.saved['answer']}"


async def _start_host(context: DrillContext, node: str) -> None:
    cluster = context.host_cluster
    host = await asyncio.to_thread(cluster.add_host, node)
    await asyncio.to_thread(host.run, f"{node}/install.sh")

    async def can_be_added() -> bool:
        try:
            await plan_node_change(cluster, NodeOperation.ADD, node)
        except HoldfastError:
            return False
        return True

    # The agent registers after it has started. After a timeout, the request itself reports the reason.
    await wait_until(can_be_added, DrillTimeouts().healthy_timeout_s, interval_s=0.5)


async def _wait_until_stopped(context: DrillContext, node: str) -> None:
    async def is_stopped() -> bool:
        return context.host_cluster.postmaster(node) is None

    if not await wait_until(is_stopped, 30.0, interval_s=0.1):
        context.record_problem(f"PostgreSQL still runs on {node}, which was removed")
