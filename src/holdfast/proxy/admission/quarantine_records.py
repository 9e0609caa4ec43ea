"""Replication of quarantine records among proxies through the DCS."""

from __future__ import annotations

import asyncio
from collections import deque

import structlog

from holdfast.core.config.timeouts import Timeouts
from holdfast.core.model.crash import CrashReport
from holdfast.core.model.dcs_keys import DcsKeys, split_scope
from holdfast.core.model.errors import DcsUnavailableError, HostEnvironmentError, StoredStateError
from holdfast.core.model.quarantine import QuarantinedQuery
from holdfast.dcs.interface import ABSENT_REVISION, Dcs, DcsEntry, KeyDeleted, KeyPut, WatchResync
from holdfast.dcs.interface import WatchEvent as StoreChange
from holdfast.proxy.admission.quarantine import Quarantine, QuarantineChange
from holdfast.system import schedule

log = structlog.get_logger(__name__)


class QuarantineRecords:
    """Writer of local changes to the DCS, in order, and reader of other proxies' changes and of crash reports.

    A sidecar writes records in its ``scope``, and only its instances apply those.
    """

    def __init__(self, dcs: Dcs, keys: DcsKeys, timeouts: Timeouts, scope: str = "") -> None:
        self._dcs = dcs
        self._prefix = keys.quarantined_queries
        self._scope = scope
        self._stored: dict[str, QuarantinedQuery] = {}
        """By scope and ID."""
        self._crashes_prefix = keys.crashes
        self._timeouts = timeouts
        self._pending_changes: deque[tuple[str, QuarantineChange]] = deque()
        self._has_changes = asyncio.Event()

    def update(self, key: str, change: QuarantineChange) -> None:
        """Queue a change for writing in the background."""
        self._pending_changes.append((key, change))
        self._has_changes.set()

    def apply_dcs_change(self, change: StoreChange, quarantine: Quarantine) -> None:
        match change:
            case KeyPut(entry) if entry.key.startswith(self._prefix):
                self._update(entry.key, entry, quarantine)
            case KeyDeleted(key) if key.startswith(self._prefix):
                self._update(key, None, quarantine)
            case WatchResync(snapshot):
                self._stored.clear()
                keys = {self._store(e.key, e) for e in snapshot.entries if e.key.startswith(self._prefix)}
                keys.update(key for key, _ in self._pending_changes)
                quarantine.replace_queries(filter(None, map(self._select, filter(None, keys))))
                for entry in snapshot.entries:
                    self._forward_crash(entry, quarantine, is_recent=False)
            case KeyPut(entry):
                self._forward_crash(entry, quarantine, is_recent=True)
            case _:
                pass

    def _update(self, name: str, entry: DcsEntry | None, quarantine: Quarantine) -> None:
        if (key := self._store(name, entry)) is None:
            return
        if (query := self._select(key)) is None:
            quarantine.remove_query(key)
        else:
            quarantine.put_query(query)

    def _store(self, name: str, entry: DcsEntry | None) -> str | None:
        """Store or forget a record, and return its ID, unless it is unreadable or belongs to another sidecar."""
        scope, key = split_scope(name.removeprefix(self._prefix))
        if scope not in ("", self._scope):
            return None
        if entry is None:
            self._stored.pop(scope + key, None)
        elif query := _parse_record(entry):
            self._stored[scope + key] = query
        else:
            return None
        return key

    def _forward_crash(self, entry: DcsEntry, quarantine: Quarantine, *, is_recent: bool) -> None:
        if entry.key.startswith(self._crashes_prefix):
            try:
                quarantine.on_crash_report(CrashReport.from_json(entry.value), is_recent=is_recent)
            except StoredStateError as error:
                log.error("dcs.unreadable", key=entry.key, error=str(error))

    def _select(self, key: str) -> QuarantinedQuery | None:
        """Return an operator's ban or else the newest record, with the unwritten local changes applied."""
        stored = filter(None, map(self._stored.get, (key, self._scope + key)))
        query = max(stored, key=lambda each: (each.is_permanent, each.at_ms), default=None)
        for changed_key, change in self._pending_changes:
            if changed_key == key:
                query = change(query)
        return query

    async def run(self) -> None:
        """Write changes to the DCS until cancelled, retrying while it is unavailable."""
        while True:
            await self._has_changes.wait()
            self._has_changes.clear()
            while self._pending_changes:
                try:
                    await self._write(*self._pending_changes[0])
                except DcsUnavailableError:
                    await schedule.back_off(self._timeouts.min_retry_delay_ms / 1000)
                    continue
                except HostEnvironmentError as error:
                    log.error("quarantine.record_refused", error=str(error))
                self._pending_changes.popleft()

    async def _write(self, key: str, change: QuarantineChange) -> None:
        name = f"{self._prefix}{self._scope}{key}"
        while True:
            entry = await self._dcs.get(name)
            before = _parse_record(entry) if entry is not None else None
            after = change(before)
            if after is None and entry is not None:
                await self._dcs.delete(name)
            if after is None or after == before:
                return
            revision = entry.revision if entry is not None else ABSENT_REVISION
            if await self._dcs.compare_and_swap(name, after.to_json(), revision) is not None:
                return


def _parse_record(entry: DcsEntry) -> QuarantinedQuery | None:
    try:
        return QuarantinedQuery.from_json(entry.value)
    except StoredStateError as error:
        log.error("dcs.unreadable", key=entry.key, error=str(error))
        return None
