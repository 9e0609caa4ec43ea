"""The records of suspects in the store: heard by all proxies, changed by any of them."""

from __future__ import annotations

import asyncio
from collections import deque

import structlog

from holdfast.model.crash import CrashReport
from holdfast.model.errors import RegisterError, StoreUnavailable
from holdfast.model.keys import Keys
from holdfast.model.suspect import Suspect
from holdfast.model.timeouts import Timeouts
from holdfast.proxy.quarantine import Change, Quarantine
from holdfast.store.contract import ABSENT, Deleted, Entry, Put, Resync, Store
from holdfast.store.contract import Change as StoreChange

log = structlog.get_logger(__name__)


class SuspectRecords:
    """Brings changes to the store in the background, one after the other, and those of others to the quarantine."""

    def __init__(self, store: Store, keys: Keys, timeouts: Timeouts) -> None:
        self._store = store
        self._prefix = keys.suspects
        self._crashes = keys.crashes
        self._timeouts = timeouts
        self._changes: deque[tuple[str, Change]] = deque()
        self._something = asyncio.Event()

    def update(self, key: str, change: Change) -> None:
        """Change a record; returns at once."""
        self._changes.append((key, change))
        self._something.set()

    def hear(self, change: StoreChange, quarantine: Quarantine) -> None:
        """Pass on what the store says of suspects."""
        match change:
            case Put(entry) if entry.key.startswith(self._prefix):
                suspect = _read(entry)
                if suspect is not None:
                    quarantine.heard(self._with_ours(suspect.id, suspect) or suspect)
            case Deleted(key) if key.startswith(self._prefix):
                quarantine.forgotten(key.removeprefix(self._prefix))
            case Resync(snapshot):
                read = [_read(entry) for entry in snapshot.entries if entry.key.startswith(self._prefix)]
                known = {suspect.id: suspect for suspect in read if suspect is not None}
                keys = {*known, *(key for key, _ in self._changes)}
                quarantine.are(s for key in keys if (s := self._with_ours(key, known.get(key))) is not None)
                for entry in snapshot.entries:
                    self._forward_crash(entry, quarantine, is_recent=False)
            case Put(entry):
                self._forward_crash(entry, quarantine, is_recent=True)
            case _:
                pass

    def _forward_crash(self, entry: Entry, quarantine: Quarantine, *, is_recent: bool) -> None:
        if entry.key.startswith(self._crashes):
            try:
                quarantine.crashed(CrashReport.from_json(entry.value), is_recent=is_recent)
            except RegisterError as error:
                log.error("store.unreadable", key=entry.key, error=str(error))

    def _with_ours(self, key: str, suspect: Suspect | None) -> Suspect | None:
        """A record with the changes that are not in the store yet."""
        for changed, change in self._changes:
            if changed == key:
                suspect = change(suspect)
        return suspect

    async def run(self) -> None:
        """Write changes to the DCS until cancelled, retrying while it is unavailable."""
        while True:
            await self._something.wait()
            self._something.clear()
            while self._changes:
                try:
                    await self._write(*self._changes[0])
                except StoreUnavailable:
                    await asyncio.sleep(self._timeouts.retry_min_ms / 1000)
                else:
                    self._changes.popleft()

    async def _write(self, key: str, change: Change) -> None:
        name = f"{self._prefix}{key}"
        while True:
            entry = await self._store.get(name)
            before = _read(entry) if entry is not None else None
            after = change(before)
            if after is None and entry is not None:
                await self._store.delete(name)
            if after is None or after == before:
                return
            revision = entry.revision if entry is not None else ABSENT
            if await self._store.compare_and_swap(name, after.to_json(), revision) is not None:
                return


def _read(entry: Entry) -> Suspect | None:
    try:
        return Suspect.from_json(entry.value)
    except RegisterError as error:
        log.error("store.unreadable", key=entry.key, error=str(error))
        return None
