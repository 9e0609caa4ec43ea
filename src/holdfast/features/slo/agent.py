"""The injection of a game day's fault, which only the agent's own process can do. The rest is in `background`."""

from dataclasses import dataclass
from functools import partial
from typing import Final

from holdfast.agent.assembly import NodeAssembly
from holdfast.agent.ha_loop import Agent
from holdfast.agent.operator_requests import IS_REQUESTER_CONNECTED
from holdfast.core.config.policy import Policy
from holdfast.core.model.cluster_state import ClusterState
from holdfast.core.model.drain import DrainOptions
from holdfast.core.model.errors import HoldfastError
from holdfast.features.slo.settings import GameDayFault
from holdfast.postgres.server import Server
from holdfast.system.clock import monotonic_ms

MAX_CHECK_AGE_MS: Final = 30_000
"""Age beyond which the checks say nothing about the cluster, as after a pause of the background process."""


@dataclass(frozen=True, slots=True)
class InjectFault:
    """A request that holds only while the epoch, the policy and the state are what the checks have seen."""

    fault: GameDayFault
    epoch: int
    policy: Policy
    cluster_state: ClusterState | None
    checked_ms: int
    """The monotonic time at which the checks began."""


def install(node: NodeAssembly) -> None:
    node.calls[InjectFault] = partial(inject_fault, node.agent, node.server)


async def inject_fault(agent: Agent, server: Server, request: InjectFault) -> None:
    """Kill the server or start a switchover. Raises `HoldfastError` if no fault was injected."""
    if not IS_REQUESTER_CONNECTED.get()():
        raise HoldfastError("the command ended before the fault was injected")
    if monotonic_ms() - request.checked_ms > MAX_CHECK_AGE_MS:
        raise HoldfastError(f"the checks took more than {MAX_CHECK_AGE_MS // 1000} s")
    checked = request.epoch, request.policy, request.cluster_state
    if not agent.serves_writes() or checked != (agent.epoch, agent.policy, agent.control.cluster_state):
        raise HoldfastError("the cluster state or the policy changed during the checks")
    if request.fault is GameDayFault.CRASH:
        server.crashes.inject_crash()  # fails if a real failure came first, which must not count as a game day
        return
    has_started, message = await agent.control.switchover(None, drain=DrainOptions(wait_timeout_s=0))
    if not has_started:
        raise HoldfastError(message)
