"""Streaming of new events."""

import asyncio
import contextlib
from collections.abc import AsyncGenerator, AsyncIterator, Iterable
from typing import cast

from holdfast.api.client import ClusterClient
from holdfast.core.model.dcs_keys import DcsKeys
from holdfast.core.model.errors import StoredStateError
from holdfast.core.model.event import Event
from holdfast.dcs import interface
from holdfast.dcs.event_order import is_forged
from holdfast.dcs.hlc import sort_causally
from holdfast.dcs.interface import KeyDeleted, KeyPut, WatchEvent, WatchResync
from holdfast.system.tasks import cancel_and_wait


async def follow_events(cluster: ClusterClient) -> AsyncIterator[list[Event]]:
    """Yield the existing events, then batches of new ones, which may be empty. Invalid entries are skipped."""
    keys = DcsKeys(cluster.name)
    seen = set[str]()
    changes = cast("AsyncGenerator[WatchEvent]", cluster.dcs().watch(keys.prefix))
    async with contextlib.aclosing(changes):
        async for change in changes:
            records: tuple[interface.DcsEntry, ...] = ()
            if isinstance(change, WatchResync):
                records = tuple(entry for entry in change.snapshot.entries if entry.key.startswith(keys.event_logs))
            elif isinstance(change, KeyPut) and change.entry.key.startswith(keys.event_logs):
                records = (change.entry,)
            elif isinstance(change, KeyPut | KeyDeleted):
                continue
            events = _parse_events(keys, (entry for entry in records if entry.key not in seen))
            if isinstance(change, WatchResync):
                seen.clear()
            seen.update(entry.key for entry in records)
            yield sort_causally(events)


async def wait_for_events(cluster: ClusterClient, *, max_interval_s: float) -> AsyncIterator[None]:
    """Yield immediately, then after each new event or after ``max_interval_s`` without one."""
    changed = asyncio.Event()

    async def watch() -> None:
        async for _ in follow_events(cluster):
            changed.set()

    watcher = asyncio.create_task(watch())
    try:
        while True:
            changed.clear()
            yield
            with contextlib.suppress(TimeoutError):
                async with asyncio.timeout(max_interval_s):
                    await changed.wait()
    finally:
        await cancel_and_wait(watcher)


def _parse_events(keys: DcsKeys, entries: Iterable[interface.DcsEntry]) -> list[Event]:
    events = []
    for entry in entries:
        with contextlib.suppress(StoredStateError):
            event = Event.from_json(entry.value)
            if not is_forged(keys, entry.key, event):
                events.append(event)
    return events
