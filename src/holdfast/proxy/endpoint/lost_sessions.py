"""Record of the clients whose transactions were interrupted by the loss of a primary, for the event log."""

from __future__ import annotations

import time
from collections import Counter
from dataclasses import asdict, dataclass, field

from pydantic import JsonValue

from holdfast.core.model.client_identity import ClientIdentity, InterruptedOutcome
from holdfast.proxy.routing.router import ServerTarget

LISTED_CLIENTS_MAX = 200
"""Clients listed per outcome in one event (about 30 kB in total). Further clients are only counted."""


@dataclass(slots=True)
class InterruptedTransactions:
    """Transactions interrupted since the last event."""

    _clients_by_outcome: dict[InterruptedOutcome, list[dict[str, JsonValue]]] = field(
        default_factory=lambda: {kind: [] for kind in InterruptedOutcome}
    )
    _counts: Counter[InterruptedOutcome] = field(default_factory=Counter)

    def add(self, identity: ClientIdentity, target: ServerTarget, outcome: InterruptedOutcome) -> None:
        """Record an interrupted transaction. Transactions on standbys are ignored because they cannot write."""
        if not target.is_primary:
            return
        self._counts[outcome] += 1
        listed = self._clients_by_outcome[outcome]
        if len(listed) < LISTED_CLIENTS_MAX:
            now_ms = round(time.time() * 1000)
            location: dict[str, JsonValue] = {"node": target.node, "epoch": target.epoch, "at_ms": now_ms}
            listed.append({**asdict(identity), **location, "outcome": outcome.value})

    def pop_detail(self) -> dict[str, JsonValue] | None:
        """Return the event detail and reset the record. Return None if it is empty."""
        if not self._counts:
            return None
        clients: list[JsonValue] = [client for listed in self._clients_by_outcome.values() for client in listed]
        counts = {kind.value: self._counts[kind] for kind in InterruptedOutcome}
        unlisted = sum(counts.values()) - len(clients)
        for listed in self._clients_by_outcome.values():
            listed.clear()
        self._counts.clear()
        return {**counts, "omitted_count": unlisted, "clients": clients}
