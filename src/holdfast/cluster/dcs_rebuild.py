"""Rebuilding the cluster state in the DCS from the agents' reports (docs/runbooks/dcs-loss.md)."""

from contextlib import suppress
from dataclasses import dataclass, replace

from pydantic import JsonValue

from holdfast.api.client import ClusterClient
from holdfast.api.requests import get_requester
from holdfast.core.config.policy import DEFAULT_POLICY, MAX_BACKUP_RETENTION_DAYS, Policy
from holdfast.core.model.cluster_state import ClusterState
from holdfast.core.model.dcs_keys import DcsKeys
from holdfast.core.model.errors import (
    FileAbsentError,
    HoldfastError,
    HostEnvironmentError,
    IncompatibleVersionError,
    StoredStateError,
)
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
    """A rebuild plan (``recovery``), and the revision of the cluster state that it replaces."""

    recovery: RebuildPlan
    revision: int
    parse_error: str | None
    """The reason why the existing cluster state is unreadable, if it is."""
    policy: Policy | None = None
    """The policy to store, if an agent has a newer one than the DCS, or may have."""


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
    copies, unknown = await _fetch_policy_copies(cluster, responding)
    unknown += [f"{name} is ignored" for name in sorted(ignored)]
    policy = await _find_lost_policy(cluster, copies, existing)
    if not (copies or unknown):
        unknown.append("no agent has a copy: either no policy was ever set, or none could write it")
    if policy is not None:
        reason = "the policy is restored from the agents' copy"
        if policy.paused:
            reason += ", and the cluster is resumed, because a paused one holds no election"
            policy = policy.model_copy(update={"paused": False})
        result = replace(result, reasons=(*result.reasons, reason))
    if unknown:
        with suppress(StoredStateError):  # no agent expires a backup while the stored policy is unreadable
            known = policy or await cluster.read_policy()
            policy = known.model_copy(update={"backup_retention_days": MAX_BACKUP_RETENTION_DAYS})
            result = replace(result, risks=(*result.risks, _describe_unknown_policy(unknown, known)))
    return RebuildProposal(result, entry.revision if entry is not None else ABSENT_REVISION, parse_error, policy)


def _describe_unknown_policy(reasons: list[str], known: Policy) -> str:
    return (
        f"the newest policy may be lost ({'; '.join(reasons)}), and the "
        f"{'default' if known == DEFAULT_POLICY else 'last known'} one applies. To keep all backups, "
        f"backup_retention_days is set to {MAX_BACKUP_RETENTION_DAYS} instead of {known.backup_retention_days}. "
        "Afterwards, review the policy, and run `holdfast config policy set backup_retention_days=DAYS`"
    )


async def _fetch_policy_copies(cluster: ClusterClient, nodes: list[str]) -> tuple[list[PolicyCopy], list[str]]:
    """Return the readable copies, and the reason for each node that may have another one."""
    copies = []
    unknown = []
    for node in nodes:
        try:
            chunks = [chunk async for chunk in cluster.agent_client(node).download(POLICY_COPY_PATH, POLICY_COPY_FILE)]
            copies.append(PolicyCopy.from_json(b"".join(chunks)))
        except FileAbsentError:
            continue  # a new node, unless no other has a copy either
        except (HostEnvironmentError, IncompatibleVersionError, StoredStateError) as error:
            unknown.append(f"could not read {POLICY_COPY_FILE} in the state directory of {node}: {error}")
    return copies, unknown


async def _find_lost_policy(
    cluster: ClusterClient, copies: list[PolicyCopy], existing: ClusterState | None
) -> Policy | None:
    """Return the policy of the newest copy, unless the DCS still has it or a later one."""
    if not copies:
        return None
    newest = max(copies)
    stored = await cluster.dcs().get(DcsKeys(cluster.name).policy)
    epoch = newest.epoch if existing is None else existing.epoch
    if stored is not None and (epoch, stored.revision) >= (newest.epoch, newest.revision):
        return None
    return newest.parse_policy()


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
