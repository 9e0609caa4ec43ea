"""Decisions about logical slots: readiness of a copy, gaps, stalled consumers and the restart of a standby."""

from collections.abc import Collection, Iterable, Iterator, Mapping
from dataclasses import dataclass, replace
from typing import Final

from holdfast.core.model.cluster_state import ClusterState
from holdfast.core.model.findings import Finding, Severity
from holdfast.core.model.lsn import Lsn, WalPosition
from holdfast.features.cdc.types import Slot, SlotGap, SlotMarker, SlotRegistry, SlotStatus, SyncResponse
from holdfast.ha.observation import Observation
from holdfast.ha.restart_order import find_restart_blocker, is_needed_by_quorum

SLOT_RESTART_INTERVAL_MS = 300_000
"""Delay before a standby restarts again for a logical slot that the previous restart did not make ready."""
CONSUMER_SILENCE_TIMEOUT_MS = 3000
"""Time after which a consumer that has disconnected, or that used to reply frequently, counts as stalled."""
CONSUMER_CONFIRM_TIMEOUT_MS = 60_000
"""Time after which a consumer that confirms nothing counts as stalled."""


STALL_LAG_BYTES: Final = 16 * 1024**2
"""Lag that the agent's heartbeats take hours to produce. Some consumers confirm nothing while their tables are idle."""
_REMOTE_LSN: Final = Lsn(2**64 - 1)
"""Marks the registry of a standby region, which lists the other region's slots and follows all local positions."""
_REMOTE_REASON: Final = "logical slots do not move between regions"


def _is_at_most(xid: int | None, other: int | None) -> bool:
    """Compare transaction IDs modulo 2^32. An absent one compares as false."""
    return xid is not None and other is not None and (other - xid) % 2**32 < 2**31


def find_drop_reason(copy: Slot, source: Slot | None, epoch: int, replay_lsn: int) -> str | None:
    """Return why a streaming standby must drop ``copy``, given the primary's slot of that name, or None."""
    if copy.is_table_sync and copy.walsender_pid is None:  # from a term as the primary; it would hold back vacuum
        return "it belongs to an interrupted copy of a table"
    if source is None:
        return None if copy.marker is None else "the primary no longer has it"
    if copy.marker is None or copy.slot_id != source.slot_id:
        return "the primary has another slot of this name"
    if copy.is_invalidated:
        return "it was invalidated"
    if copy.two_phase != source.two_phase:
        return "its two_phase option has changed"
    if copy.marker.epoch != epoch and (not copy.marker.is_ready or copy.confirmed_lsn > replay_lsn):
        return "it may be beyond the point at which the timelines diverge"
    return None


def assess_copy(copy: Slot, source: Slot, response: SyncResponse, replay_lsn: int) -> tuple[SlotMarker, str | None]:
    """Return the new marker of a copy that has just been advanced, and why it is not ready.

    Decoding needs old catalog rows. They exist if the primary's slot needs them too, or if they did earlier in this
    epoch and the standby's feedback protects them.
    """
    marker = copy.marker
    assert marker is not None
    marker = replace(marker, is_unprotected=source.is_unprotected)
    is_covered = copy.confirmed_lsn >= source.confirmed_lsn or _is_at_most(source.catalog_xmin, copy.catalog_xmin)
    is_same_epoch = marker.epoch == response.epoch
    is_protected = marker.is_ready and is_same_epoch and _is_at_most(response.feedback_xmin, copy.catalog_xmin)
    problem = None
    if copy.confirmed_lsn > replay_lsn or not (is_covered or is_protected):
        problem = "the standby has not replayed the WAL up to the consumer's position"
    elif response.feedback_xmin is None:
        if marker.is_ready and not is_same_epoch:  # the first feedback to a new primary is on its way
            return marker, None
        problem = "the primary has received no hot_standby_feedback"
    return replace(marker, epoch=response.epoch, is_ready=problem is None), problem


def is_dropped(slot: Slot, registry: SlotRegistry) -> bool:
    """Return whether a primary has recorded, after it first saw this slot, that the slot no longer exists."""
    slot_id = slot.slot_id
    return slot_id is not None and slot_id < registry.position and registry.slot_ids.get(slot.name) != slot_id


def select_copied(slots: Iterable[Slot]) -> tuple[Slot, ...]:
    """Return the slots of a primary that standbys copy."""
    return tuple(slot for slot in slots if slot.marker is not None and not slot.is_invalidated)


def update_registry(
    registry: SlotRegistry, slots: Collection[Slot], position: WalPosition, node: str, inherited: Collection[Slot] = ()
) -> SlotRegistry:
    """Return the registry after the primary ``node`` has seen ``slots``; the same one if there is nothing to store.

    ``inherited`` are the slots with which it was promoted. If one of them is missing, a client has dropped it.
    """
    if position < registry.position:  # a deposed primary
        return registry
    slot_ids = {slot.name: slot.slot_id for slot in select_copied(slots) if slot.slot_id is not None}
    invalidated = {slot.name for slot in slots if slot.is_invalidated}
    epoch = position.timeline
    gaps = {gap.name: gap for gap in registry.gaps}
    is_new_epoch = epoch != registry.position.timeline
    for name, slot_id in registry.slot_ids.items():
        if name in invalidated:
            gaps[name] = SlotGap(name, epoch, "PostgreSQL invalidated it, usually because of max_slot_wal_keep_size")
        elif is_new_epoch and not any((s.name, s.slot_id) == (name, slot_id) for s in (*slots, *inherited)):
            is_remote = registry.position.lsn == _REMOTE_LSN
            reason = _REMOTE_REASON if is_remote else f"{node} had no ready copy when it was promoted"
            gaps[name] = SlotGap(name, epoch, reason)
    if slot_ids == registry.slot_ids and not (slot_ids and is_new_epoch):
        return registry
    return SlotRegistry(position, slot_ids, tuple(gaps.values()))


def add_failover_gaps(registry: SlotRegistry, slots: Iterable[Slot], state: ClusterState) -> SlotRegistry:
    """Add a gap for each slot whose consumer can be ahead of a failover that ``registry`` precedes.

    Such a consumer resumes beyond the divergence point, and PostgreSQL skips the new commits up to there.
    """
    recorded_epoch = registry.position.timeline
    has_failed_over = any(deposed.epoch > recorded_epoch for deposed in state.deposed_leaders)
    gaps = {}
    for slot in slots:
        if slot.slot_id is None or registry.slot_ids.get(slot.name) != slot.slot_id:
            continue
        if state.forced_epoch > recorded_epoch:
            cause = "the failover was forced"
        elif has_failed_over and slot.is_unprotected:
            cause = "it did not stream through the proxy, or replication was asynchronous"
        else:
            continue
        gaps[slot.name] = SlotGap(slot.name, state.epoch, f"its position can be in discarded WAL, because {cause}")
    if not gaps:
        return registry
    return replace(registry, gaps=(*(gap for gap in registry.gaps if gap.name not in gaps), *gaps.values()))


def add_unrecorded_gaps(
    registry: SlotRegistry, slots: Iterable[Slot], unrecorded: Mapping[str, WalPosition | None], epoch: int
) -> SlotRegistry:
    """Add a gap for each ``unrecorded`` slot of a former primary that is not among the present ``slots``."""
    inherited = {slot.name for slot in slots if slot.slot_id is not None and slot.slot_id == unrecorded.get(slot.name)}
    names = sorted(unrecorded.keys() - inherited - {gap.name for gap in registry.gaps})
    gaps = tuple(SlotGap(name, epoch, "it was created just before the primary changed") for name in names)
    return replace(registry, gaps=registry.gaps + gaps) if gaps else registry


def mirror_registry(registry: SlotRegistry, remote_slots: Iterable[Slot], epoch: int) -> SlotRegistry:
    """Return the registry of a standby region, in which the region's former slots are gaps.

    It lists the other region's slots, so that `update_registry` records them as lost after a promotion.
    """
    position = WalPosition(epoch, _REMOTE_LSN)
    gaps = {gap.name: gap for gap in registry.gaps}
    if position < registry.position:  # the region has been promoted
        return registry
    if registry.position.lsn != _REMOTE_LSN:
        gaps |= {name: SlotGap(name, registry.position.timeline, _REMOTE_REASON) for name in registry.slot_ids}
    slot_ids = {slot.name: slot.slot_id for slot in remote_slots if slot.slot_id is not None}
    return SlotRegistry(position, slot_ids, tuple(gaps.values()))


def find_standby_restart_blocker(o: Observation, node: str, restarting: str | None) -> str | None:
    """Return why the primary, which made ``o``, does not let the standby ``node`` restart now, or None."""
    if (blocker := find_restart_blocker(o)) is not None or o.cluster_state is None:
        return blocker
    if restarting not in (None, node):
        return f"{restarting} restarts first"
    streaming = [replica.member for replica in o.server.replicas if replica.state == "streaming"]
    if is_needed_by_quorum(node, o.cluster_state.committed.quorum, streaming):
        return f"commits would wait for it: restore another standby, or run `holdfast node restart {node} --force`"
    return None


@dataclass(frozen=True, slots=True)
class SlotRestart:
    """A restart of a standby that has not yet made its copy of a slot ready. The time is monotonic."""

    epoch: int
    at_ms: int


def may_restart_again(last: SlotRestart | None, epoch: int, now_ms: int) -> bool:
    """Return whether a standby may restart for a slot. A change of primary can discard the last restart's copy."""
    return last is None or last.epoch != epoch or now_ms - last.at_ms >= SLOT_RESTART_INTERVAL_MS


@dataclass(frozen=True, slots=True)
class ConsumerActivity:
    """The history of one slot's consumer. Times are monotonic milliseconds."""

    slot: Slot
    confirmed_ms: int
    replied_ms: int
    regular_since_ms: int
    """Start of the current series of frequent replies."""
    connection_changed_ms: int
    has_disconnected: bool = False
    stall_reason: str | None = None


def track_consumer(before: ConsumerActivity | None, slot: Slot, lag_bytes: int, now_ms: int) -> ConsumerActivity:
    """Add a sample to a consumer's history, and decide whether the consumer has stalled."""
    if before is None or before.slot.slot_id != slot.slot_id:
        return ConsumerActivity(slot, now_ms, now_ms, now_ms, now_ms)
    after = replace(before, slot=slot)
    previous = before.slot
    has_confirmed = slot.confirmed_lsn != previous.confirmed_lsn
    if has_confirmed:
        after = replace(after, confirmed_ms=now_ms, has_disconnected=False, stall_reason=None)
    if slot.walsender_pid != previous.walsender_pid:
        after = replace(after, replied_ms=now_ms, regular_since_ms=now_ms, connection_changed_ms=now_ms)
        after = replace(after, has_disconnected=slot.walsender_pid is None)
    elif slot.reply_time != previous.reply_time:
        is_frequent = now_ms - before.replied_ms < CONSUMER_SILENCE_TIMEOUT_MS
        after = replace(after, replied_ms=now_ms, regular_since_ms=before.regular_since_ms if is_frequent else now_ms)
        # A consumer that fails right after each connection remains stalled.
        if now_ms - after.connection_changed_ms >= CONSUMER_SILENCE_TIMEOUT_MS:
            after = replace(after, stall_reason=None)
    return replace(after, stall_reason=_find_stall(after, lag_bytes, now_ms) or after.stall_reason)


def _find_stall(activity: ConsumerActivity, lag_bytes: int, now_ms: int) -> str | None:
    slot = activity.slot
    silence_ms = CONSUMER_SILENCE_TIMEOUT_MS
    is_unconfirmed = now_ms - activity.confirmed_ms >= CONSUMER_CONFIRM_TIMEOUT_MS
    if slot.is_invalidated or slot.is_table_sync:
        return None
    if slot.walsender_pid is None:
        has_left = activity.has_disconnected and now_ms - activity.connection_changed_ms >= silence_ms
        return "no consumer is connected" if has_left or is_unconfirmed else None
    # Silence means nothing if the consumer always replies rarely, or if the walsender is too busy to read replies.
    is_regular = activity.replied_ms - activity.regular_since_ms >= silence_ms
    if is_regular and slot.is_walsender_waiting and now_ms - activity.replied_ms >= silence_ms:
        return "the consumer does not respond"
    return "the consumer confirms no changes" if is_unconfirmed and lag_bytes >= STALL_LAG_BYTES else None


@dataclass(frozen=True, slots=True)
class InactiveUse:
    """The use of a slot since its last known stream. The time is monotonic."""

    streamed_ms: int | None = None
    """The last time that a sample showed a walsender, or a proxy announced one."""
    decoded_count: int | None = None
    is_polled: bool = False
    """True if the slot was read with SQL functions, or on a direct connection that no sample has shown."""


def track_inactive_use(use: InactiveUse, decoded_count: int, requested_ms: int, slowdown: int) -> InactiveUse:
    """Add the slot's count of decoded transactions, which was read after ``requested_ms``."""
    # An announced stream has yet to start, and PostgreSQL 14 publishes the counts with a delay.
    if use.streamed_ms is not None and requested_ms - use.streamed_ms < CONSUMER_SILENCE_TIMEOUT_MS * slowdown:
        return use
    has_decoded = use.decoded_count is not None and decoded_count > use.decoded_count
    return InactiveUse(decoded_count=decoded_count, is_polled=use.is_polled or has_decoded)


def is_unprotected(slot: Slot, use: InactiveUse, *, is_direct: bool | None, is_async: bool) -> bool:
    """Return the new `SlotMarker.is_unprotected`. ``is_direct`` is None unless a sample has classified a walsender."""
    if is_direct is not None:
        return is_direct or is_async
    # A proxy's announcement does not prove that a stream has followed, so it never clears the mark.
    return slot.is_unprotected or use.is_polled or (is_async and use.streamed_ms is not None)


def build_status(activity: ConsumerActivity, flush_lsn: Lsn, problems: dict[str, str | None]) -> SlotStatus:
    """Describe a slot. ``problems`` tells for each promotable standby why its copy is not ready."""
    slot = activity.slot
    state = "stalled" if activity.stall_reason else "inactive" if slot.walsender_pid is None else "streaming"
    if slot.is_invalidated:
        state = "invalidated"
        problems = {}
    elif slot.is_table_sync:
        problems = dict.fromkeys(problems, "a subscriber uses it to copy a table; wait until that has finished")
    return SlotStatus(
        slot.name,
        slot.database,
        slot.plugin,
        state,
        activity.stall_reason,
        slot.confirmed_lsn,
        lag_bytes=max(0, flush_lsn - slot.confirmed_lsn),
        retained_bytes=max(0, flush_lsn - (slot.restart_lsn or flush_lsn)),
        ready_on=tuple(node for node, problem in problems.items() if problem is None),
        not_ready_on={node: problem for node, problem in problems.items() if problem is not None},
    )


def describe_gap(gap: SlotGap) -> Finding:
    return Finding(
        "slot_lost",
        Severity.ALARM,
        f'logical slot "{gap.name}" was lost in epoch {gap.epoch}',
        f"The consumer can have missed changes, even if the slot has been recreated: {gap.reason}.",
        f"Resynchronize the consumer from a new snapshot, then run `holdfast status slots --clear-gap {gap.name}`.",
    )


def describe_direct_consumer(name: str) -> Finding:
    return Finding(
        "consumer_direct",
        Severity.WARNING,
        f'the consumer of logical slot "{name}" does not stream through the proxy',
        "It can receive commits that a failover discards, and then skip others, so a failover loses the slot.",
        "Let the consumer use a replication connection to a proxy's read-write port (`holdfast status --verbose`).",
    )


def describe_unprotected_slot(name: str) -> Finding:
    return replace(
        describe_direct_consumer(name),
        message=f'logical slot "{name}" was last read past the proxy, or during asynchronous replication',
        detail="A failover reports the slot as lost until its consumer has streamed through a proxy for a few seconds.",
    )


def list_findings(status: SlotStatus, *, is_overdue: bool) -> Iterator[Finding]:
    """Yield the findings about a slot. ``is_overdue`` is true if some copy has not been ready for a long time."""
    if status.stall_reason is not None:
        yield Finding(
            "consumer_stalled",
            Severity.WARNING,
            f'the consumer of logical slot "{status.name}" has stalled',
            f"The slot retains {status.retained_bytes:,} bytes of WAL, and {status.stall_reason}.",
            "Restart the consumer, or drop the slot if it is no longer needed.",
        )
    if is_overdue:
        yield Finding(
            "slot_not_ready",
            Severity.WARNING,
            f'a failover could lose logical slot "{status.name}"',
            " ".join(f"It is not ready on {node}: {problem}." for node, problem in status.not_ready_on.items()),
            "See `holdfast status slots`.",
        )
