"""What a capture takes, in which order, within which bounds; what it leaves out, and why. Values in, values out."""

from __future__ import annotations

from collections.abc import Iterable, Sequence
from dataclasses import dataclass, replace

from holdfast.ha.observation import Observation
from holdfast.model.capture import CaptureFileKind, OmissionReason, OmittedItem
from holdfast.model.cluster_state import EpochPhase
from holdfast.model.node_report import HealthState
from holdfast.model.server_view import ServerStatus

KIND_PRIORITY = tuple(CaptureFileKind)
CONTIGUOUS_KINDS = frozenset({CaptureFileKind.DIVERGENT_WAL, CaptureFileKind.EARLIER_WAL})
"""Of these what comes after a gap is worth little: they are taken up to the first that does not fit."""
ESSENTIAL_KINDS = frozenset(
    {CaptureFileKind.DIAGNOSTICS, CaptureFileKind.CONTROL, CaptureFileKind.CONFIGURATION, CaptureFileKind.HISTORY}
)
"""Small, and first: enough to say afterwards what the node was."""
TRUNCATABLE_KINDS = frozenset({CaptureFileKind.SERVER_LOG})
"""Of these the end is taken if the whole does not fit."""
MIN_TAIL_BYTES = 64 * 1024
"""A shorter end of a server's log tells nothing."""


MIN_THROUGHPUT_SAMPLE_BYTES = 16 * 1024 * 1024
"""Before so much was read nobody can say how long a file takes."""


@dataclass(frozen=True, slots=True)
class CaptureCandidate:
    """A file that could be taken; ``place`` counts within its kind, the most valuable has the lowest."""

    path: str
    kind: CaptureFileKind
    size_bytes: int
    rank: int = 0
    requested: bool = True
    secret: bool = False


@dataclass(frozen=True, slots=True)
class CaptureItem:
    """A file to take: ``size_bytes`` of it from ``offset`` on."""

    path: str
    kind: CaptureFileKind
    size_bytes: int
    offset: int = 0


@dataclass(frozen=True, slots=True)
class CaptureLimits:
    """``room_bytes`` is what the target has to spare. ``shares_blocks``: what is copied takes no room there."""

    max_bytes: int
    free_bytes: int
    max_server_log_bytes: int
    shares_blocks: bool = False


@dataclass(frozen=True, slots=True)
class CapturePlan:
    """The files in the order in which they are taken, and what is left out."""

    items: tuple[CaptureItem, ...]
    omitted: tuple[OmittedItem, ...]

    @property
    def size_bytes(self) -> int:
        """How much will be read."""
        return sum(item.size_bytes for item in self.items)


def plan_capture(
    candidates: Iterable[CaptureCandidate], limits: CaptureLimits, *, essentials_only: bool = False
) -> CapturePlan:
    """The most valuable first, as much as fits. Every candidate is either an item or left out."""
    items: list[CaptureItem] = []
    omitted: list[OmittedItem] = []
    planned_bytes = server_log_bytes = 0
    stopped_kinds: dict[CaptureFileKind, OmissionReason] = {}
    for candidate in sorted(candidates, key=lambda c: (KIND_PRIORITY.index(c.kind), c.rank, c.path)):
        reason = _find_exclusion_reason(candidate, essentials_only=essentials_only) or stopped_kinds.get(candidate.kind)
        item = CaptureItem(candidate.path, candidate.kind, candidate.size_bytes)
        if reason is None:
            space, reason = _compute_remaining_space(limits, planned_bytes)
            if candidate.kind in TRUNCATABLE_KINDS and limits.max_server_log_bytes - server_log_bytes < space:
                space, reason = limits.max_server_log_bytes - server_log_bytes, OmissionReason.NOT_REQUESTED
            if item.size_bytes <= space:
                reason = None
            elif candidate.kind in TRUNCATABLE_KINDS and space >= MIN_TAIL_BYTES:
                item = replace(item, offset=item.size_bytes - space, size_bytes=space)
                omitted.append(_make_omission(candidate, reason, item.offset, "its beginning"))
                reason = None
        if reason is None:
            items.append(item)
            planned_bytes += item.size_bytes
            server_log_bytes += item.size_bytes if item.kind in TRUNCATABLE_KINDS else 0
        else:
            omitted.append(_make_omission(candidate, reason, candidate.size_bytes))
            if candidate.kind in CONTIGUOUS_KINDS and reason in (OmissionReason.SIZE_LIMIT, OmissionReason.NO_SPACE):
                stopped_kinds[candidate.kind] = reason
    return CapturePlan(tuple(items), group_omissions(omitted))


def _find_exclusion_reason(candidate: CaptureCandidate, *, essentials_only: bool) -> OmissionReason | None:
    if candidate.secret:
        return OmissionReason.SECRET
    if not candidate.requested:
        return OmissionReason.NOT_REQUESTED
    return OmissionReason.TIMEOUT if essentials_only and candidate.kind not in ESSENTIAL_KINDS else None


def _compute_remaining_space(limits: CaptureLimits, planned_bytes: int) -> tuple[int, OmissionReason]:
    """How much may still be taken, and what to say of what does not fit."""
    by_bytes = limits.max_bytes - planned_bytes
    by_free_space = by_bytes if limits.shares_blocks else limits.free_bytes - planned_bytes
    return (
        (by_bytes, OmissionReason.SIZE_LIMIT) if by_bytes <= by_free_space else (by_free_space, OmissionReason.NO_SPACE)
    )


def _make_omission(
    candidate: CaptureCandidate, reason: OmissionReason, size_bytes: int, detail: str = ""
) -> OmittedItem:
    return OmittedItem(candidate.path, candidate.kind, reason, 1, size_bytes, detail)


def group_omissions(omitted: Sequence[OmittedItem], max_listed: int = 5) -> tuple[OmittedItem, ...]:
    """The same with many of a kind, left out for one reason, told as one: a manifest is read by people."""
    groups: dict[tuple[CaptureFileKind, OmissionReason], list[OmittedItem]] = {}
    for omission in omitted:
        groups.setdefault((omission.kind, omission.reason), []).append(omission)
    grouped: list[OmittedItem] = []
    for (kind, reason), group in groups.items():
        files = sum(omission.file_count for omission in group)
        if files <= max_listed:
            grouped += group
            continue
        size_bytes = sum(omission.size_bytes for omission in group)
        detail = next((omission.detail for omission in group if omission.detail and omission.file_count == 1), "")
        grouped.append(OmittedItem(f"{group[0].name} and others", kind, reason, files, size_bytes, detail))
    return tuple(grouped)


def fits_in_time(item: CaptureItem, elapsed_s: float, read_bytes: int, seconds: float) -> bool:
    """Whether to begin with a file: it would be done in time at the speed so far, which small files do not show."""
    remaining_s = seconds - elapsed_s
    if remaining_s <= 0:
        return False
    if read_bytes < MIN_THROUGHPUT_SAMPLE_BYTES:
        return True
    return item.size_bytes * elapsed_s / read_bytes <= remaining_s


def select_expired(captures: Sequence[tuple[str, int, bool]], keep: int, retention_bytes: int) -> tuple[str, ...]:
    """Which captures go: ``kept`` has name, size and whether it is ended, oldest first. The newest always stays.

    One that is not ended stays too, unless as many newer ones are there: it may be resumed.
    """
    expired: list[str] = []
    total_bytes = 0
    for count, (name, size_bytes, ended) in enumerate(reversed(captures)):
        total_bytes += size_bytes
        is_resumable = not ended and count < keep
        if count > 0 and not is_resumable and (count >= keep or total_bytes > retention_bytes):
            expired.append(name)
    return tuple(reversed(expired))


def detect_primary_failure(o: Observation, previous: Observation | None) -> str | None:
    """Why to note at once what changes from one moment to the next: a primary here is in trouble; None if it is not.

    ``before`` is the former look: what was so already is not told again. A primary that hands over is in no trouble.
    """
    cluster_state = o.cluster_state
    if cluster_state is None or cluster_state.switchover_target is not None:
        return None
    was_primary = previous is not None and previous.server.status is ServerStatus.PRIMARY
    is_primary = o.server.status is ServerStatus.PRIMARY
    if was_primary and o.server.status is ServerStatus.STOPPED:
        return "the primary has ended"
    if was_primary and o.server.status is ServerStatus.UNRESPONSIVE:
        return "the primary does not answer"
    if not is_primary:
        return None
    failure = _get_local_failure(o)
    if (
        o.health_status is not None
        and failure is not None
        and (previous is None or _get_local_failure(previous) != failure)
    ):
        return f"the primary is held for {failure.value}: {o.health_status.reason}"
    known = (
        previous is not None
        and previous.cluster_state is not None
        and previous.cluster_state.epoch == cluster_state.epoch
    )
    if cluster_state.phase is EpochPhase.ELECTING and cluster_state.committed.leader == o.member and not known:
        return f"epoch {cluster_state.epoch} was opened against this primary"
    return None


def _get_local_failure(o: Observation) -> HealthState | None:
    is_own = o.health_status is not None and o.health_status.member == o.member and o.health_status.is_unhealthy
    return o.health_status.state if o.health_status is not None and is_own else None


def is_needed_by_cluster(o: Observation) -> bool:
    """Whether clients wait for this node: a candidate may need it, or the leader has too few members that stream."""
    cluster_state = o.cluster_state
    if cluster_state is None or cluster_state.phase is not EpochPhase.SERVING or cluster_state.leader is None:
        return True
    peer = o.peers.get(cluster_state.leader.node)
    report = peer.report if peer is not None else None
    quorum = cluster_state.committed.quorum
    if report is None or report.member != cluster_state.leader:
        return False
    streaming = {r.member for r in report.replicas if r.state == "streaming"}
    return o.member in quorum.members and len(streaming & quorum.members) < quorum.num_sync
