"""A watch on etcd that survives whatever happens to the endpoints, and says so when history was lost."""

from __future__ import annotations

import asyncio
from base64 import b64decode, b64encode
from collections.abc import AsyncIterator
from dataclasses import dataclass
from enum import Enum, auto

import structlog

from holdfast.config.timeouts import Timeouts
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
from holdfast.model.errors import DcsUnavailableError

_log = structlog.get_logger(__name__)


@dataclass(frozen=True, slots=True)
class WatchCheckpoint:
    """The last thing seen. If etcd does not remember it just so, its history is not the one that we have followed.

    That is how a store restored from a backup is noticed, also when it has been written to since: at ``revision``,
    ``key`` must have been ``entry`` (None: not there). Without ``key`` nothing at all was there.
    """

    revision: int
    key: str | None
    entry: DcsEntry | None


@dataclass(frozen=True, slots=True)
class CatchUpTarget:
    """How far a watch must have come to be live.

    Below 3.4.25 and 3.5.8 an answer about progress may overtake changes that are still to come (up to 0.1 s after the
    watch was resumed). So if there are such ``pending`` changes, only a message that brings changes counts, and it
    must bring the newest one, of ``newest``.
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
    """One watch below one prefix."""

    def __init__(self, gateway: EtcdGateway, prefix: str, timeouts: Timeouts) -> None:
        self._gateway = gateway
        self._prefix = prefix
        self._timeout_s = timeouts.dcs_watch_timeout_ms / 1000
        self._retry_s = timeouts.dcs_retry_interval_ms / 1000
        self._checkpoint: WatchCheckpoint | None = None
        self._target = CatchUpTarget(0)
        self._state = _WatchState.UNKNOWN

    async def changes(self) -> AsyncIterator[WatchEvent]:
        """All changes, until the gateway is closed. See `Store.watch`.

        Raises ConfigurationError or EnvironmentFault if a setting or the server is wrong from the start.
        """
        while not self._gateway.closed:
            try:
                snapshot = await self._resume_or_resync()
                if snapshot is not None:
                    yield WatchResync(snapshot)
                async with self._gateway.stream("/v3/watch", self._build_request()) as stream:
                    while (changes := await self._receive(stream)) is not None:
                        for change in changes:
                            yield change
            except (DcsUnavailableError, StreamBrokenError, EtcdRejectedError) as error:
                if self._gateway.closed:
                    return
                previous_state, self._state = self._state, _WatchState.DOWN
                if previous_state is not _WatchState.DOWN:
                    _log.warning("dcs.watch_broken", prefix=self._prefix, reason=str(error))
                    yield WatchDisconnected(str(error))
                if previous_state is not _WatchState.LIVE:
                    await asyncio.sleep(self._retry_s)

    async def _resume_or_resync(self) -> DcsSnapshot | None:
        """A fresh list, or None if what was seen so far can be continued. Linearizable: never from a member behind."""
        if self._checkpoint is not None:
            target = await self._find_resume_target(self._checkpoint)
            if target is not None:
                self._target = target
                return None
        snapshot = await read_prefix(self._gateway, self._prefix)
        newest = max(snapshot.entries, key=lambda entry: entry.revision, default=None)
        self._checkpoint = WatchCheckpoint(snapshot.revision, newest.key if newest else None, newest)
        self._target = CatchUpTarget(snapshot.revision)
        return snapshot

    async def _find_resume_target(self, checkpoint: WatchCheckpoint) -> CatchUpTarget | None:
        """What is to be caught up with; None if it is another history or the anchor has been compacted away."""
        prefix_range = build_key_range(self._prefix)
        at_checkpoint = {"revision": str(checkpoint.revision), "limit": "1"}
        checkpoint_range = prefix_range if checkpoint.key is None else {"key": encode(checkpoint.key)}
        try:
            checkpoint_response = await self._gateway.call("/v3/kv/range", {**checkpoint_range, **at_checkpoint})
            before = await self._gateway.call("/v3/kv/range", {**prefix_range, **at_checkpoint, "count_only": True})
        except EtcdRejectedError as rejection:
            if rejection.code != OUT_OF_RANGE:  # compacted, or a revision that etcd has not reached (any more)
                raise
            _log.warning("dcs.history_lost", prefix=self._prefix, reason=rejection.message)
            return None
        if next(iter(parse_entries(checkpoint_response.body)), None) != checkpoint.entry:
            _log.warning("dcs.history_lost", prefix=self._prefix, reason="another history: restored from a backup?")
            return None
        current = await self._gateway.call("/v3/kv/range", {**prefix_range, **_NEWEST})
        newest = max((entry.revision for entry in parse_entries(current.body)), default=0)
        pending = newest > checkpoint.revision or before.body.get("count") != current.body.get("count")
        return CatchUpTarget(current.revision, pending, newest)

    def _build_request(self) -> JsonObject:
        assert self._checkpoint is not None
        start = str(self._checkpoint.revision + 1)
        return {"create_request": {**build_key_range(self._prefix), "start_revision": start, "progress_notify": True}}

    async def _receive(self, stream: GatewayStream) -> list[WatchEvent] | None:
        """The changes of the next message (often none); None when etcd cancelled the watch. Raises StreamBroken."""
        deadline = asyncio.get_running_loop().time() + self._timeout_s
        while True:
            pause_s = self._timeout_s / 3 if self._state is _WatchState.LIVE else self._retry_s
            message = await stream.receive(pause_s)
            if message is not None:
                break
            if asyncio.get_running_loop().time() >= deadline:
                raise StreamBrokenError(f"{stream.endpoint}: silent for {self._timeout_s * 1000:.0f} ms")
            stream.send({"progress_request": {}})
        if message.get("canceled"):
            if int(message.get("compact_revision", 0)) == 0:
                raise StreamBrokenError(f"{stream.endpoint}: {message.get('cancel_reason', 'watch cancelled')}")
            self._checkpoint = None
            return None
        if message.get("created"):
            stream.send({"progress_request": {}})
            return []
        changes = [self._apply_event(event) for event in message.get("events", ())]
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


async def read_prefix(gateway: EtcdGateway, prefix: str) -> DcsSnapshot:
    """All below a prefix at one revision."""
    response = await gateway.call("/v3/kv/range", build_key_range(prefix))
    return DcsSnapshot(parse_entries(response.body), response.revision)


def encode(text: str | bytes) -> str:
    """Bytes as the gateway wants them."""
    return b64encode(text.encode() if isinstance(text, str) else text).decode("ascii")


def build_key_range(prefix: str) -> JsonObject:
    """The keys below a prefix, as etcd says it; the empty prefix is everything."""
    raw = prefix.encode()
    if not raw:
        return {"key": encode(b"\0"), "range_end": encode(b"\0")}
    # UTF-8 has no byte 0xff, so that the last one can always be raised
    return {"key": encode(raw), "range_end": encode(raw[:-1] + bytes([raw[-1] + 1]))}


def parse_entry(kv: JsonObject) -> DcsEntry:
    """One key as the gateway shows it. Empty fields are left out there."""
    value = b64decode(kv.get("value", ""))
    return DcsEntry(b64decode(kv["key"]).decode(errors="surrogateescape"), value, int(kv.get("mod_revision", 0)))


def parse_entries(response: JsonObject) -> tuple[DcsEntry, ...]:
    """The keys in the answer to a range request."""
    return tuple(parse_entry(kv) for kv in response.get("kvs", ()))
