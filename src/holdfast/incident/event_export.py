"""The journal of a local cluster as evidence: its writers' chains, and its entries as they come."""

from __future__ import annotations

import asyncio
import contextlib
import json
from collections.abc import AsyncGenerator, AsyncIterator, Iterable
from dataclasses import dataclass
from pathlib import Path
from typing import cast

from holdfast.api.client import ClusterClient
from holdfast.api.events import read_agent_events
from holdfast.dcs import interface
from holdfast.dcs.hash_chain import ChainBounds, ChainEntry, ChainReport, verify_chains
from holdfast.dcs.hlc import sort_causally
from holdfast.dcs.interface import KeyPut, WatchEvent, WatchResync
from holdfast.model.dcs_keys import DcsKeys
from holdfast.model.errors import ConfigurationError, StoredStateError
from holdfast.model.event import ChainHead, Event


@dataclass(frozen=True, slots=True)
class EventLogVerification:
    """Every writer's chain, and what could not be read at all (names of keys, or lines of a file)."""

    chains: tuple[ChainReport, ...]
    unreadable: tuple[str, ...] = ()

    @property
    def intact(self) -> bool:
        """Whether nothing speaks against any of it."""
        return not self.unreadable and all(chain.is_intact for chain in self.chains)


async def verify_cluster(cluster: ClusterClient) -> EventLogVerification:
    """Check what the store has, against its own ends and what the agents remember; raises StoreUnavailable."""
    agent_events = await read_agent_events(cluster)  # first: what they remember must be in the store then
    keys = DcsKeys(cluster.name)
    records = (await cluster.dcs().list(keys.event_log_prefix)).entries
    heads, bad_heads = _parse_heads(records, keys.event_heads)
    bases, bad_bases = _parse_heads(records, keys.event_bases)
    raw = ((entry.key, entry.value) for entry in records if entry.key.startswith(keys.events))
    entries, unreadable = _parse_entries(raw)
    chains = verify_chains(entries, ChainBounds(heads, bases), agent_events)
    return EventLogVerification(chains, (*bad_heads, *bad_bases, *unreadable))


def verify_file(path: Path) -> EventLogVerification:
    """Check an exported file, lines of JSON or one list; raises ConfigurationError if it cannot be read."""
    try:
        text = path.read_text()
    except (OSError, UnicodeDecodeError) as error:
        raise ConfigurationError(f"--file {path}: cannot be read ({error})") from error
    lines: Iterable[tuple[str, str]]
    if text.lstrip().startswith("["):
        try:
            lines = ((f"item {n}", json.dumps(item)) for n, item in enumerate(json.loads(text), 1))
        except ValueError as error:
            raise ConfigurationError(f"--file {path}: begins like a JSON list, and is none ({error})") from error
    else:
        lines = ((f"line {n}", line) for n, line in enumerate(text.splitlines(), 1) if line.strip())
    entries, unreadable = _parse_entries(lines)
    if not entries and not unreadable:
        raise ConfigurationError(f"--file {path}: has no entries: `holdfast incident export` writes such files")
    return EventLogVerification(verify_chains(entries), unreadable)


async def follow_events(cluster: ClusterClient) -> AsyncIterator[list[Event]]:
    """First all of the journal, then what is new, for ever; what nobody can read is passed over."""
    keys, seen = DcsKeys(cluster.name), set[str]()
    changes = cast("AsyncGenerator[WatchEvent, None]", cluster.dcs().watch(keys.events))
    async with contextlib.aclosing(changes):
        async for change in changes:
            records: tuple[interface.DcsEntry, ...] = ()
            if isinstance(change, KeyPut):
                records = (change.entry,)
            elif isinstance(change, WatchResync):
                records = change.snapshot.entries
            entries, _ = _parse_entries((entry.key, entry.value) for entry in records if entry.key not in seen)
            if isinstance(change, WatchResync):
                seen.clear()
            seen.update(entry.key for entry in records)
            yield sort_causally(entry.event for entry in entries)


async def wait_for_events(cluster: ClusterClient, *, max_interval_s: float) -> AsyncIterator[None]:
    """Once now, then whenever the journal has grown or so much time is over."""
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
        watcher.cancel()
        await asyncio.gather(watcher, return_exceptions=True)


def _parse_heads(records: Iterable[interface.DcsEntry], prefix: str) -> tuple[dict[str, ChainHead], tuple[str, ...]]:
    heads, unreadable = {}, []
    for entry in records:
        if entry.key.startswith(prefix):
            try:
                heads[entry.key.removeprefix(prefix)] = ChainHead.from_json(entry.value)
            except StoredStateError:
                unreadable.append(entry.key)
    return heads, tuple(unreadable)


def _parse_entries(named: Iterable[tuple[str, bytes | str]]) -> tuple[list[ChainEntry], tuple[str, ...]]:
    entries, unreadable = [], []
    for name, raw in named:
        try:
            entries.append(ChainEntry.parse(raw))
        except StoredStateError:
            unreadable.append(name)
    return entries, tuple(unreadable)
