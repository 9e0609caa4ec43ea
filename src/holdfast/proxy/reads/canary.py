"""The share of the standby reads that a canary gets, and the measurement of reads while it runs."""

from __future__ import annotations

import random
import uuid
from collections import Counter
from collections.abc import Callable, Sequence
from typing import Final

import structlog

from holdfast.core.model.canary import FAILED_BUCKET, CanaryRoute, find_bucket
from holdfast.core.model.proxy_status import CanaryReadStatus
from holdfast.core.sql.fingerprint import fingerprint
from holdfast.proxy.pool.server_connection import ServerConnection

log = structlog.get_logger(__name__)

_SAMPLES_PER_S: Final = 500
"""Reads that are measured on the canary, and on the other standbys. It bounds the cost of fingerprints."""
_STATEMENTS_MAX: Final = 100
_OTHER_STATEMENTS: Final = "other"


class CanaryTraffic:
    """The state of one canary in one proxy."""

    def __init__(self, route: CanaryRoute) -> None:
        self.route = route
        self._series = uuid.uuid4().hex  # tells the command that a restarted proxy counts from zero
        self._counts: Counter[tuple[str, bool, int]] = Counter()
        self._fingerprints: set[str] = set()
        self._offered = [0, 0]
        self._sampling_rates = [1.0, 1.0]

    def takes_read(self) -> bool:
        return random.random() * 100 < self.route.share_percent

    def takes_connection(self, connections: Sequence[ServerConnection]) -> bool:
        """Return whether the read-only port's next connection, in addition to these, belongs on the canary."""
        return sum(map(self.is_on_canary, connections)) < self._compute_quota(len(connections) + 1)

    def list_misplaced(self, connections: Sequence[ServerConnection]) -> list[ServerConnection]:
        """Return the connections of the read-only port that must be opened again to reach the share."""
        own = [server for server in connections if self.is_on_canary(server)]
        missing = self._compute_quota(len(connections)) - len(own)
        return [s for s in connections if not self.is_on_canary(s)][:missing] if missing > 0 else own[:-missing]

    def _compute_quota(self, connection_count: int) -> int:
        return (connection_count * self.route.share_percent + 50) // 100

    def is_on_canary(self, server: ServerConnection) -> bool:
        return server.target.node == self.route.node and not server.target.is_primary

    def record(self, server: ServerConnection, read_sql: Callable[[], bytes], duration_s: float | None) -> None:
        """Count a read of a standby, or a random sample of them under load. ``duration_s`` is None if it failed."""
        is_canary = self.is_on_canary(server)
        self._offered[is_canary] += 1
        if random.random() >= self._sampling_rates[is_canary] or not (sql := read_sql()):
            return
        query_id = fingerprint(sql).id
        if query_id not in self._fingerprints and len(self._fingerprints) < _STATEMENTS_MAX:
            self._fingerprints.add(query_id)
            # After an escaped quote, a constant could be taken for SQL.
            log.info("canary.statement", query_id=query_id, query=fingerprint(sql.partition(b"\\'")[0]).text)
        bucket = FAILED_BUCKET if duration_s is None else find_bucket(duration_s * 1000)
        self._counts[query_id if query_id in self._fingerprints else _OTHER_STATEMENTS, is_canary, bucket] += 1

    def adjust_sampling(self) -> None:
        """Set the sampling rates from the reads since the last call, which was a second ago."""
        self._sampling_rates = [_SAMPLES_PER_S / max(count, _SAMPLES_PER_S) for count in self._offered]
        self._offered = [0, 0]

    def status(self) -> CanaryReadStatus:
        route = self.route
        counts = [[*key, count] for key, count in self._counts.items()]
        return {
            "canary_id": route.canary_id,
            "series": self._series,
            "node": route.node,
            "share_percent": route.share_percent,
            "counts": counts,
        }
