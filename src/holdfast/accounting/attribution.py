"""Clients whose transactions were interrupted by a server failure, according to the proxies' events."""

from collections.abc import Iterable, Sequence
from dataclasses import dataclass

from pydantic import JsonValue

from holdfast.core.model.client_identity import ClientIdentity, InterruptedOutcome
from holdfast.core.model.event import Event

EVENT_KIND = "outcomes.unknown"


@dataclass(frozen=True, slots=True)
class InterruptedTransaction:
    """Interrupted transaction with the outcome reported to its client. ``at_ms`` is Unix time on the proxy."""

    client: ClientIdentity
    outcome: InterruptedOutcome
    node: str
    epoch: int
    at_ms: int
    proxy: str


@dataclass(frozen=True, slots=True)
class Attribution:
    """Interrupted transactions, oldest first. ``omitted_count`` counts those that the proxies did not list."""

    transactions: tuple[InterruptedTransaction, ...] = ()
    omitted_count: int = 0

    def filter_by_epoch(self, epoch: int) -> tuple[InterruptedTransaction, ...]:
        return tuple(transaction for transaction in self.transactions if transaction.epoch == epoch)


def attribute_transactions(events: Iterable[Event]) -> Attribution:
    """Collect the interrupted transactions from the events, skipping malformed entries."""
    matching = [event for event in events if event.kind == EVENT_KIND]
    transactions = [transaction for event in matching for transaction in _parse_transactions(event)]
    unnamed = [event.detail.get("omitted_count") for event in matching]
    return Attribution(
        tuple(sorted(transactions, key=lambda transaction: transaction.at_ms)),
        sum(n for n in unnamed if isinstance(n, int)),
    )


def _parse_transactions(event: Event) -> list[InterruptedTransaction]:
    listed = event.detail.get("clients")
    parsed = [_parse_transaction(entry, event.source) for entry in listed] if isinstance(listed, list) else []
    return [transaction for transaction in parsed if transaction is not None]


def _parse_transaction(entry: JsonValue, source: str) -> InterruptedTransaction | None:
    if not isinstance(entry, dict):
        return None
    try:
        identity = ClientIdentity(*(str(entry[name]) for name in ("user", "database", "application", "address")))
        outcome = InterruptedOutcome(str(entry["outcome"]))
        epoch = int(str(entry["epoch"]))
        at_ms = int(str(entry["at_ms"]))
    except KeyError, ValueError:
        return None
    return InterruptedTransaction(identity, outcome, str(entry.get("node", "?")), epoch, at_ms, source)


def filter_in_doubt(transactions: Sequence[InterruptedTransaction]) -> tuple[InterruptedTransaction, ...]:
    """Return the transactions whose clients were told that the outcome is unknown."""
    return tuple(transaction for transaction in transactions if transaction.outcome is InterruptedOutcome.UNKNOWN)
