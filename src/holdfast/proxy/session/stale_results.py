"""Stale results: responses that are recorded, to be served when the database is unavailable.

A cached result is served while no server is reachable, or instead of a rejection by admission control or a wait
timeout. It is served only for a complete `FastBatch`, never inside a transaction, and never to another user.
"""

from __future__ import annotations

from collections.abc import Hashable
from typing import Final

from holdfast.core.pgwire import messages as m
from holdfast.proxy.protocol.fast_batch import FastBatch
from holdfast.proxy.protocol.proxy_commands import get_wait_for_token
from holdfast.proxy.protocol.stale_result_options import build_cache_key
from holdfast.proxy.reads.stale_cache import ResultRecorder
from holdfast.proxy.session.exchange import Exchange
from holdfast.proxy.session.permits import Permits
from holdfast.proxy.session.server_links import ServerLinks

_UNAVAILABLE_SQLSTATES: Final = ("53", "57P03")
"""SQLSTATE prefixes of the rejections that a stale result may replace."""


class StaleResults:
    """A session's access to the stale result cache. It has no state, and is created for each use."""

    __slots__ = (
        "_exchange",
        "_links",
        "_permits",
    )

    def __init__(self, exchange: Exchange, links: ServerLinks, permits: Permits) -> None:
        self._exchange = exchange
        self._links = links
        self._permits = permits

    def start_recording(self, batch: FastBatch) -> ResultRecorder | None:
        """Return a recorder for the response to ``batch``, if that may be cached."""
        cache = self._links.endpoint.stale_cache
        if cache.get_max_age_s(batch.text) is None:
            return None
        cache_key = self._build_cache_key(batch)
        return None if cache_key is None else ResultRecorder(cache, cache_key)

    def start_recording_messages(self, data: bytes) -> ResultRecorder | None:
        """Call `start_recording` if ``data``, which an idle session sends on the general path, is a `FastBatch`."""
        batch = FastBatch()
        if self._exchange.state.pins or not batch.try_begin(data, self._exchange.requests.texts):
            return None
        return self.start_recording(batch)

    def _build_cache_key(self, batch: FastBatch) -> tuple[Hashable, ...] | None:
        query_key = build_cache_key(batch, self._exchange.state.prepared)
        shape = self._exchange.state.shapes.get(batch.name) if batch.bind_end and not batch.parse_end else None
        return (
            None if query_key is None else (self._links.pool_key, self._exchange.state.settings_key, query_key, shape)
        )

    def is_needed(self) -> bool:
        """Return whether no message is in transit and no server is reachable."""
        is_quiet = self._exchange.parser.is_empty and self._exchange.replies.is_between_messages
        return is_quiet and not self._permits.admission.is_admitted and self._links.endpoint.is_unreachable()

    @staticmethod
    def may_replace(report: m.ErrorReport) -> bool:
        """Return whether ``report`` says that the database is unavailable or overloaded."""
        return report.sqlstate.startswith(_UNAVAILABLE_SQLSTATES)

    def serve(self, data: bytes) -> bytes | None:
        """Return the cached response that the client must receive for the batch in ``data``, with ReadyForQuery."""
        state = self._exchange.state
        response_queue = self._exchange.queue
        batch = FastBatch()
        if state.pins or response_queue.status != m.IDLE or not response_queue.is_between_statements:
            return None
        if get_wait_for_token(state.proxy_settings, self._links.login.parameters) is not None:
            return None  # a cached result may be older than the token
        if not batch.try_begin(data, self._exchange.requests.texts) or (
            batch.parse_end and self._links.server is not None
        ):
            return None  # the attached server would lack the unnamed statement
        max_age_s = self._links.endpoint.stale_cache.get_max_age_s(batch.text)
        cache_key = self._build_cache_key(batch)
        if max_age_s is None or cache_key is None:
            return None
        result = self._links.endpoint.stale_cache.find(cache_key, max_age_s)
        if result is not None:
            self._links.record_bypassed_batch(batch)
        return result
