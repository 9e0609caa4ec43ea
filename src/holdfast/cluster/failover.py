"""Failovers that the operator requests (docs/runbooks/majority-loss.md). All functions raise `HoldfastError`."""

import asyncio
from collections.abc import Callable
from contextlib import aclosing, suppress
from dataclasses import dataclass, replace

from pydantic import JsonValue

from holdfast.api.agent_client import AgentUnavailableError
from holdfast.api.client import ClusterClient
from holdfast.api.requests import get_requester, require_operator_right
from holdfast.cluster.switchover import dry_run_switchover, switch_over
from holdfast.core.config.timeouts import Timeouts
from holdfast.core.model.cluster_state import ClusterState
from holdfast.core.model.dcs_keys import DcsKeys
from holdfast.core.model.errors import ConfigurationError, DcsUnavailableError, HoldfastError, StoredStateError
from holdfast.core.model.event import Event
from holdfast.core.model.node_report import NodeReport
from holdfast.dcs.etcd_members import EtcdMembers
from holdfast.dcs.interface import ABSENT_REVISION
from holdfast.dcs.local_member import ENVIRONMENT_FILE, UNIT, LocalMember, find_local_member, restart_as_only_member
from holdfast.ha import manual_failover as rules
from holdfast.ha.manual_failover import FailoverPlan
from holdfast.system.file_status import path_exists
from holdfast.system.waiting import Wait

_GRACE_S = Timeouts.manual_failover_grace_ms / 1000

Progress = Callable[[str], None]


@dataclass(frozen=True, slots=True)
class FailoverProposal:
    """A plan, and the revision of the cluster state on which it rests."""

    plan: FailoverPlan
    is_forced: bool
    revision: int = ABSENT_REVISION
    surviving_member: LocalMember | None = None
    """If etcd has no quorum, the member that is to continue alone. The plan is then provisional."""
    expected_nodes: tuple[str, ...] = ()
    """The nodes whose commits a provisional plan has promised to keep."""


async def propose_failover(
    cluster: ClusterClient, target: str | None, progress: Progress, *, force: bool
) -> FailoverProposal:
    """Discover the cluster and plan a failover, without changing anything."""
    progress("asking etcd and the agents")
    has_quorum = await _wait_for_dcs(cluster, _GRACE_S)
    if not has_quorum and not force:
        raise DcsUnavailableError(f"cannot fail over: etcd has no quorum or is unreachable. {rules.FORCE_HINT}")
    if not has_quorum:
        return await _propose_without_dcs(cluster, target)
    await cluster.discover()
    if force:
        await _wait_for_agents(cluster)
    return await _plan(cluster, target, force=force)


async def apply_failover(cluster: ClusterClient, proposal: FailoverProposal, progress: Progress) -> ClusterState:
    """Carry out the proposal, and return the cluster state once the primary accepts writes.

    The plan is made again first, because the cluster may have changed while the operator was reading it. If an election
    promotes another node than the target, a switchover follows.
    """
    if (local := proposal.surviving_member) is not None:
        await _restore_dcs(cluster, local, progress)
        confirmed = proposal
        proposal = await propose_failover(cluster, proposal.plan.target, progress, force=True)
        if missing := sorted(set(confirmed.expected_nodes) & set(proposal.plan.absent_nodes)):
            raise HoldfastError(
                f"etcd works again, but no node was promoted, because the WAL of {', '.join(missing)} is unknown: "
                "check the agent there, and run the command again for the current plan"
            )
        if proposal.surviving_member is not None:
            raise DcsUnavailableError(f"etcd has failed again: see `journalctl -u {UNIT}`")
        for step in proposal.plan.steps:
            progress(step)
    elif proposal.plan.cluster_state is not None:
        proposal = await _refresh(cluster, proposal)
    if proposal.plan.cluster_state is not None:
        await require_operator_right(cluster)
        await _open_epoch(cluster, proposal, proposal.plan.cluster_state)
    state = await _wait_for_primary(cluster, progress)
    target = proposal.plan.target
    if target in (None, state.committed.leader.node):
        return state
    progress(f"{state.committed.leader.node} is the primary; switching over to {target}")
    await _wait_for_standby(cluster, target)
    await switch_over(cluster, target, progress=progress)
    return await _wait_for_primary(cluster, progress)


async def _refresh(cluster: ClusterClient, confirmed: FailoverProposal) -> FailoverProposal:
    """Plan again, because hosts may have returned while the operator was reading the plan."""
    current = await _plan(cluster, confirmed.plan.target, force=confirmed.is_forced)
    if not set(current.plan.risks) <= set(confirmed.plan.risks):
        raise HoldfastError("the cluster has changed, so nothing was done: run the command again for the current plan")
    return current


async def _wait_for_dcs(cluster: ClusterClient, timeout_s: float) -> bool:
    wait = Wait(timeout_s)
    while True:
        with suppress(DcsUnavailableError):
            await cluster.dcs().get(DcsKeys(cluster.name).cluster_state)
            return True
        if not cluster.is_running() or not await wait.pause():
            return False


async def _fetch_reports(cluster: ClusterClient) -> rules.Reports:
    return await cluster.fetch_required_reports(*cluster.nodes, *cluster.witnesses)


async def _wait_for_agents(cluster: ClusterClient) -> None:
    """Give agents that are slow, or have only just reached etcd, the time to report their WAL."""

    async def have_reported() -> bool:
        reports = await cluster.fetch_required_reports(*cluster.nodes)
        return all(report is not None and report.position is not None for report in reports.values())

    await Wait(_GRACE_S).until(have_reported)


async def _plan(cluster: ClusterClient, target: str | None, *, force: bool) -> FailoverProposal:
    reports = await _fetch_reports(cluster)
    policy = await cluster.read_policy()
    entry = await cluster.dcs().get(DcsKeys(cluster.name).cluster_state)
    revision = ABSENT_REVISION if entry is None else entry.revision
    state = None
    with suppress(StoredStateError):
        state = None if entry is None else ClusterState.from_json(entry.value)
    if not force:
        return FailoverProposal(rules.plan_election(state, policy, reports, target), force, revision)
    plan = rules.plan_forced_failover(cluster.name, state, policy, reports, target)
    if plan.risks:
        with suppress(HoldfastError):
            rules.plan_election(state, policy, reports, target)
            plan = replace(plan, risks=(*plan.risks, "--force may be unnecessary: an ordinary election can complete"))
    return FailoverProposal(plan, force, revision)


async def _propose_without_dcs(cluster: ClusterClient, target: str | None) -> FailoverProposal:
    with suppress(DcsUnavailableError):  # an agent that has started without etcd knows no addresses
        await cluster.discover()
    reports = await _fetch_reports(cluster)
    if connected := [name for name, report in reports.items() if report is not None and report.dcs_connected]:
        raise HoldfastError(
            f"cannot fail over: etcd does not respond here, but works for {', '.join(connected)}: check "
            "dcs.endpoints and the network, or run the command there"
        )
    if target is not None and cluster.topology.is_complete and target not in cluster.nodes:
        raise ConfigurationError(f"--to {target}: no such node (the nodes are {', '.join(cluster.nodes)})")
    local = find_local_member(cluster.settings.dcs)
    if local is None:
        hint = "restore it, for example with `etcd --force-new-cluster`, and run this command again"
        if cluster.settings.dcs.managed:
            hint = "run this command as root on one surviving host that has an etcd member"
        raise DcsUnavailableError(f"cannot fail over: etcd has no quorum: {hint}")
    running = await _list_running_nodes(cluster, reports)
    if target not in (None, local.name, *running):
        raise HoldfastError(f"cannot fail over to {target}: its agent does not respond: start it, or omit --to")
    survivors = {name: report for name in cluster.nodes if (report := reports[name]) is not None}
    is_witness = path_exists(ENVIRONMENT_FILE.with_name("witness.toml"))
    if is_witness and not running:
        raise HoldfastError("cannot fail over: this host is a witness, and no node responds: start a node's agent")
    expected = running if is_witness else (local.name, *running)
    regions = {r.membership.region.peer for r in survivors.values() if r.membership and r.membership.region}
    subject = target or "the new primary"
    absent = ", ".join(name for name in cluster.nodes if name not in expected)
    steps = (
        f"restart etcd on {local.name} as the only member, with its data",
        f"promote {target or 'the responding node with the newest WAL'}{_describe_positions(survivors)}",
    )
    risks = (
        *rules.describe_absence(subject, absent or "the other hosts"),
        *([f"commits that other survivors have and {target} lacks are lost"] if target and len(running) > 1 else []),
        rules.LOGICAL_REPLICATION_RISK,
        rules.describe_reduced_durability(subject),
        *map(rules.describe_region_risk, regions if survivors else ["if there is one"]),
        f"etcd depends on {local.name} alone until `holdfast node add`, and lacks changes that had not reached it",
    )
    return FailoverProposal(
        FailoverPlan(target, steps, risks), is_forced=True, surviving_member=local, expected_nodes=expected
    )


async def _list_running_nodes(cluster: ClusterClient, reports: rules.Reports) -> tuple[str, ...]:
    """Return the nodes whose agents respond. One that has started without etcd has no report yet."""

    async def is_running(node: str) -> bool:
        if reports[node] is not None:
            return True
        try:
            return (await cluster.agent_client(node).fetch_topology()).cluster == cluster.name
        except AgentUnavailableError:
            return False

    answers = await asyncio.gather(*map(is_running, cluster.nodes))
    return tuple(node for node, answer in zip(cluster.nodes, answers, strict=True) if answer)


def _describe_positions(reports: dict[str, NodeReport]) -> str:
    return "".join(
        f"; the WAL of {name} ends at {report.position.lsn} of timeline {report.position.timeline}"
        for name, report in reports.items()
        if report.position is not None
    )


async def _restore_dcs(cluster: ClusterClient, local: LocalMember, progress: Progress) -> None:
    with suppress(DcsUnavailableError):
        async with aclosing(EtcdMembers(cluster.settings.dcs)) as members:
            await members.list()
        raise HoldfastError("etcd has a quorum again, so nothing was done: see `holdfast status`")
    progress(f"restarting etcd on {local.name} as the only member")
    await restart_as_only_member(local)
    await cluster.use_dcs_endpoints((local.client_url,))
    if not await _wait_for_dcs(cluster, cluster.timeouts.local_start_timeout_ms / 1000):
        raise DcsUnavailableError(f"etcd has not started: see `journalctl -u {UNIT}`, and run this command again")


async def _open_epoch(cluster: ClusterClient, proposal: FailoverProposal, state: ClusterState) -> None:
    keys = DcsKeys(cluster.name)
    dcs = cluster.dcs()
    detail: dict[str, JsonValue] = {**get_requester(cluster).detail}
    if proposal.is_forced:
        detail["reason"] = f"the operator forced a failover to {proposal.plan.target}"
        detail["skipped_epoch"] = str(state.committed.epoch + 1)
        detail["overruled_nodes"] = [name for name in state.data_nodes if name != proposal.plan.target]
    else:
        detail["reason"] = "the operator requested a failover"
        detail["quorum"] = str(state.committed.quorum)
        if state.epoch > state.committed.epoch + 1:
            detail["skipped_epoch"] = str(state.committed.epoch + 1)
    timestamp = dcs.clock.tick()
    if await dcs.compare_and_swap(keys.cluster_state, state.to_json(), proposal.revision) is None:
        raise HoldfastError("the cluster state was changed concurrently: check `holdfast status` and try again")
    await dcs.append_event(Event(timestamp.ms, "commands", "epoch.opened", state.epoch, None, detail, timestamp))


async def _wait_for_primary(cluster: ClusterClient, progress: Progress) -> ClusterState:
    """Wait for as long as the nodes make progress, which includes the replay of WAL."""
    last_seen = None
    wait = Wait(cluster.timeouts.local_start_timeout_ms / 1000)
    while not wait.has_expired():
        with suppress(DcsUnavailableError):
            state = await cluster.read_cluster_state()
            if state is not None:
                node = (state.candidate or state.committed.leader).node
                if state.leader is not None and await cluster.find_serving_primary() == node:
                    return state
                report = (await cluster.fetch_required_reports(node))[node]
                seen = (node, None if report is None else report.replay_lsn)
                if seen != last_seen:
                    last_seen = seen
                    wait.restart()
                    progress(f"waiting for a primary: epoch {state.epoch} is {state.phase.value}")
        await wait.pause()
    raise HoldfastError("no primary accepts writes yet: see `holdfast status`, and run the command again to wait")


async def _wait_for_standby(cluster: ClusterClient, target: str | None) -> None:
    """Give ``target`` the time to catch up with a new primary. The switchover reports it if that is not enough."""
    wait = Wait(_GRACE_S)
    while not wait.has_expired():
        with suppress(HoldfastError):
            await dry_run_switchover(cluster, target)
            return
        await wait.pause()
