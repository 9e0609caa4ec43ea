"""Comparison of each repair that an agent begins with the true state of the simulation."""

from collections.abc import Mapping

from pydantic import JsonValue

from holdfast.agent.ha_loop import Agent
from holdfast.core.model.server_view import ServerStatus
from holdfast.ha.cloning import is_reinit_due
from holdfast.ha.repair_ladder import MAX_REPLACEMENTS, REPAIR_EVENT
from holdfast_lab.sim.invariants import FORBIDDEN_REPAIR, HARMFUL_REPAIR, REQUIRED_WAL_DISCARDED, InvariantViolation
from holdfast_lab.sim.postgres import SimulatedPostgres
from holdfast_lab.sim.world import World

_NOTICE_S = 3.0
"""Time for which an agent may be unaware of a change elsewhere."""
_INCURABLE = ("connections", "password", "settings", "wraparound", "disk", "held", "slot")
_LASTING_FAULTS = ("defect", "fill-disk", "remove-needed-wal", "node", "policy")
"""Faults whose effect on the number of working standbys is immediate, if they have any."""
_RETURN_S = 20.0
"""Time for which a repair may keep a working standby from working. It covers a stop, a failed step and a start."""


def _is_rebuilding(agent: Agent) -> bool:
    o = agent.observation
    return o is not None and (o.rebuilding or (o.cluster_state is not None and is_reinit_due(o, o.cluster_state)))


def _has_readable_unlogged_rows(server: SimulatedPostgres) -> bool:
    return server.has_defect("unlogged") and (server.has_defect("sessions") or not server.has_defect("login"))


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
        self._disturbances = 0
        """The number of active faults that can take standbys away at any time."""
        self._last_fault_s = 0.0
        self._baseline: tuple[str, int] | None = None
        """The last repair, and the number of standbys that worked before it. None if a fault has come in between."""
        self._tolerant_s = 0.0
        """The last time at which there were that many."""
        self._copy_counts: dict[str, tuple[object, int]] = {}
        """For each node, its agent process and epoch, and the number of copies that it had begun before them."""
        world.env.event_listeners.append(self._on_event)

    def on_fault_began(self, kind: str, *, will_end: bool) -> None:
        self._baseline = None
        self._last_fault_s = self._world.loop.time()
        self._disturbances += will_end and kind not in _LASTING_FAULTS

    def on_fault_ended(self, kind: str) -> None:
        if kind not in _LASTING_FAULTS:
            self.on_fault_began(kind, will_end=False)
            self._disturbances -= 1

    def _count_working_standbys(self) -> int:
        """Return the number of servers that could replace the primary, or -1 without one."""
        primaries = [server for server in self._world.servers.values() if server.status is ServerStatus.PRIMARY]
        return max((len(primary.walsenders) for primary in primaries), default=-1)

    def _check_tolerance(self) -> None:
        now_s = self._world.loop.time()
        if self._baseline is None or self._count_working_standbys() >= self._baseline[1]:
            self._tolerant_s = now_s
        elif now_s - self._tolerant_s >= _RETURN_S:
            repair, count = self._baseline
            message = f"{count} standbys worked before {repair}, and fewer have for {_RETURN_S:g} s"
            raise InvariantViolation(HARMFUL_REPAIR, message)

    def _check_copies(self, node: str) -> None:
        """Object to a copy that a check would have prevented, and to the repetition of one that has failed."""
        world = self._world
        server = world.servers[node]
        state = world.checks.cluster_state
        circumstances = world.hosts[node].agent, state and state.epoch, self._last_fault_s
        if self._copy_counts.get(node, (None, 0))[0] != circumstances:
            self._copy_counts[node] = circumstances, server.copy_count
        count = server.copy_count - self._copy_counts[node][1]
        if not count or server.directory is None or not server.directory.complete:
            return  # a node without files has nothing else to try
        if server.has_defect("space") or any(other.has_defect("few-senders") for other in world.servers.values()):
            raise InvariantViolation(FORBIDDEN_REPAIR, f"{node} begins a copy for which it lacks space or WAL senders")
        if count > 1 and not self._disturbances and any(map(server.has_defect, ("copy-error", "install-error"))):
            raise InvariantViolation(FORBIDDEN_REPAIR, f"{node} repeats a failed copy, although nothing has changed")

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
        self._check_tolerance()
        for name, host in world.hosts.items():
            self._check_copies(name)
            if host.agent is None or not _is_rebuilding(host.agent):
                self._not_rebuilding_s[name] = now_s

    def _on_event(self, node: str, kind: str, detail: Mapping[str, JsonValue]) -> None:
        world = self._world
        is_reinit = kind == "membership.requested" and detail["operation"] == "reinit"
        if (is_reinit or kind == REPAIR_EVENT) and self._baseline is None and not self._disturbances:
            self._baseline = f"the repair of {detail.get('node', node)}", self._count_working_standbys()
        if kind == REPAIR_EVENT:
            if detail["step"] == "replace" and _has_readable_unlogged_rows(world.servers[node]):
                self._violation = InvariantViolation(HARMFUL_REPAIR, f"{node} is replaced, and loses readable rows")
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
        if detail["step"] != "replace" and any(other.has_defect("senders") for other in world.servers.values()):
            return "although the primary has no free WAL sender"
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
