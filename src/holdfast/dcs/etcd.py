"""The implementation of `Dcs` on etcd's JSON gateway (etcd manual, "Why gRPC gateway")."""

import asyncio
import contextlib
import secrets
from collections import Counter
from collections.abc import AsyncGenerator, AsyncIterator
from dataclasses import replace
from typing import cast

import structlog

from holdfast.core.config.settings import DcsSettings
from holdfast.core.config.timeouts import Timeouts
from holdfast.core.model.dcs_keys import DcsKeys
from holdfast.core.model.errors import ConfigurationError, DcsUnavailableError, HostEnvironmentError, StoredStateError
from holdfast.core.model.etcd_facts import EtcdMember
from holdfast.core.model.event import Event, limit_detail
from holdfast.dcs.clock import HybridClock
from holdfast.dcs.etcd_gateway import (
    NOT_FOUND,
    RENEWAL_PATH,
    RESOURCE_EXHAUSTED,
    AuthDisabledError,
    EtcdGateway,
    EtcdRejectedError,
    EtcdResponse,
    JsonObject,
)
from holdfast.dcs.etcd_watch import EtcdWatch, build_key_range, encode, parse_entries, read_range
from holdfast.dcs.event_order import AppendNumbers, choose_partition, is_forged, observe_clocks
from holdfast.dcs.interface import (
    ABSENT_REVISION,
    MAX_EVENTS,
    DcsEntry,
    DcsLease,
    DcsSnapshot,
    KeyDeleted,
    KeyPut,
    LeaseExpiredError,
    WatchEvent,
    is_trim_due,
)

_TRIM_BATCH = 120
"""Deletions per transaction. etcd allows 128 operations."""

_log = structlog.get_logger(__name__)


async def build_dry_run_settings(settings: DcsSettings, cluster: str) -> DcsSettings:
    """Return settings with which a client reads etcd without acting on ``dcs.enable_auth``.

    They have no user if authentication is yet to be enabled. Raises the errors of `EtcdDcs.get`.
    """
    if not settings.enable_auth:
        return settings
    settings = settings.model_copy(
        update={"enable_auth": False, "reader_password_file": None, "proxy_password_file": None}
    )
    dcs = EtcdDcs(settings, cluster, Timeouts())
    try:
        await dcs.get(DcsKeys(cluster).cluster_state)
    except AuthDisabledError:
        return settings.model_copy(update={"user": None, "password_file": None})
    finally:
        await dcs.close()
    return settings


class EtcdDcs:
    """`Dcs` on etcd's JSON gateway.

    Until the first request has succeeded, all methods, including `watch`, raise `ConfigurationError` for a wrong
    setting and `HostEnvironmentError` for an unsupported etcd version.
    """

    def __init__(
        self,
        settings: DcsSettings,
        cluster: str,
        timeouts: Timeouts,
        *,
        max_events: int = MAX_EVENTS,
        owner: str | None = None,
    ) -> None:
        """Prepare a lazy connection; raise `ConfigurationError` for unusable files.

        With an ``owner``, every write also publishes the process's clock under that name.
        """
        self._max_events = max_events
        self._gateway = EtcdGateway(settings, timeouts, cluster)
        self._settings = settings
        self._checking_gateway: EtcdGateway | None = None
        self._timeouts = timeouts
        self._keys = DcsKeys(cluster)
        self._writer_id = secrets.token_hex(4)
        self._append_numbers = AppendNumbers()
        self._append_counts: Counter[str] = Counter()
        self._append_lock = asyncio.Lock()
        self._owner = owner
        self.clock = HybridClock()

    @property
    def members(self) -> tuple[EtcdMember, ...]:
        """The members at the last `refresh_members`. With ``dcs.managed``, a watch refreshes them too."""
        return self._gateway.members

    async def refresh_members(self) -> None:
        """Read etcd's member list into `members`. Raises like `get`."""
        try:
            await self._gateway.list_members()
        except EtcdRejectedError as error:
            raise _translate_error(error) from error

    async def check_endpoint(self, endpoint: str) -> None:
        """Read at ``endpoint`` through a new connection, with the present credentials. The caller sets the timeout."""
        if self._checking_gateway is None:  # a wrong password must not cost the other requests their valid token
            self._checking_gateway = EtcdGateway(self._settings, self._timeouts, reuses_connections=False)
        await self._checking_gateway.check_endpoint(endpoint, self._keys.cluster_state)

    async def server_version(self) -> str:
        """Return the etcd version, such as ``3.5.1``."""
        response = await self._call("/v3/kv/range", {"key": encode(self._keys.cluster_state), "count_only": True})
        return self._gateway.get_version(response.endpoint)

    async def get(self, key: str) -> DcsEntry | None:
        response = await self._call("/v3/kv/range", {"key": encode(key)})
        return next(iter(parse_entries(response.body)), None)

    async def list(self, prefix: str) -> DcsSnapshot:
        try:
            return await read_range(self._gateway, build_key_range(prefix))
        except EtcdRejectedError as error:
            raise _translate_error(error) from error

    async def put(self, key: str, value: bytes, lease: DcsLease | None = None) -> int:
        body = {"key": encode(key), "value": encode(value)}
        if lease is not None:
            body["lease"] = str(lease.id)
        if self._owner is None:
            return (await self._call("/v3/kv/put", body)).revision
        requests = [*self._build_clock_requests(), {"request_put": body}]
        return (await self._call("/v3/kv/txn", {"success": requests})).revision

    async def compare_and_swap(self, key: str, value: bytes, expected_revision: int) -> int | None:
        # etcd compares a missing key as revision 0, which is ABSENT_REVISION.
        body = _conditional_txn(
            _compare_revision(key, expected_revision), *self._build_clock_requests(), _put_request(key, value)
        )
        response = await self._call("/v3/kv/txn", body, idempotent=False)
        return response.revision if response.body.get("succeeded") else None

    async def delete(self, key: str) -> None:
        await self._call("/v3/kv/deleterange", {"key": encode(key)})

    async def delete_prefix(self, prefix: str) -> None:
        await self._call("/v3/kv/deleterange", build_key_range(prefix))

    async def grant_lease(self, ttl_s: int) -> DcsLease:
        response = await self._call("/v3/lease/grant", {"TTL": str(ttl_s)})
        return DcsLease(int(response.body["ID"]), int(response.body["TTL"]))

    async def keep_alive(self, lease: DcsLease) -> bool:
        response = await self._call(RENEWAL_PATH, {"ID": str(lease.id)})
        return int(response.body.get("TTL", 0)) > 0

    async def revoke_lease(self, lease: DcsLease) -> None:
        try:
            await self._gateway.call("/v3/lease/revoke", {"ID": str(lease.id)})
        except EtcdRejectedError as error:
            if error.code != NOT_FOUND:
                raise _translate_error(error) from error

    async def watch(self, prefix: str, end: str | None = None) -> AsyncIterator[WatchEvent]:
        self._gateway.follow_members()
        changes = cast("AsyncGenerator[WatchEvent]", EtcdWatch(self._gateway, prefix, end, self._timeouts).changes())
        proxy_prefixes = (*self._keys.list_proxy_prefixes(), self._keys.sidecars, self._keys.sidecar_events)
        async with contextlib.aclosing(changes):
            async for change in changes:
                if not _get_changed_key(change).startswith(proxy_prefixes):  # a proxy changes no member
                    self._gateway.follow_members()
                observe_clocks(self.clock, self._keys, change)
                yield change

    async def append_event(self, event: Event) -> None:
        """Write the event unless an earlier attempt has created its key."""
        prefix = choose_partition(self._keys, event)
        value = replace(event, detail=limit_detail(event.detail)).to_json()
        async with self._append_lock:
            number = self._append_numbers.assign(event)
            key = f"{prefix}{event.at_ms:015.0f}-{event.source}-{self._writer_id}-{number:08d}"
            body = _conditional_txn(_compare_revision(key, ABSENT_REVISION), _put_request(key, value))
            await self._call("/v3/kv/txn", body)
            self._append_numbers.acknowledge(event)
        self._append_counts[prefix] += 1
        if is_trim_due(self._append_counts[prefix]):
            await self._trim_event_log(prefix)

    async def read_events(self, limit: int = 1000) -> tuple[Event, ...]:
        """Order events by create revision, which does not depend on clocks."""
        if limit <= 0:
            return ()  # etcd treats 0 as unlimited
        options = _sort_options("DESCEND", limit)
        entries: list[DcsEntry] = []
        for prefix in self._keys.event_logs:
            response = await self._call("/v3/kv/range", {**build_key_range(prefix), **options})
            entries += parse_entries(response.body)
        events = []
        for entry in sorted(entries, key=lambda entry: entry.revision)[-limit:]:
            try:
                event = Event.from_json(entry.value)
            except StoredStateError as error:
                _log.warning("event_log.entry_unreadable", key=entry.key, reason=str(error))
                continue
            if is_forged(self._keys, entry.key, event):
                _log.warning("event_log.entry_unreadable", key=entry.key, reason="a proxy may not write this event")
                continue
            events.append(event)
        return tuple(events)

    async def close(self) -> None:
        await self._gateway.close()
        if self._checking_gateway is not None:
            await self._checking_gateway.close()

    async def _trim_event_log(self, prefix: str) -> None:
        """Delete the oldest events of a partition beyond the limit. A failure does not affect the new event."""
        keys = {"key": encode(f"{prefix}0"), "range_end": encode(f"{prefix}:")}  # the colon follows the digits
        try:
            counted = await self._call("/v3/kv/range", {**keys, "count_only": True})
            excess = int(counted.body.get("count", 0)) - self._max_events
            if excess <= 0:
                return
            # At a later revision, another process may have trimmed, and the oldest events would be ones to keep.
            body = {**keys, **_sort_options("ASCEND", excess), "revision": str(counted.revision)}
            oldest = parse_entries((await self._call("/v3/kv/range", body)).body)
            for batch in (oldest[i : i + _TRIM_BATCH] for i in range(0, len(oldest), _TRIM_BATCH)):
                requests = [{"request_delete_range": {"key": encode(entry.key)}} for entry in batch]
                await self._call("/v3/kv/txn", {"success": requests})
        except DcsUnavailableError as error:
            _log.info("event_log.trim_failed", reason=str(error))

    async def _call(self, path: str, body: JsonObject, *, idempotent: bool = True) -> EtcdResponse:
        try:
            return await self._gateway.call(path, body, idempotent=idempotent)
        except EtcdRejectedError as error:
            raise _translate_error(error) from error

    def _build_clock_requests(self) -> tuple[JsonObject, ...]:
        if self._owner is None:
            return ()
        return (_put_request(self._keys.clock(self._owner), str(self.clock.tick()).encode()),)


def _get_changed_key(change: WatchEvent) -> str:
    if isinstance(change, KeyPut):
        return change.entry.key
    return change.key if isinstance(change, KeyDeleted) else ""


def _compare_revision(key: str, revision: int) -> JsonObject:
    return {"key": encode(key), "target": "MOD", "result": "EQUAL", "mod_revision": str(revision)}


def _put_request(key: str, value: bytes) -> JsonObject:
    return {"request_put": {"key": encode(key), "value": encode(value)}}


def _conditional_txn(compare: JsonObject, *requests: JsonObject) -> JsonObject:
    return {"compare": [compare], "success": list(requests)}


def _sort_options(order: str, limit: int) -> JsonObject:
    return {"sort_target": "CREATE", "sort_order": order, "limit": str(limit)}


def _translate_error(error: EtcdRejectedError) -> DcsUnavailableError | HostEnvironmentError | ConfigurationError:
    """Translate a rejection; the request has had no effect."""
    if error.code == NOT_FOUND and "lease" in error.message:
        return LeaseExpiredError("the lease has expired: grant a new one")
    if "too large" in error.message or "larger than max" in error.message:
        return HostEnvironmentError(f"etcd refuses a value of this size (its --max-request-bytes): {error.message}")
    if error.code == RESOURCE_EXHAUSTED:
        return DcsUnavailableError(
            f"etcd refuses writes ({error.message}): if it is out of space, compact and defragment it, "
            "raise --quota-backend-bytes, then run `etcdctl alarm disarm`"
        )
    return DcsUnavailableError(f"etcd refuses: {error.message}")
