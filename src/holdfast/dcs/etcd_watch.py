"""An etcd watch that resumes after endpoint failures and detects lost history."""

import asyncio
from base64 import b64decode, b64encode
from collections.abc import AsyncIterator
from dataclasses import dataclass
from enum import Enum, auto

import structlog

from holdfast.core.config.timeouts import Timeouts
from holdfast.core.model.deadline import Backoff
from holdfast.core.model.errors import DcsUnavailableError
from holdfast.dcs.etcd_gateway import (
    OUT_OF_RANGE,
    EtcdGateway,
    EtcdRejectedError,
    GatewayStream,
    JsonObject,
    StreamBrokenError,
)
from holdfast.dcs.interface import (
    DcsEntry,
    DcsSnapshot,
    KeyDeleted,
    KeyPut,
    WatchConnected,
    WatchDisconnected,
    WatchEvent,
    WatchResync,
)
from holdfast.system import schedule, systemd
from holdfast.system.waiting import Wait

_log = structlog.get_logger(__name__)


@dataclass(frozen=True, slots=True)
class WatchCheckpoint:
    """The last change seen: at ``revision``, ``key`` had ``entry`` (None if deleted; no key if the prefix was empty).

    If etcd disagrees, it was restored from a backup. This is detected even after new writes.
    """

    revision: int
    key: str | None
    entry: DcsEntry | None


@dataclass(frozen=True, slots=True)
class CatchUpTarget:
    """Revision that a resumed watch must reach to be live.

    Before etcd 3.4.25 and 3.5.8, a progress notification can overtake events for up to 0.1 s. With pending changes, the
    watch is therefore live only after it has delivered ``newest_revision``.
    """

    revision: int
    has_pending_changes: bool = False
    newest_revision: int = 0


class _WatchState(Enum):
    UNKNOWN = auto()
    LIVE = auto()
    DOWN = auto()


_NEWEST = {"sort_target": "MOD", "sort_order": "DESCEND", "limit": "1", "keys_only": True}


class EtcdWatch:
    """Watch of one key prefix, optionally only up to the key ``end``."""

    def __init__(self, gateway: EtcdGateway, prefix: str, end: str | None, timeouts: Timeouts) -> None:
        self._gateway = gateway
        self._prefix = prefix
        self._range = build_key_range(prefix, end)
        self._timeout_s = timeouts.dcs_watch_timeout_ms / 1000
        self._silence_timeout = Backoff(self._timeout_s, max_factor=4)
        self._retry_s = timeouts.dcs_retry_interval_ms / 1000
        self._checkpoint: WatchCheckpoint | None = None
        self._target = CatchUpTarget(0)
        self._state = _WatchState.UNKNOWN
        self._wait_log_interval_s = timeouts.dcs_wait_log_interval_ms / 1000
        self._next_wait_log_s = 0.0

    async def changes(self) -> AsyncIterator[WatchEvent]:
        """Yield changes as `Dcs.watch` does, until the gateway is closed."""
        while not self._gateway.closed:
            try:
                snapshot = await self._resume_or_resync()
                if snapshot is not None:
                    yield WatchResync(snapshot)
                async with self._gateway.stream("/v3/watch", self._build_request()) as stream:
                    while (changes := await self._receive(stream)) is not None:
                        for change in changes:
                            yield change
                        if self._state is _WatchState.LIVE and self._gateway.should_leave(stream.endpoint):
                            break
            except (DcsUnavailableError, StreamBrokenError, EtcdRejectedError) as error:
                if self._gateway.closed:
                    return
                if self._checkpoint is None:
                    self._report_waiting(str(error))
                previous_state = self._state
                self._state = _WatchState.DOWN
                if previous_state is not _WatchState.DOWN:
                    _log.warning("dcs.watch_broken", prefix=self._prefix, reason=str(error))
                    yield WatchDisconnected(str(error))
                if previous_state is not _WatchState.LIVE:
                    await schedule.back_off(self._retry_s)

    def _report_waiting(self, reason: str) -> None:
        now_s = asyncio.get_running_loop().time()
        if now_s >= self._next_wait_log_s:
            self._next_wait_log_s = now_s + self._wait_log_interval_s
            _log.warning("dcs.waiting", reason=reason, hint="Start etcd, or correct dcs.endpoints.")
            systemd.set_status(f"waiting for etcd: {reason}")

    async def _resume_or_resync(self) -> DcsSnapshot | None:
        """Return a new snapshot, or None if the watch can resume. The reads are linearizable."""
        if self._checkpoint is not None:
            target = await self._find_resume_target(self._checkpoint)
            if target is not None:
                self._target = target
                return None
        snapshot = await read_range(self._gateway, self._range)
        newest = max(snapshot.entries, key=lambda entry: entry.revision, default=None)
        self._checkpoint = WatchCheckpoint(snapshot.revision, newest.key if newest else None, newest)
        self._target = CatchUpTarget(snapshot.revision)
        return snapshot

    async def _find_resume_target(self, checkpoint: WatchCheckpoint) -> CatchUpTarget | None:
        """Return None if the checkpoint has been compacted or is not in etcd's history."""
        at_checkpoint = {"revision": str(checkpoint.revision), "limit": "1"}
        try:
            is_in_history = await self._is_in_history(checkpoint)
            before = await self._gateway.call("/v3/kv/range", {**self._range, **at_checkpoint, "count_only": True})
        except EtcdRejectedError as rejection:
            if rejection.code != OUT_OF_RANGE:  # compacted, or a future revision after a restore
                raise
            _log.warning("dcs.history_lost", prefix=self._prefix, reason=rejection.message)
            return None
        if not is_in_history:
            _log.warning("dcs.history_lost", prefix=self._prefix, reason="history differs; etcd may have been restored")
            return None
        current = await self._gateway.call("/v3/kv/range", {**self._range, **_NEWEST})
        newest = max((entry.revision for entry in parse_entries(current.body)), default=0)
        pending = newest > checkpoint.revision or before.body.get("count") != current.body.get("count")
        return CatchUpTarget(current.revision, pending, newest)

    async def _is_in_history(self, checkpoint: WatchCheckpoint) -> bool:
        if await self._read_entry(checkpoint.key, checkpoint.revision) != checkpoint.entry:
            return False
        if checkpoint.key is None or checkpoint.entry is not None:
            return True
        # Another history can lack a deleted key too, so the key must have been deleted in this very revision.
        return await self._read_entry(checkpoint.key, checkpoint.revision - 1) is not None

    async def _read_entry(self, key: str | None, revision: int) -> DcsEntry | None:
        """Return what ``key`` or, without one, the first key of the prefix had at ``revision``."""
        keys = self._range if key is None else {"key": encode(key)}
        response = await self._gateway.call("/v3/kv/range", {**keys, "revision": str(revision), "limit": "1"})
        return next(iter(parse_entries(response.body)), None)

    def _build_request(self) -> JsonObject:
        assert self._checkpoint is not None
        # Current releases of etcd answer no progress request until they have reached the start revision.
        start = str(self._checkpoint.revision)
        return {"create_request": {**self._range, "start_revision": start, "progress_notify": True}}

    async def _await_message(self, stream: GatewayStream) -> JsonObject:
        """Return the next message, and ask for one whenever etcd is silent; raise `StreamBrokenError`."""
        pause_s = self._timeout_s / 3 if self._state is _WatchState.LIVE else self._retry_s
        allowed_s = self._silence_timeout.current_s
        loop = asyncio.get_running_loop()
        started_s = loop.time()
        # Silence is normal until the first request, so the `Wait` need not wake the process to sample it.
        message = await stream.receive(pause_s)
        try:
            if message is None:
                async with Wait(allowed_s - pause_s):
                    while message is None:
                        stream.send({"progress_request": {}})
                        message = await stream.receive(pause_s)
        except TimeoutError:
            self._silence_timeout.record_timeout(allowed_s)
            raise StreamBrokenError(f"{stream.endpoint}: no message for {allowed_s * 1000:.0f} ms") from None
        self._silence_timeout.record_response(loop.time() - started_s)
        return message

    async def _receive(self, stream: GatewayStream) -> list[WatchEvent] | None:
        """Return the changes in the next message, or None after a compaction; raise `StreamBrokenError`."""
        message = await self._await_message(stream)
        if message.get("canceled"):
            if int(message.get("compact_revision", 0)) == 0:
                raise StreamBrokenError(f"{stream.endpoint}: {message.get('cancel_reason', 'watch cancelled')}")
            self._checkpoint = None
            return None
        if message.get("created"):
            stream.send({"progress_request": {}})
            return []
        assert self._checkpoint is not None
        events = [e for e in message.get("events", ()) if int(e["kv"]["mod_revision"]) > self._checkpoint.revision]
        changes = [self._apply_event(event) for event in events]
        revision = int(message.get("header", {}).get("revision", 0))
        if self._state is not _WatchState.LIVE and self._has_caught_up(revision, bool(changes)):
            self._state = _WatchState.LIVE
            changes.append(WatchConnected(revision))
        return changes

    def _has_caught_up(self, revision: int, changed: bool) -> bool:
        assert self._checkpoint is not None
        target = self._target
        if target.has_pending_changes and not (changed and self._checkpoint.revision >= target.newest_revision):
            return False
        return revision >= target.revision

    def _apply_event(self, event: JsonObject) -> WatchEvent:
        kv = event["kv"]
        entry = parse_entry(kv)
        if event.get("type") == "DELETE":
            self._checkpoint = WatchCheckpoint(entry.revision, entry.key, None)
            return KeyDeleted(entry.key, entry.revision)
        self._checkpoint = WatchCheckpoint(entry.revision, entry.key, entry)
        return KeyPut(entry)


async def read_range(gateway: EtcdGateway, key_range: JsonObject) -> DcsSnapshot:
    """Read a range from `build_key_range` at one revision. Raises like `EtcdGateway.call`."""
    response = await gateway.call("/v3/kv/range", key_range)
    return DcsSnapshot(parse_entries(response.body), response.revision)


def encode(text: str | bytes) -> str:
    """Return a key or a value in Base64, as the gateway requires."""
    return b64encode(text.encode(errors="surrogateescape") if isinstance(text, str) else text).decode("ascii")


def build_key_range(prefix: str, end: str | None = None) -> JsonObject:
    """Return etcd's key range for a prefix, or for its keys before ``end``. The empty prefix selects all keys."""
    if end is not None:
        return {"key": encode(prefix), "range_end": encode(end)}
    raw = prefix.encode()
    if not raw:
        return {"key": encode(b"\0"), "range_end": encode(b"\0")}
    # UTF-8 never contains 0xff, so the last byte can be incremented.
    return {"key": encode(raw), "range_end": encode(raw[:-1] + bytes([raw[-1] + 1]))}


def parse_entry(kv: JsonObject) -> DcsEntry:
    """Parse a key-value pair. The gateway omits empty fields."""
    value = b64decode(kv.get("value", ""))
    return DcsEntry(b64decode(kv["key"]).decode(errors="surrogateescape"), value, int(kv.get("mod_revision", 0)))


def parse_entries(response: JsonObject) -> tuple[DcsEntry, ...]:
    return tuple(parse_entry(kv) for kv in response.get("kvs", ()))
