"""Recovering a local cluster's register from its agents."""

from __future__ import annotations

from dataclasses import dataclass

from pydantic import JsonValue

from holdfast.api.client import ClusterClient
from holdfast.api.requests import get_requester
from holdfast.dcs.interface import ABSENT_REVISION
from holdfast.ha.dcs_rebuild import RebuildInput, RebuildPlan, RebuildRefusal, plan_rebuild
from holdfast.model.cluster_state import ClusterState
from holdfast.model.dcs_keys import DcsKeys
from holdfast.model.errors import HoldfastError, StoredStateError
from holdfast.model.event import Event


@dataclass(frozen=True, slots=True)
class RebuildProposal:
    """What would be done, and the revision of the register that it was decided on."""

    recovery: RebuildPlan
    revision: int
    parse_error: str | None
    """Why the register that is there cannot be read, if it cannot."""


async def propose_rebuild(cluster: ClusterClient, ignored: frozenset[str]) -> RebuildProposal:
    """Ask everybody; raises StoreUnavailable, and HoldfastError with every reason why nothing may be written."""
    entry = await cluster.dcs().get(DcsKeys(cluster.name).cluster_state)
    existing, parse_error = None, None
    if entry is not None:
        try:
            existing = ClusterState.from_json(entry.value)
        except StoredStateError as error:
            parse_error = str(error)
    reports = await cluster.fetch_reports()
    result = plan_rebuild(RebuildInput(cluster.name, cluster.nodes, cluster.witnesses, reports, ignored, existing))
    if isinstance(result, RebuildRefusal):
        raise HoldfastError("; ".join(result.reasons))
    return RebuildProposal(result, entry.revision if entry is not None else ABSENT_REVISION, parse_error)


async def apply_rebuild(cluster: ClusterClient, proposal: RebuildProposal) -> None:
    """Write the register; raises StoreUnavailable, and HoldfastError if somebody wrote another one meanwhile."""
    keys, cluster_state = DcsKeys(cluster.name), proposal.recovery.cluster_state
    dcs = cluster.dcs()
    timestamp = dcs.clock.tick()
    written = await dcs.compare_and_swap(keys.cluster_state, cluster_state.to_json(), proposal.revision)
    if written is None:
        raise HoldfastError("the register was written by somebody else meanwhile: look at `holdfast status`, try again")
    await dcs.delete(keys.planned_switchover)  # a backup may bring back one of a time that is over
    reason = "the register was recovered from the agents: " + "; ".join(proposal.recovery.reasons)
    detail: dict[str, JsonValue] = {"reason": reason, **get_requester().detail}
    await dcs.append_event(Event(timestamp.ms, "recover", "epoch.opened", cluster_state.epoch, None, detail, timestamp))
