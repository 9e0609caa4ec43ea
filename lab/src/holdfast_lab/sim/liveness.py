"""Liveness checks: the cluster must recover if it can, and otherwise report why it cannot."""

from collections.abc import Collection

from holdfast.core.model.cluster_state import ClusterState, Member
from holdfast.core.model.server_view import ServerStatus
from holdfast.ha.failover_blockers import FailoverBlocker
from holdfast.ha.failover_forecast import ClusterSnapshot
from holdfast.ha.outage_diagnosis import find_bootstrap_blocker, find_cluster_blocker
from holdfast.ha.quorum import has_enough_participants
from holdfast.ha.zones import ZoneRule
from holdfast_lab.sim.world import World


class RecoveryChecker:
    """Comparison of the cluster's behavior and status with the true state of the simulation."""

    def __init__(self, world: World, *, bootstrap: bool) -> None:
        self._world = world
        self._bootstrap = bootstrap

    def find_unmet_condition(self) -> str | None:
        """Return the reason why the cluster is not healthy, or None if it is."""
        world = self._world
        cluster_state = world.dcs.read_cluster_state()
        if cluster_state is None or cluster_state.leader is None:
            return "no primary is serving"
        if world.checks.last_acknowledged_start_s < (world.quiet_since_s or 0.0):
            return "no write was acknowledged"
        leader = world.servers[cluster_state.leader.node]
        # keeps each node's newest incarnation
        members = {m.node: m for m in sorted(cluster_state.committed.quorum.members)}
        streaming = {s.name for s in leader.walsenders if s.caught_up}
        zones = ZoneRule(world.dcs.read_policy(), cluster_state.data_nodes)
        change = cluster_state.node_change
        # A change may wait for a node that will not return; the operator can cancel it.
        if change is not None and not any(machine.destroyed for machine in world.machines.values()):
            return f"{change.operation.value} of {change.node} has not completed"
        for name, host in world.hosts.items():
            if host.destroyed or name == cluster_state.leader.node or cluster_state.is_retiring(host.member()):
                continue
            if name not in cluster_state.voters:
                if host.postgres.running:
                    return f"{name} is not a member, but its server is running"
                continue
            member = host.member() if zones.excludes(cluster_state.leader.node, name) else members.get(name)
            if member is None:
                return f"{name} is not a synchronous standby"
            if member.application_name not in streaming:
                return f"{name} is not streaming"
            if host.postgres.has_defect("login"):
                return f"logins to {name} fail"
        if leader.has_defect("login") or leader.has_defect("commit"):
            return "logins or commits fail on the primary"
        if zones.select(cluster_state.leader.node, members.values()) != set(members.values()):
            return "a synchronous standby is in the primary's zone"
        if leader.status is not ServerStatus.PRIMARY:
            return "the leader is not running as a primary"
        return self._find_former_member(cluster_state) if change is None else None

    def _find_former_member(self, state: ClusterState) -> str | None:
        world = self._world
        for name in world.machines:
            if name in state.voters:
                continue
            if name in world.dcs.read_policy().nodes or world.dcs.has_address(name):
                return f"{name} is not a member, but has a policy entry or an address"
            for host in world.hosts.values():
                directory = host.postgres.directory
                if host.agent is not None and host.postgres.running and directory and name in directory.slots:
                    return f"{name} is not a member, but has a slot on {host.name}"
        return None

    def is_recoverable(self, returning: Collection[str] = ()) -> bool:
        """Return True if the remaining nodes suffice to recover, counting those in `returning` as intact.

        Recovery needs enough of the members that may hold acknowledged writes, and two nodes in total, or one if the
        policy allows asynchronous commits.
        """
        world = self._world
        state: ClusterState | None = world.checks.cluster_state
        voters = [name for name, machine in world.machines.items() if not machine.destroyed or name in returning]
        voters = [name for name in voters if world.is_voter(name)]
        alive = {name: host for name, host in world.hosts.items() if name in voters}
        min_nodes = 1 if world.dcs.read_policy().allows_async_commit else 2
        if state is not None and state.may_serve_alone:
            min_nodes = 1
        if state is None:
            return self._bootstrap and "n1" in alive and len(alive) >= min_nodes
        if world.checks.restored:
            return False
        zones = ZoneRule(world.dcs.read_policy(), state.data_nodes)
        if min_nodes > 1 and all(zones.excludes(one, other) for one in alive for other in alive):
            return False  # no primary would have a standby in another zone
        required = state.committed.quorum.members | {state.committed.leader}
        present = {member for host in alive.values() if (member := host.member()) is not None}
        present |= {m for m in required if m.node in returning}
        if state.epoch == 1 and state.candidate is not None:
            return (state.candidate in present or state.candidate.node in returning) and len(alive) >= min_nodes
        eligible = present & required
        reelected = state.candidate if state.candidate == state.committed.leader else None
        reports = [r for name, r in world.collect_reports().items() if r is not None and name not in returning]
        unverified = {r.member for r in reports if r.member is not None and not r.is_wal_verified}
        if {state.leader, reelected} & (eligible - unverified):
            return len(alive) >= min_nodes  # the leader has all writes, and other nodes can be cloned from it
        if len(voters) <= len(state.voters) // 2 and state.leader not in eligible:
            return False  # no majority can declare the leader failed
        return has_enough_participants(state.committed, eligible, unverified) and len(eligible) >= min_nodes

    def check_status_report(self) -> str | None:
        """Return what is wrong with the status of an unrecoverable cluster, or None if it is accurate.

        The status must show an alarm or a blocker. The nodes that a blocker names must be unavailable, and their return
        must suffice for recovery.
        """
        world = self._world
        if all(report is None for report in world.collect_reports().values()):
            return None  # no agent is left to report
        blocker = self._find_blocker()
        if world.checks.restored:
            return None if self.format_status() else "no alarm was raised after the DCS was restored"
        if blocker is None:
            return "the status reports no blocker"
        available = [name for name in blocker.missing_nodes if not self._is_unavailable(name)]
        if available:
            return f"{' and '.join(available)} reported as missing but available: {blocker}"
        if not self.is_recoverable(blocker.missing_nodes):
            return f"the blocker omits missing nodes: {blocker}"
        return None

    def format_status(self) -> str:
        """Return the alarms and the blocker that ``holdfast status`` would show."""
        alarms: dict[str, list[str]] = {}
        for report in self._world.collect_reports().values():
            if report is not None and report.alarm is not None:
                alarms.setdefault(report.alarm, []).append(report.node)
        blocker = self._find_blocker()
        messages = [f"ALARM {', '.join(nodes)}: {alarm}" for alarm, nodes in alarms.items()]
        return "; ".join((*messages, *((str(blocker),) if blocker is not None else ())))

    def _find_blocker(self) -> FailoverBlocker | None:
        world = self._world
        cluster_state = world.dcs.read_cluster_state()
        reports = world.collect_reports()
        if cluster_state is None:
            return find_bootstrap_blocker(reports)
        return find_cluster_blocker(
            ClusterSnapshot(cluster_state, reports, world.dcs.read_policy(), lease=world.dcs.read_lease())
        )

    def _is_unavailable(self, name: str) -> bool:
        cluster_state: ClusterState | None = self._world.checks.cluster_state
        host = self._world.hosts.get(name)
        if host is None:
            return self._world.machines[name].voter is None
        if host.destroyed or host.agent is None or cluster_state is None:
            return True
        required: set[Member] = {*cluster_state.committed.quorum.members, cluster_state.committed.leader}
        return host.member() not in required
