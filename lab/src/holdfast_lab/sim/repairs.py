"""Comparison of each repair that an agent begins with the true state of the simulation."""

from __future__ import annotations

from collections.abc import Mapping

from pydantic import JsonValue

from holdfast.core.model.server_view import ServerStatus
from holdfast.ha.repair_ladder import MAX_REPLACEMENTS, REPAIR_EVENT
from holdfast_lab.sim.invariants import FORBIDDEN_REPAIR, REQUIRED_WAL_DISCARDED, InvariantViolation
from holdfast_lab.sim.world import World

_NOTICE_S = 3.0
"""Time for which an agent may be unaware of a change elsewhere."""
_INCURABLE = ("connections", "password", "settings", "wraparound", "disk", "paused replay")


class RepairChecker:
    """The invariants of `holdfast.ha.repair_ladder`."""

    def __init__(self, world: World) -> None:
        self._world = world
        self._violation: InvariantViolation | None = None
        self._unpaused_s = 0.0
        self._redundant_s = 0.0
        """The last time at which commits could do without any one standby."""
        self._in_progress: dict[str, float] = {}
        """The start time of each repair whose server does not run again yet."""
        self._not_rebuilding_s: dict[str, float] = {}
        """The last time at which each node was neither rewound nor cloned."""
        self._futile_steps: list[tuple[object, JsonValue]] = []
        """The agent processes and their completed steps against a defect of the host."""
        world.env.event_listeners.append(self._on_event)

    def sample(self) -> None:
        """Follow the state of the cluster. Raises `InvariantViolation` for an earlier event."""
        if self._violation is not None:
            raise self._violation
        world = self._world
        now_s = world.loop.time()
        policy = world.dcs.read_policy()
        if not policy.paused:
            self._unpaused_s = now_s
        if policy.allows_async_commit or any(len(server.walsenders) > 1 for server in world.servers.values()):
            self._redundant_s = now_s
        for name, host in world.hosts.items():
            if host.agent is None or host.agent.observation is None or not host.agent.observation.rebuilding:
                self._not_rebuilding_s[name] = now_s

    def _on_event(self, node: str, kind: str, detail: Mapping[str, JsonValue]) -> None:
        world = self._world
        if kind == REPAIR_EVENT:
            if (objection := self._find_objection(node, detail)) is not None:
                self._violation = InvariantViolation(FORBIDDEN_REPAIR, f"{node} begins to {detail['step']} {objection}")
            self._in_progress[node] = world.loop.time()
            if detail["step"] == "replace":
                self._record_step(node, "replace")
        elif node not in self._in_progress:
            return
        elif kind == "node.rejoined":
            del self._in_progress[node]
        elif kind == "clone.done":
            self._record_step(node, "clone")
        elif kind == "clone.started" and (state := world.checks.cluster_state) is not None:
            quorum = state.committed.quorum
            if state.leader is not None and quorum.num_sync and world.hosts[node].member() in quorum.members:
                self._violation = InvariantViolation(REQUIRED_WAL_DISCARDED, f"{node} is cloned while in {quorum}")

    def _record_step(self, node: str, step: str) -> None:
        host = self._world.hosts[node]
        if host.postgres.host_defects:
            self._futile_steps.append((host.agent, step))

    def _find_objection(self, node: str, detail: Mapping[str, JsonValue]) -> str | None:
        world = self._world
        server = world.servers[node]
        noticed_s = world.loop.time() - _NOTICE_S
        if self._unpaused_s < noticed_s:
            return "while the cluster is paused"
        for other, started_s in self._in_progress.items():
            agent = world.hosts[other].agent
            is_stopped = agent is not None and agent.observation is not None and agent.observation.needs_reinit
            if other != node and (started_s > noticed_s or is_stopped):
                return f"while {other} is being repaired"
        for other, last_s in self._not_rebuilding_s.items():
            is_known = last_s < noticed_s and not world.env.network.is_partitioned(node, other)
            if detail["step"] == "clone" and other != node and is_known:
                return f"while {other} is being rewound or cloned"
        for name in _INCURABLE:
            if server.has_defect(name):
                return f"although that cannot cure the defect {name!r}"
        if all(other.has_defect("login") for other in world.servers.values()):
            return "although logins fail on every node"
        own = server.directory
        source = world.checks.find_leader_directory()
        if detail["step"] == "clone" and own and source and own.common_prefix_length(source) < len(own.wal):
            return "although it has WAL that the primary lacks"
        is_confirming = server.status is ServerStatus.STANDBY and server.view().streaming
        if is_confirming and self._redundant_s < noticed_s:
            return "although no other standby confirms commits"
        if server.has_defect("database") and detail["step"] == "replace" and self._redundant_s < noticed_s:
            return "although other databases work, and no other node could commit without it"
        limit = MAX_REPLACEMENTS if detail["step"] == "replace" else 1
        if self._futile_steps.count((world.hosts[node].agent, detail["step"])) >= limit:
            return "again, although that has not helped"
        return None
