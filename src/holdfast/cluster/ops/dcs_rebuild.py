"""Rebuilding the cluster state in the DCS from the agents' reports (docs/runbooks/dcs-loss.md)."""

from __future__ import annotations

from dataclasses import dataclass, replace

from pydantic import JsonValue

from holdfast.api.client import ClusterClient
from holdfast.api.requests import get_requester
from holdfast.core.config.policy import Policy
from holdfast.core.model.cluster_state import ClusterState
from holdfast.core.model.dcs_keys import DcsKeys
from holdfast.core.model.errors import HoldfastError, HostEnvironmentError, IncompatibleVersionError, StoredStateError
from holdfast.core.model.event import Event
from holdfast.dcs.interface import ABSENT_REVISION
from holdfast.ha.dcs_rebuild import (
    POLICY_COPY_FILE,
    POLICY_COPY_PATH,
    PolicyCopy,
    RebuildInput,
    RebuildPlan,
    RebuildRefusal,
    plan_rebuild,
)


@dataclass(frozen=True, slots=True)
class RebuildProposal:
    """A rebuild plan, and the revision of the cluster state that it replaces."""

    recovery: RebuildPlan
    revision: int
    parse_error: str | None
    """The reason why the existing cluster state is unreadable, if it is."""
    policy: Policy | None = None
    """The policy to restore, if an agent has a newer one than the DCS."""


async def propose_rebuild(cluster: ClusterClient, ignored: frozenset[str]) -> RebuildProposal:
    """Plan a rebuild without the ``ignored`` nodes. Raises `HoldfastError` listing the reasons if it is unsafe."""
    entry = await cluster.dcs().get(DcsKeys(cluster.name).cluster_state)
    if not cluster.topology.is_complete:  # a node that is down and unknown could have the newest WAL
        raise HoldfastError(
            f"cannot tell whether the cluster has nodes besides {', '.join(cluster.nodes)}: "
            "list all members in cluster.nodes and cluster.witnesses in the configuration file"
        )
    existing = None
    parse_error = None
    if entry is not None:
        try:
            existing = ClusterState.from_json(entry.value)
        except StoredStateError as error:
            parse_error = str(error)
    reports = await cluster.fetch_known_reports()
    result = plan_rebuild(RebuildInput(cluster.name, cluster.nodes, cluster.witnesses, reports, ignored, existing))
    if isinstance(result, RebuildRefusal):
        raise HoldfastError("; ".join(result.reasons))
    responding = [name for name, report in reports.items() if report is not None and name not in ignored]
    policy = await _find_lost_policy(cluster, responding, existing)
    if policy is not None:
        reason = "the policy is restored from the agents' copy"
        if policy.paused:
            reason += ", and the cluster is resumed, because a paused one holds no election"
            policy = policy.model_copy(update={"paused": False})
        result = replace(result, reasons=(*result.reasons, reason))
    return RebuildProposal(result, entry.revision if entry is not None else ABSENT_REVISION, parse_error, policy)


async def _find_lost_policy(cluster: ClusterClient, nodes: list[str], existing: ClusterState | None) -> Policy | None:
    """Return the newest policy of which one of ``nodes`` has a copy, unless the DCS still has it or a later one."""
    copies = []
    for node in nodes:
        try:
            chunks = [chunk async for chunk in cluster.agent_client(node).download(POLICY_COPY_PATH, POLICY_COPY_FILE)]
        except (HostEnvironmentError, IncompatibleVersionError):
            continue  # the node has never seen a stored policy, or its version keeps no copy
        copies.append(PolicyCopy.from_json(b"".join(chunks)))
    if not copies:
        return None
    newest = max(copies)
    stored = await cluster.dcs().get(DcsKeys(cluster.name).policy)
    epoch = newest.epoch if existing is None else existing.epoch
    if stored is not None and (epoch, stored.revision) >= (newest.epoch, newest.revision):
        return None
    return Policy.from_json(newest.policy.encode())


async def apply_rebuild(cluster: ClusterClient, proposal: RebuildProposal) -> None:
    """Write the proposed cluster state. Raises `HoldfastError` if the state has changed since the proposal."""
    keys = DcsKeys(cluster.name)
    state = proposal.recovery.cluster_state
    dcs = cluster.dcs()
    if proposal.policy is not None:  # first, so that no agent acts on the defaults
        current = await dcs.get(keys.cluster_state)
        if (ABSENT_REVISION if current is None else current.revision) == proposal.revision:
            await dcs.put(keys.policy, proposal.policy.to_json())
    timestamp = dcs.clock.tick()
    written = await dcs.compare_and_swap(keys.cluster_state, state.to_json(), proposal.revision)
    if written is None:
        raise HoldfastError("the cluster state was changed concurrently: check `holdfast status` and try again")
    await dcs.delete(keys.planned_switchover)  # a restored backup may contain an obsolete one
    reason = "the cluster state was rebuilt from the agents: " + "; ".join(proposal.recovery.reasons)
    detail: dict[str, JsonValue] = {"reason": reason, **get_requester(cluster).detail}
    kind = "epoch.opened" if state.relay is None else "region.relay_changed"
    if state.relay is not None:
        detail["relay"] = state.relay
    await dcs.append_event(Event(timestamp.ms, "commands", kind, state.epoch, None, detail, timestamp))
