"""A new register from what all agents say, after the store was lost or restored from a backup (docs/protocol.md).

The register that is built names the node with the newest log as the committed leader under k = 0: an epoch then needs
that very node, or one that has all of its log. Nothing of the former quorum has to be believed.
"""

from __future__ import annotations

from collections.abc import Collection, Mapping, Sequence
from dataclasses import dataclass

from holdfast.ha.sync_standbys import parse_effective_quorum
from holdfast.model.cluster_state import ClusterState, EpochPhase, LeaderConfiguration, Quorum
from holdfast.model.node_report import NodeReport
from holdfast.model.server_view import ServerStatus


@dataclass(frozen=True, slots=True)
class RebuildInput:
    """What is known. ``found`` is the register that the store has, if it can be read."""

    cluster: str
    data_nodes: tuple[str, ...]
    witnesses: tuple[str, ...]
    reports: Mapping[str, NodeReport | None]
    ignored: frozenset[str] = frozenset()
    existing_state: ClusterState | None = None


@dataclass(frozen=True, slots=True)
class RebuildPlan:
    """What would be written, why, and what it could cost."""

    cluster_state: ClusterState
    reasons: tuple[str, ...]
    risks: tuple[str, ...]


@dataclass(frozen=True, slots=True)
class RebuildRefusal:
    """Why nothing may be written, each reason with its fix."""

    reasons: tuple[str, ...]


def plan_rebuild(inputs: RebuildInput) -> RebuildPlan | RebuildRefusal:
    """The register to write, or why none may be written now."""
    known = {name: r for name in inputs.data_nodes if (r := inputs.reports.get(name)) is not None}
    reasons = _find_blockers(inputs, known)
    counted = {name: r for name, r in known.items() if name not in inputs.ignored and r.member is not None}
    if not reasons and not counted:
        reasons = ["no agent that answers has a data directory: there is nothing to recover a cluster from"]
    if reasons:
        return RebuildRefusal(tuple(reasons))
    if _is_existing_state_valid(inputs, list(known.values())):
        return RebuildRefusal(
            (
                f"the register of epoch {inputs.existing_state.epoch if inputs.existing_state else 0} is in force: nothing to do",
            )
        )
    newest = max(counted.values(), key=_wal_sort_key)
    epoch = 1 + max(
        [r.promised_epoch for r in known.values()]
        + [r.position.timeline for r in counted.values() if r.position is not None]
        + [inputs.existing_state.epoch if inputs.existing_state is not None else 0]
    )
    leader = newest.member
    assert leader is not None
    members = frozenset(r.member for r in counted.values() if r.member is not None and r.member != leader)
    cluster_state = ClusterState(
        cluster=inputs.cluster,
        cluster_id=str(newest.cluster_id),
        system_identifier=str(newest.system_identifier),
        epoch=epoch,
        phase=EpochPhase.ELECTING,
        candidate=None,
        voters=(*inputs.data_nodes, *inputs.witnesses),
        committed=LeaderConfiguration(leader, epoch - 1, Quorum(members, 0)),
        witnesses=inputs.witnesses,
    )
    return RebuildPlan(cluster_state, _explain_plan(newest, epoch, inputs), _list_risks(inputs, newest))


def _find_blockers(inputs: RebuildInput, known: Mapping[str, NodeReport]) -> list[str]:
    unresponsive = [n for n in inputs.data_nodes if n not in known and n not in inputs.ignored]
    reasons = [
        f"{name}: its agent does not answer; it may have log that nobody else has. Start it, or say --ignore {name}"
        for name in unresponsive
    ]
    reasons += [f"--ignore {name}: there is no such node" for name in sorted(inputs.ignored - set(inputs.data_nodes))]
    counted = [r for name, r in known.items() if name not in inputs.ignored]
    for r in counted:
        if r.progress is not None or r.observed_state == "rebuilding":
            reasons.append(f"{r.node}: {r.progress or 'its directory is being rebuilt'}; wait until that has ended")
        elif r.member is not None and r.position is None:
            reasons.append(f"{r.node}: where its log ends is not known yet ({r.status.value}); try again in a moment")
    for field_name in ("cluster_id", "system_identifier"):
        values = {getattr(r, field_name) for r in counted if r.member is not None}
        if len(values) > 1:
            reasons.append(
                f"the agents disagree on the {field_name}: they belong to different clusters; --ignore the strangers"
            )
    return reasons


def _is_existing_state_valid(inputs: RebuildInput, known: Sequence[NodeReport]) -> bool:
    """Whether the register that is there is obeyed by everybody who answers."""
    if inputs.existing_state is None or any(r.alarm is not None for r in known):
        return False
    return inputs.existing_state.epoch >= max((r.promised_epoch for r in known), default=0)


def _wal_sort_key(report: NodeReport) -> tuple[int, int, bool]:
    """By log; among equals one that leads is taken, which may have written more since it said so."""
    if report.position is None:
        return 0, 0, False
    is_primary = report.status is ServerStatus.PRIMARY
    # What a primary reports is behind what it has: it goes before any standby of its own timeline.
    return report.position.timeline, 2**64 if is_primary else int(report.position.lsn), is_primary


def _explain_plan(newest: NodeReport, epoch: int, inputs: RebuildInput) -> tuple[str, ...]:
    position = newest.position
    end = f"{position.lsn} of timeline {position.timeline}" if position is not None else "?"
    role_text = "is a primary" if newest.status is ServerStatus.PRIMARY else f"is {newest.status.value}"
    state_text = (
        "the store has no register"
        if inputs.existing_state is None
        else f"the store's register is of epoch {inputs.existing_state.epoch}"
    )
    return (
        state_text,
        f"{newest.node} has the newest log: it {role_text}, and its log ends at {end}",
        f"epoch {epoch} is above every promise and every timeline",
        f"all nodes join epoch {epoch}; {newest.node}, or one that has all of its log, is promoted in it",
    )


def _list_risks(inputs: RebuildInput, newest: NodeReport) -> tuple[str, ...]:
    """What could be lost because nodes are ignored."""
    if not inputs.ignored:
        return ()
    names = ", ".join(sorted(inputs.ignored))
    quorum = parse_effective_quorum(newest.synchronous_standby_names) if newest.status is ServerStatus.PRIMARY else None
    if quorum is not None and quorum.num_sync > 0 and _cannot_have_led(quorum, inputs.ignored):
        return (
            f"{names}: could not have taken over alone from {newest.node}, which leads and answers, so nothing "
            "acknowledged is lost; its directory is rewound or cloned when it comes back",
        )
    return (
        f"{names}: if it was promoted later than everybody who answers, or has log that nobody else has, what was "
        "acknowledged there is lost for good when it comes back and is rewound; make sure that it does not run",
    )


def _cannot_have_led(quorum: Quorum, ignored: Collection[str]) -> bool:
    """Whether the ignored members of a primary's quorum are too few to have been recruited without it."""
    return sum(m.node in ignored for m in quorum.members) < quorum.participants_needed
