"""Placement and numbering of events, and clock handling, shared by the `Dcs` implementations."""

import re

import structlog

from holdfast.core.model.dcs_keys import PROXY_SOURCE_PREFIX, DcsKeys, split_scope
from holdfast.core.model.errors import StoredStateError
from holdfast.core.model.event import Event, HlcTimestamp
from holdfast.dcs.clock import HybridClock
from holdfast.dcs.interface import DcsEntry, KeyPut, WatchEvent, WatchResync

log = structlog.get_logger(__name__)

_WORKLOAD_KINDS = ("health.", "index.", "response.", "session.", "subscription.", "throttle.")
"""Prefixes of the kinds that database users can cause at will, and on which no proof about commits depends."""
_SIDECAR_KINDS = re.compile(
    r"(breaker|pool|shed|throttle)\..+|quarantine\.(added|released)|ramp\.(skipped|started|step|ended)"
    r"|response\.(started|ended)|clients\.held|commits\.interrupted|durability\.weakened|events\.limited"
    r"|outcomes\.unknown|session\.timed-out|writes\.resumed"
)
"""The kinds in which a proxy reports on itself. Readers take the others for facts about the cluster."""


def choose_partition(keys: DcsKeys, event: Event) -> str:
    """Return the prefix of the event's key. Each partition is trimmed alone, so that none displaces another.

    A digit follows the prefix, which separates a partition's keys from those of the partitions below it.
    """
    if scope := find_scope(event):
        return keys.sidecar_events + scope + find_subpartition(event)
    is_from_proxy = event.source.startswith(PROXY_SOURCE_PREFIX)
    return (keys.proxy_events if is_from_proxy else keys.events) + find_subpartition(event)


def find_scope(event: Event) -> str:
    """Return the scope of the sidecar that is the event's source, or else an empty string."""
    return split_scope(event.source)[0] if event.source.startswith(PROXY_SOURCE_PREFIX) else ""


def is_forged(keys: DcsKeys, key: str, event: Event) -> bool:
    """Return whether the writer of ``key`` has named another source, or reported what it cannot know."""
    if key.startswith(keys.sidecar_events):
        scope = find_scope(event)
        return not (scope and key.startswith(keys.sidecar_events + scope) and _SIDECAR_KINDS.fullmatch(event.kind))
    return key.startswith(keys.proxy_events) and not event.source.startswith(PROXY_SOURCE_PREFIX)


def find_subpartition(event: Event) -> str:
    """Return the end of the partition's prefix, which is empty for the main partitions of agents and proxies."""
    if event.is_audited:
        return "audit/"
    return "workload/" if event.kind.startswith(_WORKLOAD_KINDS) else ""


class AppendNumbers:
    """The numbers in the keys of one writer's events.

    A retry gets the number, and therefore the key, of the first attempt, which may have succeeded without a response.
    """

    def __init__(self) -> None:
        self._last_number = 0
        self._unacknowledged: dict[str, tuple[Event, int]] = {}

    def assign(self, event: Event) -> int:
        """Return the next number, starting at 1, unless ``event`` repeats its source's unacknowledged append."""
        previous, number = self._unacknowledged.get(event.source, (None, 0))
        if previous == event:
            return number
        self._last_number += 1
        self._unacknowledged[event.source] = event, self._last_number
        return self._last_number

    def acknowledge(self, event: Event) -> None:
        self._unacknowledged.pop(event.source, None)


def observe_clocks(clock: HybridClock, keys: DcsKeys, change: WatchEvent) -> None:
    """Advance the clock to the timestamps of other processes in a watch event."""
    entries: tuple[DcsEntry, ...] = ()
    if isinstance(change, KeyPut):
        entries = (change.entry,)
    elif isinstance(change, WatchResync):
        entries = change.snapshot.entries
    for entry in entries:
        if entry.key.startswith(keys.clocks):
            try:
                clock.observe(HlcTimestamp.parse(entry.value.decode(errors="replace")))
            except StoredStateError as error:
                log.error("dcs.unreadable", key=entry.key, error=str(error))
