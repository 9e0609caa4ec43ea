"""The failures that a cluster would survive now, from the election to the address of its clients.

No failover decision depends on this module. docs/internals/health-checks.md describes the rules.
"""

from collections.abc import Collection, Iterator, Sequence
from dataclasses import dataclass, replace
from itertools import combinations

from holdfast.core.config.policy import Durability
from holdfast.core.model.components import Component, ComponentKind, LossForecast
from holdfast.core.model.findings import Finding, Severity
from holdfast.core.model.rehearsal import RehearsalKind
from holdfast.ha.durability import compute_num_sync, is_async
from holdfast.ha.failover_forecast import ClusterSnapshot, forecast_primary_loss
from holdfast.ha.health_checks import HealthCondition, find_finding, is_receiving
from holdfast.ha.quorum import FaultTolerance, compute_fault_tolerance
from holdfast.ha.zones import ZoneRule, is_confirmed_outside

_UNLIMITED_BYTES = 2**64
_SINGLE_NODE = Finding(
    "limited_redundancy",
    Severity.NOTICE,
    "the cluster has one node, whose host must not fail",
    "Clients are not served while it is down. If its disk is lost, so is every commit that has not been archived.",
    "For automatic failover, add two nodes, or a node and a witness.",
)
_STRICT_PAIR = Finding(
    "limited_redundancy",
    Severity.NOTICE,
    "every commit needs both nodes, so neither must fail",
    "Writes stop while either node is down, but no acknowledged commit is lost.",
    "Add a third node, or let one node commit alone with `holdfast config policy set durability=degrading`.",
)


@dataclass(frozen=True, slots=True)
class ClusterTolerance:
    """The result of `assess_tolerance`. Without a primary, there are no forecasts."""

    summary: FaultTolerance
    hosts: tuple[LossForecast, ...] = ()
    """The effect of losing each host."""
    zones: tuple[LossForecast, ...] = ()
    size_limit: Finding | None = None
    """Set if the declared members and policy, and no fault, are the reason why a host must not fail."""

    @property
    def untolerated(self) -> tuple[str, ...]:
        """A sentence for each host that must not fail."""
        return tuple(str(loss) for loss in self.hosts if loss.problems)


def assess_tolerance(snapshot: ClusterSnapshot, components: Sequence[Component]) -> ClusterTolerance:
    """Evaluate the loss of each host and of each zone, given all declared ``components``."""
    state = snapshot.cluster_state
    streaming = [r.member for r in snapshot.reports.values() if r and r.member and is_receiving(r)]
    if state.leader is None:
        spare = max(0, len(streaming) - 1) if state.relay is not None else 0
        if spare and any(_Loss(snapshot, components, [state.upstream_node or ""]).check_dcs()):
            spare = 0  # the next relay has to be stored
        return ClusterTolerance(FaultTolerance(survives_primary_loss=False, tolerated_standby_losses=spare))
    # Under load, positions sampled at different moments differ by more than the limit. Lasting lag is a finding.
    policy = snapshot.policy.model_copy(update={"max_failover_lag_bytes": _UNLIMITED_BYTES})
    snapshot = replace(snapshot, policy=policy)

    def lose(*names: str) -> _Loss:
        return _Loss(snapshot, components, names)

    hosts = sorted({component.host for component in components} - {""})
    zones = sorted({policy.get_zone(name) for name in state.voters} - {""})
    quorum = state.committed.quorum
    limit = compute_fault_tolerance(quorum, streaming, may_degrade=policy.allows_async_commit)
    # An election also counts the standbys that their zone keeps out of the quorum.
    is_zoned = not is_async(quorum) and ZoneRule(policy, state.data_nodes).applies_to(quorum.members)
    survives_primary_loss = (limit.survives_primary_loss or is_zoned) and not lose(state.leader.node).find_problems()
    standbys = [name for name in state.data_nodes if name != state.leader.node]
    count = limit.tolerated_standby_losses
    while count and any(lose(*names).find_problems() for names in combinations(standbys, count)):
        count -= 1
    return ClusterTolerance(
        FaultTolerance(survives_primary_loss, count),
        tuple(lose(host).describe_host(host) for host in hosts),
        tuple(lose(*(n for n in state.voters if policy.get_zone(n) in (z, ""))).describe_zone(z) for z in zones),
        _find_size_limit(snapshot, components),
    )


def _find_size_limit(snapshot: ClusterSnapshot, components: Sequence[Component]) -> Finding | None:
    state = snapshot.cluster_state
    if state.is_single_node:
        return _SINGLE_NODE
    if len(state.data_nodes) > 2 or snapshot.policy.allows_async_commit:
        return None
    degrading = snapshot.policy.model_copy(update={"durability": Durability.DEGRADING})
    otherwise = assess_tolerance(replace(snapshot, policy=degrading), components)
    return _STRICT_PAIR if otherwise.summary.survives_primary_loss and not otherwise.untolerated else None


class _Loss:
    """The cluster without some hosts, each given by its name or by that of a voter on it."""

    def __init__(self, snapshot: ClusterSnapshot, components: Sequence[Component], names: Collection[str]) -> None:
        self._snapshot = snapshot
        self._state = snapshot.cluster_state
        self._components = components
        agents = self._list_declared(ComponentKind.AGENT)
        self._hosts = {*names, *(agent.host for agent in agents if agent.name in names)}
        self._nodes = tuple(agent.name for agent in agents if agent.host in self._hosts)
        self._primary = self._state.committed.leader.node
        self._agents = self._list_working(ComponentKind.AGENT)
        self._dcs_quorum = self._find_dcs_quorum()
        self._majority = len(self._state.voters) // 2 + 1

    def describe_host(self, host: str) -> LossForecast:
        return LossForecast("host", host, self._nodes, self.find_problems())

    def describe_zone(self, zone: str) -> LossForecast:
        """Describe the loss of a zone, which may last, so the remainder must also keep its majorities."""
        policy = self._snapshot.policy
        problems = []
        if self._primary in self._nodes and not is_confirmed_outside(policy, self._state, zone):
            problems.append("acknowledged commits could be lost")
        problems += self._check_majorities()
        problems += self.find_problems()
        if problems and (unknown := [name for name in self._nodes if not policy.get_zone(name)]):
            command = "`holdfast config policy set NODE.zone=ZONE`"
            problems.append(f"counted in every zone: {', '.join(unknown)} ({command})")
        return LossForecast("zone", zone, self._nodes, tuple(dict.fromkeys(problems)))

    def find_problems(self) -> tuple[str, ...]:
        """Return the reasons why the clients' writes would neither continue nor resume without the operator."""
        report = self._snapshot.reports.get(self._primary)
        if report is not None and find_finding(report, {HealthCondition.SERVER_FAILING}) is not None:
            return (f"{self._primary} fails its clients already, and its standbys may share the fault",)
        if self._state.is_single_node and self._primary in self._nodes:
            return ("it runs the only node",)
        problems = self._check_failover() if self._primary in self._nodes else self._check_replication()
        return tuple(dict.fromkeys((*problems, *self._check_client_address())))

    def _list_declared(self, kind: ComponentKind) -> list[Component]:
        return [component for component in self._components if component.kind is kind]

    def _list_working(self, kind: ComponentKind) -> list[Component]:
        return [c for c in self._list_declared(kind) if c.problem is None and c.host not in self._hosts]

    def _find_dcs_quorum(self) -> set[str]:
        """Return the etcd members that would be connected to one that a majority can elect."""
        members = self._list_working(ComponentKind.DCS)
        majority = len(self._list_declared(ComponentKind.DCS)) // 2 + 1

        def reaches(source: Component, target: Component) -> bool:
            return not any(a.host == source.host and a.fails(RehearsalKind.DCS_PEER, target.name) for a in self._agents)

        groups = [{m.name for m in members if reaches(m, leader) and reaches(leader, m)} for leader in members]
        return {name for group in groups if len(group) >= majority for name in group}

    def _reaches_dcs(self, client: Component) -> bool:
        if not self._list_declared(ComponentKind.DCS):  # behind a load balancer, the members cannot be told apart
            return True
        return any(not client.fails(RehearsalKind.DCS, member) for member in self._dcs_quorum)

    def _list_voting(self) -> list[Component]:
        reports = self._snapshot.reports
        return [a for a in self._agents if (r := reports.get(a.name)) and r.dcs_connected and self._reaches_dcs(a)]

    def check_dcs(self) -> Iterator[str]:
        declared = len(self._list_declared(ComponentKind.DCS))
        working = len(self._list_working(ComponentKind.DCS))
        if declared and working <= declared // 2:
            yield f"{working} of {declared} etcd members would be left, and etcd needs {declared // 2 + 1}"
        elif declared and not self._dcs_quorum:
            yield "the remaining etcd members cannot reach each other"

    def _check_majorities(self) -> Iterator[str]:
        voting = len(self._list_voting())
        if problems := list(self.check_dcs()):
            yield from problems
        elif voting < self._majority:
            yield f"{voting} of {len(self._state.voters)} voters would be left, and a failover needs {self._majority}"

    def _check_replication(self) -> Iterator[str]:
        """Check that the present primary would go on committing."""
        if self._state.has_sole_copy:
            return
        quorum = self._state.committed.quorum
        reports = [self._snapshot.reports.get(agent.name) for agent in self._agents]
        confirming = sum(r is not None and is_receiving(r) and r.member in quorum.members for r in reports)
        if compute_num_sync(self._snapshot.policy, confirming) is None:
            yield "writes would wait for a synchronous standby"
        elif confirming < quorum.num_sync:  # the smaller quorum has to be stored first
            yield from self.check_dcs()

    def _check_failover(self) -> Iterator[str]:
        if problems := list(self._check_majorities()):
            yield from problems
            return
        failover = forecast_primary_loss(self._snapshot, frozenset(self._nodes))
        if failover.candidate is None:
            yield f"no failover: {failover.reason}"
            return
        standbys = [agent for agent in self._agents if agent.name in self._state.data_nodes]
        # The standby with the most WAL wins, and that can be any of them.
        for candidate in standbys:
            if self._snapshot.policy.is_promotable(candidate.name):
                yield from self._check_candidate(candidate, [other for other in standbys if other is not candidate])

    def _check_candidate(self, candidate: Component, standbys: Sequence[Component]) -> Iterator[str]:
        name = candidate.name
        for failure in candidate.failures:
            if failure.kind in (RehearsalKind.START, RehearsalKind.AGREEMENT):
                yield f"{name} may be promoted, but {failure.message}"
        cut_off = [standby.name for standby in standbys if not self._could_follow(standby, name)]
        if cut_off and compute_num_sync(self._snapshot.policy, len(standbys) - len(cut_off)) is None:
            yield f"{', '.join(cut_off)} could not confirm the commits of {name}"
        voting = self._list_voting()
        if candidate not in voting:
            yield f"{name} could not reach etcd"
        elif sum(not candidate.fails(RehearsalKind.AGENT, voter.name) for voter in voting) < self._majority:
            yield f"{name} could not reach a majority of the voters"
        # Clients cannot avoid a proxy that accepts connections, so every one must follow the failover.
        for proxy in self._list_working(ComponentKind.PROXY):
            if not self._reaches_dcs(proxy):
                yield f"the proxy {proxy.name} would not learn of the failover"
            elif proxy.fails(RehearsalKind.SERVER, name) or proxy.fails(RehearsalKind.AGENT, name):
                yield f"the proxy {proxy.name} could not use {name}"

    def _could_follow(self, standby: Component, candidate: str) -> bool:
        """Return whether there is evidence that it could. A stopped standby can vote, but may be unable to stream."""
        report = self._snapshot.reports.get(standby.name)
        return report is not None and is_receiving(report) and not standby.fails(RehearsalKind.SERVER, candidate)

    def _check_client_address(self) -> Iterator[str]:
        proxies = self._list_working(ComponentKind.PROXY)
        eligible = {service.host for service in self._list_working(ComponentKind.VIP)}
        if self._primary not in self._nodes:
            cut_off = [proxy for proxy in proxies if proxy.fails(RehearsalKind.SERVER, self._primary)]
            proxies = [proxy for proxy in proxies if proxy not in cut_off]
            for proxy in cut_off:
                if proxy.host in eligible:
                    yield f"the proxy {proxy.name} may take the virtual address, but could not use {self._primary}"
        if not proxies:
            yield "no working proxy would be left"
        elif self._list_declared(ComponentKind.VIP) and not any(proxy.host in eligible for proxy in proxies):
            yield "no host with a working proxy could take the virtual address"
