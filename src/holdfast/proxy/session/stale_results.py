"""Older answers in a session's place in the protocol: kept on the fast way, given where the database cannot be asked.

That is while no server is to be had, and where a statement would be refused: because its class is shed, or it waited in
vain. Never in a transaction, never to another user, and only to whole batches of a common kind (`wire.flight`).
"""

from __future__ import annotations

from typing import TYPE_CHECKING, Final

from holdfast.pgwire import messages as m
from holdfast.pgwire.startup import StartupMessage
from holdfast.proxy.endpoint.endpoint import Endpoint
from holdfast.proxy.pool.pool import PoolKey
from holdfast.proxy.pool.registry import make_pool_key
from holdfast.proxy.protocol.fast_batch import FastBatch
from holdfast.proxy.protocol.proxy_commands import get_wait_for_token
from holdfast.proxy.protocol.stale_reads import READY_BYTES, build_cache_key
from holdfast.proxy.reads.stale_cache import ResultRecorder
from holdfast.proxy.session.fast_path import FastPath

if TYPE_CHECKING:
    from collections.abc import Hashable

    from holdfast.proxy.client import ProxyClient

_UNAVAILABLE_SQLSTATES: Final = ("53", "57P03")
"""Beginnings of the SQLSTATEs of refusals after which an older answer is welcome; not of a cancel."""


class StaleCachePath(FastPath):
    """What a session keeps and is given of older answers."""

    __slots__ = ("_pool_key",)

    def __init__(self, client: ProxyClient, endpoint: Endpoint, login: StartupMessage) -> None:
        super().__init__(client, endpoint, login)
        self._pool_key: PoolKey = make_pool_key(login.user, login.database, login.parameters.items())

    def _start_recording_result(self) -> ResultRecorder | None:
        cache = self.endpoint.stale_cache
        if cache.get_max_age_s(self._fast_batch.text) is None:
            return None
        cache_key = self._build_cache_key(self._fast_batch)
        return None if cache_key is None else ResultRecorder(cache, cache_key)

    def _build_cache_key(self, batch: FastBatch) -> tuple[Hashable, ...] | None:
        query_key = build_cache_key(batch, self._state.prepared)
        shape = self._state.shapes.get(batch.name) if batch.bind_end and not batch.parse_end else None
        return None if query_key is None else (self._pool_key, self._state.settings_key, query_key, shape)

    def _try_serve_stale(self, data: bytes) -> bool:
        is_quiet = self._is_unblocked() and self._client_parser.is_empty and self._replies.is_between_messages
        if not is_quiet or self._permit.is_admitted or not self.endpoint.is_unreachable():
            return False
        result = self._find_stale_result(data)
        if result is None:
            return False
        self._client.write(result)
        return True

    def _find_stale_fallback(self, report: m.ErrorReport, batch: bytes) -> bytes | None:
        """What is said in place of a refusal, up to the ReadyForQuery; ``batch`` is all that was sent."""
        if not self.endpoint.stale_cache.is_enabled or not report.sqlstate.startswith(_UNAVAILABLE_SQLSTATES):
            return None
        result = self._find_stale_result(batch)
        return None if result is None else result[:-READY_BYTES]

    def _find_stale_result(self, data: bytes) -> bytes | None:
        state, response_queue, batch = self._state, self._response_queue, FastBatch()
        if state.pins or response_queue.status != m.IDLE or not response_queue.is_between_statements:
            return None
        if get_wait_for_token(state.proxy_settings, self._login.parameters) is not None:
            return None  # a cached result may be older than the token
        if not batch.try_begin(data, self._requests.texts) or (batch.parse_end and self.server is not None):
            return None  # the unnamed statement would not be on the server that is there
        tolerance_s = self.endpoint.stale_cache.get_max_age_s(batch.text)
        cache_key = self._build_cache_key(batch)
        if tolerance_s is None or cache_key is None:
            return None
        result = self.endpoint.stale_cache.find(cache_key, tolerance_s)
        if result is not None:
            self.record_bypassed_batch(batch)
        return result

    def record_bypassed_batch(self, batch: FastBatch) -> None:
        """The session's server knows nothing of this batch: what became of the client's unnamed statement."""
        if batch.bind_end and not batch.parse_end:
            return
        if batch.parse_end:
            self._requests.texts[batch.name] = batch.sql
            self._state.add_prepared(batch.name, batch.data[: batch.parse_end])
        else:
            self._state.remove_prepared(b"")
        if self._pool_handle is not None:
            self._pool_handle.names.record_external_batch(batch)
