"""Rebuilding the cluster state in the DCS from the agents' reports (docs/runbooks/dcs-loss.md)."""

from __future__ import annotations

from dataclasses import dataclass

from pydantic import JsonValue

from holdfast.api.client import ClusterClient
from holdfast.api.requests import get_requester
from holdfast.core.model.cluster_state import ClusterState
from holdfast.core.model.dcs_keys import DcsKeys
from holdfast.core.model.errors import HoldfastError, StoredStateError
from holdfast.core.model.event import Event
from holdfast.dcs.interface import ABSENT_REVISION
from holdfast.ha.dcs_rebuild import RebuildInput, RebuildPlan, RebuildRefusal, plan_rebuild


@dataclass(frozen=True, slots=True)
class RebuildProposal:
    """A rebuild plan, and the revision of the cluster state that it replaces."""

    recovery: RebuildPlan
    revision: int
    parse_error: str | None
    """The reason why the existing cluster state is unreadable, if it is."""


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
    return RebuildProposal(result, entry.revision if entry is not None else ABSENT_REVISION, parse_error)


async def apply_rebuild(cluster: ClusterClient, proposal: RebuildProposal) -> None:
    """Write the proposed cluster state. Raises `HoldfastError` if the state has changed since the proposal."""
    keys = DcsKeys(cluster.name)
    state = proposal.recovery.cluster_state
    dcs = cluster.dcs()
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
