"""Verification of the event log's hash chains, and streaming of new events."""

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
from holdfast.core.model.dcs_keys import DcsKeys
from holdfast.core.model.errors import ConfigurationError, StoredStateError
from holdfast.core.model.event import ChainHead, Event
from holdfast.dcs import interface
from holdfast.dcs.hash_chain import ChainBounds, ChainEntry, ChainReport, verify_chains
from holdfast.dcs.hlc import sort_causally
from holdfast.dcs.interface import KeyPut, WatchEvent, WatchResync
from holdfast.system.tasks import cancel_and_wait


@dataclass(frozen=True, slots=True)
class EventLogVerification:
    """Verification result for each writer's chain. ``unreadable`` names the keys or lines that could not be parsed."""

    chains: tuple[ChainReport, ...]
    unreadable: tuple[str, ...] = ()

    @property
    def intact(self) -> bool:
        return not self.unreadable and all(chain.is_intact for chain in self.chains)


async def verify_cluster(cluster: ClusterClient) -> EventLogVerification:
    """Verify the event log in the DCS against its chain heads and the agents' copies. Raises `DcsUnavailableError`."""
    agent_events = await read_agent_events(cluster)  # read first, so that the DCS listing is at least as new
    keys = DcsKeys(cluster.name)
    records = (await cluster.dcs().list(keys.event_log_prefix)).entries
    heads, bad_heads = _parse_heads(records, keys.event_heads)
    bases, bad_bases = _parse_heads(records, keys.event_bases)
    raw = ((entry.key, entry.value) for entry in records if entry.key.startswith(keys.events))
    entries, unreadable = _parse_entries(raw)
    chains = verify_chains(entries, ChainBounds(heads, bases), agent_events)
    return EventLogVerification(chains, (*bad_heads, *bad_bases, *unreadable))


def verify_file(path: Path) -> EventLogVerification:
    """Verify an export in JSON Lines or JSON array format. Raises `ConfigurationError` if it cannot be read."""
    try:
        text = path.read_text()
    except (OSError, UnicodeDecodeError) as error:
        raise ConfigurationError(f"--file {path}: could not read file: {error}") from error
    lines: Iterable[tuple[str, str]]
    if text.lstrip().startswith("["):
        try:
            lines = ((f"item {n}", json.dumps(item)) for n, item in enumerate(json.loads(text), 1))
        except ValueError as error:
            raise ConfigurationError(f"--file {path}: invalid JSON array: {error}") from error
    else:
        lines = ((f"line {n}", line) for n, line in enumerate(text.splitlines(), 1) if line.strip())
    entries, unreadable = _parse_entries(lines)
    if not entries and not unreadable:
        raise ConfigurationError(f"--file {path}: no events found. Use `holdfast incident export`")
    return EventLogVerification(verify_chains(entries), unreadable)


async def follow_events(cluster: ClusterClient) -> AsyncIterator[list[Event]]:
    """Yield the existing events, then each batch of new ones, indefinitely. Unparsable entries are skipped."""
    keys = DcsKeys(cluster.name)
    seen = set[str]()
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


def _parse_heads(records: Iterable[interface.DcsEntry], prefix: str) -> tuple[dict[str, ChainHead], tuple[str, ...]]:
    heads = {}
    unreadable = []
    for entry in records:
        if entry.key.startswith(prefix):
            try:
                heads[entry.key.removeprefix(prefix)] = ChainHead.from_json(entry.value)
            except StoredStateError:
                unreadable.append(entry.key)
    return heads, tuple(unreadable)


def _parse_entries(named: Iterable[tuple[str, bytes | str]]) -> tuple[list[ChainEntry], tuple[str, ...]]:
    entries = []
    unreadable = []
    for name, raw in named:
        try:
            entries.append(ChainEntry.parse(raw))
        except StoredStateError:
            unreadable.append(name)
    return entries, tuple(unreadable)
