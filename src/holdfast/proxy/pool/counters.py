"""What happened on one port, and to sessions of which class."""

from __future__ import annotations

from dataclasses import asdict, dataclass, field

from holdfast.model.client_identity import InterruptedOutcome
from holdfast.proxy.protocol.connection_loss import ConnectionLoss


@dataclass(slots=True)
class ClassCounters:
    """What the sessions of one class of traffic met."""

    held: int = 0
    refused: int = 0
    unknown: int = 0
    rolled_back: int = 0


@dataclass(slots=True)
class EndpointCounters:
    """What happened on a port since the start."""

    statements_held: int = 0
    holds_failed: int = 0
    statements_shed: int = 0
    servers_opened: int = 0
    servers_refused: int = 0
    servers_lost: int = 0
    idle_servers_closed: int = 0
    reads_retried: int = 0
    """Reads that were lost with their server."""
    outcomes_unknown: int = 0
    transactions_lost: int = 0
    cancels: int = 0
    sessions_timed_out: int = 0
    classes: dict[str, ClassCounters] = field(default_factory=dict)
    """By the name of the class; of those that met anything."""
    _max_wait_s: dict[str, float] = field(default_factory=dict)

    def get_class_counters(self, traffic_class: str) -> ClassCounters:
        """Those of one class."""
        return self.classes.setdefault(traffic_class, ClassCounters())

    def record_hold_start(self, traffic_class: str) -> None:
        """A statement has to wait for a server."""
        self.statements_held += 1
        self.get_class_counters(traffic_class).held += 1

    def record_hold_time(self, traffic_class: str, waited_s: float) -> None:
        """A statement waits no longer, whatever became of it."""
        self._max_wait_s[traffic_class] = max(self._max_wait_s.get(traffic_class, 0.0), waited_s)

    def record_hold_failure(self, traffic_class: str) -> None:
        """A statement was refused because no server was there for too long, or too many waited."""
        self.holds_failed += 1
        self.get_class_counters(traffic_class).refused += 1

    def record_shed(self, traffic_class: str) -> None:
        """A statement was refused because it could not be let in."""
        self.statements_shed += 1
        self.get_class_counters(traffic_class).refused += 1

    def record_server_loss(
        self, traffic_class: str, loss: ConnectionLoss, idle_in_transaction: bool
    ) -> InterruptedOutcome | None:
        """A session lost its server; ``held_open``: between two statements of a transaction.

        Returns what the client is told.
        """
        if not (idle_in_transaction or any(response.needs_error for response in loss.responses)):
            return None
        is_unknown = loss.is_outcome_unknown and not idle_in_transaction
        self.outcomes_unknown += is_unknown
        self.transactions_lost += not is_unknown
        self.get_class_counters(traffic_class).unknown += is_unknown
        self.get_class_counters(traffic_class).rolled_back += not is_unknown
        return InterruptedOutcome.UNKNOWN if is_unknown else InterruptedOutcome.ROLLED_BACK

    def status(self) -> dict[str, object]:
        """For ``/status``."""
        return {name: value for name, value in asdict(self).items() if not name.startswith("_")}

    def pop_max_wait_ms(self) -> dict[str, int]:
        """The longest wait of a statement of each class, of those that have ended since this was last asked."""
        max_wait_s, self._max_wait_s = self._max_wait_s, {}
        return {name: round(waited_s * 1000) for name, waited_s in max_wait_s.items()}
