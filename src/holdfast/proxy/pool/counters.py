"""Cumulative counters of one endpoint, in total and by traffic class."""

from __future__ import annotations

from dataclasses import asdict, dataclass, field
from typing import cast

from holdfast.core.model.client_identity import InterruptedOutcome
from holdfast.core.model.proxy_status import PortCounterStatus
from holdfast.proxy.protocol.connection_loss import ConnectionLoss


@dataclass(slots=True)
class ClassCounters:
    """Held and refused statements, and interrupted transactions by outcome, of one traffic class."""

    held: int = 0
    refused: int = 0
    unknown: int = 0
    rolled_back: int = 0


@dataclass(slots=True)
class EndpointCounters:
    """Counts since the proxy started, reported in ``/status``."""

    statements_held: int = 0
    holds_failed: int = 0
    statements_shed: int = 0
    servers_opened: int = 0
    servers_refused: int = 0
    servers_lost: int = 0
    idle_servers_closed: int = 0
    reads_retried: int = 0
    outcomes_unknown: int = 0
    transactions_lost: int = 0
    cancels: int = 0
    sessions_timed_out: int = 0
    classes: dict[str, ClassCounters] = field(default_factory=dict)
    _max_wait_s: dict[str, float] = field(default_factory=dict)

    def get_class_counters(self, traffic_class: str) -> ClassCounters:
        return self.classes.setdefault(traffic_class, ClassCounters())

    def record_hold_start(self, traffic_class: str) -> None:
        self.statements_held += 1
        self.get_class_counters(traffic_class).held += 1

    def record_hold_time(self, traffic_class: str, waited_s: float) -> None:
        self._max_wait_s[traffic_class] = max(self._max_wait_s.get(traffic_class, 0.0), waited_s)

    def record_hold_failure(self, traffic_class: str) -> None:
        """Count a statement refused because of the hold timeout or the limit on held clients."""
        self.holds_failed += 1
        self.get_class_counters(traffic_class).refused += 1

    def record_shed(self, traffic_class: str) -> None:
        """Count a statement rejected by admission control."""
        self.statements_shed += 1
        self.get_class_counters(traffic_class).refused += 1

    def record_unknown_outcome(self, traffic_class: str) -> None:
        self.outcomes_unknown += 1
        self.get_class_counters(traffic_class).unknown += 1

    def record_server_loss(
        self, traffic_class: str, loss: ConnectionLoss, idle_in_transaction: bool
    ) -> InterruptedOutcome | None:
        """Count the transaction interrupted by a lost connection, if any, and return its outcome."""
        if not (idle_in_transaction or any(response.needs_error for response in loss.responses)):
            return None
        if loss.is_outcome_unknown and not idle_in_transaction:
            self.record_unknown_outcome(traffic_class)
            return InterruptedOutcome.UNKNOWN
        self.transactions_lost += 1
        self.get_class_counters(traffic_class).rolled_back += 1
        return InterruptedOutcome.ROLLED_BACK

    def status(self) -> PortCounterStatus:
        counters = {name: value for name, value in asdict(self).items() if not name.startswith("_")}
        return cast(PortCounterStatus, counters)

    def pop_max_wait_ms(self) -> dict[str, int]:
        """Return, by traffic class, the longest hold that ended since the previous call."""
        max_wait_s = self._max_wait_s
        self._max_wait_s = {}
        return {name: round(waited_s * 1000) for name, waited_s in max_wait_s.items()}
