"""Hash chain and clock handling shared by the `Dcs` implementations."""

from __future__ import annotations

from collections.abc import Iterable

import structlog

from holdfast.core.model.dcs_keys import DcsKeys
from holdfast.core.model.errors import StoredStateError
from holdfast.core.model.event import ChainHead, Event, HlcTimestamp
from holdfast.dcs.clock import HybridClock
from holdfast.dcs.hash_chain import get_head, seal
from holdfast.dcs.interface import DcsEntry, KeyPut, WatchEvent, WatchResync

log = structlog.get_logger(__name__)


class PendingAppends:
    """The unacknowledged append of each source, which makes retries idempotent."""

    def __init__(self) -> None:
        self._pending: dict[str, tuple[Event, Event]] = {}

    def seal(self, event: Event, head: ChainHead | None) -> Event:
        sealed = seal(event, head)
        self._pending[event.source] = event, sealed
        return sealed

    def find_committed(self, event: Event, head: ChainHead | None) -> Event | None:
        """Return the sealed event if an earlier attempt succeeded but its response was lost."""
        original, sealed = self._pending.get(event.source, (None, None))
        if original == event and sealed is not None and head == get_head(sealed):
            return sealed
        return None

    def acknowledge(self, event: Event) -> None:
        self._pending.pop(event.source, None)


def parse_head(entry: DcsEntry | None) -> ChainHead | None:
    """Parse a chain head. An unreadable one restarts the chain, which verification then reports."""
    try:
        return None if entry is None else ChainHead.from_json(entry.value)
    except StoredStateError as error:
        log.error("dcs.unreadable", key=entry.key if entry is not None else None, error=str(error))
        return None


def find_last_links(entries: Iterable[tuple[str, bytes]]) -> dict[str, tuple[str, ChainHead]]:
    """Return the key and link of each source's last event among ``entries``, given oldest first."""
    result: dict[str, tuple[str, ChainHead]] = {}
    for key, raw in entries:
        try:
            event = Event.from_json(raw)
        except StoredStateError:
            continue
        if event.link is not None:
            result[event.source] = key, get_head(event)
    return result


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
