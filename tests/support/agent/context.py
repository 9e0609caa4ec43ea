"""An agent without an HA loop, for the tests of its services on the simulated clock."""

import asyncio
import contextlib
from collections.abc import AsyncIterator, Callable, Coroutine
from dataclasses import replace
from functools import partial
from types import SimpleNamespace
from typing import Any

import structlog
from pydantic import JsonValue

from holdfast.agent.findings import HealthFindings
from holdfast.core.config.policy import DEFAULT_POLICY
from holdfast.core.model.cluster_state import ClusterState, Member, NodeRecord, NodeState
from holdfast.core.model.dcs_keys import DcsKeys
from holdfast.dcs.event_log import EventLog
from holdfast.ha.observation import Observation
from holdfast.system.services import OptionalServices
from holdfast_lab.memory_dcs import MemoryBackend, MemoryDcs
from holdfast_lab.sim.host import build_node_settings
from tests.support.ha.builders import N1, N2, N3, TIMEOUTS, make_state, observation, primary, standby, streaming
from tests.support.simulated_time import running

KEYS = DcsKeys("main")


def now_s() -> float:
    return asyncio.get_running_loop().time()


SIMULATED_TIME = SimpleNamespace(monotonic=now_s, time=now_s)
"""A replacement for the module `time` in the module under test."""


def fake(**attributes: object) -> Any:
    """Return a stand-in for a collaborator that has only these attributes."""
    return SimpleNamespace(**attributes)


def returning(read: Callable[..., object]) -> Callable[..., Coroutine[Any, Any, Any]]:
    """Return an asynchronous function that returns the result of ``read``, or raises it if it is an exception."""

    async def call(*args: object, **kwargs: object) -> object:
        result = read(*args, **kwargs)
        if isinstance(result, Exception):
            raise result
        return result

    return call


def make_record(member: Member) -> NodeRecord:
    return NodeRecord(member, NodeState.PRIMARY, 1, member.node, 5432, f"http://{member.node}:8008")


class FakeAgent:
    """The `AgentContext` of a member of `make_state`, with a real event log and findings. Tests assign its fields."""

    def __init__(self, member: Member = N1, backend: MemoryBackend | None = None) -> None:
        structlog.configure(wrapper_class=structlog.make_filtering_bound_logger("critical"))
        self.member = member
        self.settings = build_node_settings(member.node, ("n1", "n2", "n3"), TIMEOUTS)
        self.dcs: Any = MemoryDcs("main", backend or MemoryBackend(), TIMEOUTS)
        self.event_log = EventLog(self.dcs, member.node, TIMEOUTS)
        self.findings = HealthFindings(self.event_log, lambda: self.epoch)
        self.services = OptionalServices(TIMEOUTS, partial(self.findings.replace, "services"))
        self.state: ClusterState = make_state()
        self.policy = DEFAULT_POLICY
        self.is_policy_current = True
        self.is_serving = True
        self.changes: dict[str, Any] = {}
        """The fields in which `observation` differs from that of a healthy cluster."""
        self._observed: tuple[object, Observation] | None = None

    @property
    def epoch(self) -> int:
        return self.state.epoch

    @property
    def observation(self) -> Observation:
        inputs = self.state, self.policy, dict(self.changes)
        if self._observed is None or self._observed[0] != inputs:
            self._observed = inputs, self._observe()
        return self._observed[1]

    def _observe(self) -> Observation:
        replicas = tuple(streaming(member, 100) for member in (N1, N2, N3) if member != self.member)
        is_primary = self.state.leader == self.member
        server = primary(self.epoch, 100, replicas=replicas) if is_primary else standby(self.epoch, 100, "n1:1")
        healthy = observation(self.member, server=server, cluster_state=self.state, policy=self.policy)
        return replace(healthy, **self.changes)

    def serves_writes(self) -> bool:
        return self.is_serving and self.state.leader == self.member

    def serves_reads(self) -> bool:
        return self.is_serving and self.state.leader != self.member

    def enforces_limits(self) -> bool:
        return self.is_serving

    def find_leader_record(self) -> NodeRecord | None:
        return None if self.state.leader is None else make_record(self.state.leader)

    def list_codes(self) -> list[str]:
        return [finding.code for finding in self.findings.current]

    def list_events(self, kind: str) -> list[dict[str, JsonValue]]:
        return [event.detail for event in self.event_log.recent if event.kind == kind]


@contextlib.asynccontextmanager
async def running_all(*coroutines: Coroutine[Any, Any, None]) -> AsyncIterator[None]:
    """Run several services during the block, and let each begin first."""
    async with contextlib.AsyncExitStack() as stack:
        for coroutine in coroutines:
            await stack.enter_async_context(running(coroutine))
        await asyncio.sleep(0)
        yield
