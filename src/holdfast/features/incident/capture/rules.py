"""Capture planning, retention and triggers, as pure functions."""

from collections.abc import Iterable, Sequence
from dataclasses import dataclass, replace

from holdfast.core.model.cluster_state import EpochPhase
from holdfast.core.model.node_report import HealthState
from holdfast.core.model.server_view import ServerStatus
from holdfast.features.incident.manifest import CaptureFileKind, OmissionReason, OmittedItem
from holdfast.ha.observation import Observation

KIND_PRIORITY = tuple(CaptureFileKind)
CONTIGUOUS_KINDS = frozenset({CaptureFileKind.DIVERGENT_WAL, CaptureFileKind.EARLIER_WAL})
"""Kinds that are of little use after a gap. Planning stops at the first file that does not fit."""
ESSENTIAL_KINDS = frozenset(
    {CaptureFileKind.DIAGNOSTICS, CaptureFileKind.CONTROL, CaptureFileKind.CONFIGURATION, CaptureFileKind.HISTORY}
)
"""Small files that are captured even when the cluster is waiting for the node."""
TRUNCATABLE_KINDS = frozenset({CaptureFileKind.SERVER_LOG})
"""Kinds of which only the tail is captured if the entire file does not fit."""
MIN_TAIL_BYTES = 64 * 1024


MIN_THROUGHPUT_SAMPLE_BYTES = 16 * 1024 * 1024
"""Amount to read before the measured throughput is trusted."""


@dataclass(frozen=True, slots=True)
class CaptureCandidate:
    """File that a capture may include. Within a kind, lower ``rank`` values are captured first."""

    path: str
    kind: CaptureFileKind
    size_bytes: int
    rank: int = 0
    requested: bool = True
    secret: bool = False


@dataclass(frozen=True, slots=True)
class CaptureItem:
    """Planned copy of ``size_bytes`` bytes of a file, starting at ``offset``."""

    path: str
    kind: CaptureFileKind
    size_bytes: int
    offset: int = 0


@dataclass(frozen=True, slots=True)
class CaptureLimits:
    """Size limits. ``free_bytes`` is ignored if ``shares_blocks`` is set, because reflinks use no space."""

    max_bytes: int
    free_bytes: int
    max_server_log_bytes: int
    shares_blocks: bool = False


@dataclass(frozen=True, slots=True)
class CapturePlan:
    """Files to capture, in order, and the omitted ones."""

    items: tuple[CaptureItem, ...]
    omitted: tuple[OmittedItem, ...]

    @property
    def size_bytes(self) -> int:
        return sum(item.size_bytes for item in self.items)


def plan_capture(
    candidates: Iterable[CaptureCandidate], limits: CaptureLimits, *, essentials_only: bool = False
) -> CapturePlan:
    """Select files by priority within the limits. Every candidate appears as an item or as an omission."""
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
                space = limits.max_server_log_bytes - server_log_bytes
                reason = OmissionReason.NOT_REQUESTED
            if item.size_bytes <= space:
                reason = None
            elif candidate.kind in TRUNCATABLE_KINDS and space >= MIN_TAIL_BYTES:
                item = replace(item, offset=item.size_bytes - space, size_bytes=space)
                omitted.append(_make_omission(candidate, reason, item.offset, "beginning of file"))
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
    return OmissionReason.NODE_NEEDED if essentials_only and candidate.kind not in ESSENTIAL_KINDS else None


def _compute_remaining_space(limits: CaptureLimits, planned_bytes: int) -> tuple[int, OmissionReason]:
    """Return the remaining bytes and the omission reason for a file that exceeds them."""
    by_bytes = limits.max_bytes - planned_bytes
    by_space = by_bytes if limits.shares_blocks else limits.free_bytes - planned_bytes
    return (by_bytes, OmissionReason.SIZE_LIMIT) if by_bytes <= by_space else (by_space, OmissionReason.NO_SPACE)


def _make_omission(
    candidate: CaptureCandidate, reason: OmissionReason, size_bytes: int, detail: str = ""
) -> OmittedItem:
    return OmittedItem(candidate.path, candidate.kind, reason, 1, size_bytes, detail)


def group_omissions(omitted: Sequence[OmittedItem], max_listed: int = 5) -> tuple[OmittedItem, ...]:
    """Merge more than ``max_listed`` omissions of the same kind and reason into one, to keep the manifest readable."""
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
    """Return True if the file can be copied within a total of ``seconds`` at the throughput measured so far."""
    remaining_s = seconds - elapsed_s
    if remaining_s <= 0:
        return False
    if read_bytes < MIN_THROUGHPUT_SAMPLE_BYTES:
        return True
    return item.size_bytes * elapsed_s / read_bytes <= remaining_s


def select_expired(captures: Sequence[tuple[str, int, bool]], keep: int, retention_bytes: int) -> tuple[str, ...]:
    """Return the names of the captures to remove. ``captures`` holds (name, size, is finished), oldest first.

    The newest capture is always kept. An unfinished one may be resumed, so it is kept until ``keep`` newer ones exist.
    """
    expired: list[str] = []
    total_bytes = 0
    for count, (name, size_bytes, ended) in enumerate(reversed(captures)):
        total_bytes += size_bytes
        is_resumable = not ended and count < keep
        if count > 0 and not is_resumable and (count >= keep or total_bytes > retention_bytes):
            expired.append(name)
    return tuple(reversed(expired))


def detect_primary_failure(o: Observation, previous: Observation | None) -> tuple[str, str] | None:
    """Return the kind of failure and a description if the local primary has failed since ``previous``, else None."""
    cluster_state = o.cluster_state
    if cluster_state is None or cluster_state.switchover_target is not None:
        return None
    was_primary = previous is not None and previous.server.status is ServerStatus.PRIMARY
    is_primary = o.server.status is ServerStatus.PRIMARY
    if was_primary and o.server.status is ServerStatus.STOPPED:
        return "exited", "the primary exited"
    if was_primary and o.server.status is ServerStatus.UNRESPONSIVE:
        return "unresponsive", "the primary is unresponsive"
    if not is_primary:
        return None
    failure = _get_local_failure(o)
    if (
        o.health_status is not None
        and failure is not None
        and (previous is None or _get_local_failure(previous) != failure)
    ):
        return failure.value, f"the primary is considered {failure.value}: {o.health_status.reason}"
    known = (
        previous is not None
        and previous.cluster_state is not None
        and previous.cluster_state.epoch == cluster_state.epoch
    )
    if cluster_state.phase is EpochPhase.ELECTING and cluster_state.committed.leader == o.member and not known:
        return f"epoch {cluster_state.epoch}", f"epoch {cluster_state.epoch} was opened to replace this primary"
    return None


def _get_local_failure(o: Observation) -> HealthState | None:
    is_own = o.health_status is not None and o.health_status.member == o.member and o.health_status.is_unhealthy
    return o.health_status.state if o.health_status is not None and is_own else None


def is_needed_by_cluster(o: Observation) -> bool:
    """Return True if an election is in progress or the primary needs this node to reach its commit quorum."""
    cluster_state = o.cluster_state
    if o.region is not None and o.region.may_rewind:
        return False  # the other region has the primary, and does not wait for one that rejoins
    if cluster_state is None or cluster_state.phase is not EpochPhase.SERVING or cluster_state.leader is None:
        return True
    peer = o.peers.get(cluster_state.leader.node)
    report = peer.report if peer is not None else None
    quorum = cluster_state.committed.quorum
    if report is None or report.member != cluster_state.leader:
        return False
    streaming = {r.member for r in report.replicas if r.state == "streaming"}
    return o.member in quorum.members and len(streaming & quorum.members) < quorum.num_sync
