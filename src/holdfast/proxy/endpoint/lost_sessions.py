"""Whose the transactions were that servers took with them, for the journal."""

from __future__ import annotations

import time
from collections import Counter
from dataclasses import asdict, dataclass, field

from pydantic import JsonValue

from holdfast.model.client_identity import ClientIdentity, InterruptedOutcome
from holdfast.proxy.routing.router import ServerTarget

LISTED_CLIENTS_MAX = 200
"""Clients that one entry of the journal names, of each kind; of more it tells only how many (about 30 kB in all)."""


@dataclass(slots=True)
class InterruptedTransactions:
    """What has come since the last entry. Those whose outcome is unknown have places of their own."""

    _clients_by_outcome: dict[InterruptedOutcome, list[dict[str, JsonValue]]] = field(
        default_factory=lambda: {kind: [] for kind in InterruptedOutcome}
    )
    _counts: Counter[InterruptedOutcome] = field(default_factory=Counter)

    def add(self, identity: ClientIdentity, target: ServerTarget, outcome: InterruptedOutcome) -> None:
        """A transaction's server is gone. What a standby answered cannot have been committed, and is nobody's loss."""
        if not target.is_primary:
            return
        self._counts[outcome] += 1
        listed = self._clients_by_outcome[outcome]
        if len(listed) < LISTED_CLIENTS_MAX:
            now_ms = round(time.time() * 1000)
            location: dict[str, JsonValue] = {"node": target.node, "epoch": target.epoch, "at_ms": now_ms}
            listed.append({**asdict(identity), **location, "outcome": outcome.value})

    def pop_detail(self) -> dict[str, JsonValue] | None:
        """What an entry tells; None if there is nothing. From now on it is forgotten here."""
        if not self._counts:
            return None
        clients: list[JsonValue] = [client for listed in self._clients_by_outcome.values() for client in listed]
        counts = {kind.value: self._counts[kind] for kind in InterruptedOutcome}
        unlisted = sum(counts.values()) - len(clients)
        for listed in self._clients_by_outcome.values():
            listed.clear()
        self._counts.clear()
        return {**counts, "omitted_count": unlisted, "clients": clients}
