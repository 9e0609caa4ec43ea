"""The section "Transaction isolation" of docs/concepts/guarantees.md, as checks of a history."""

from collections.abc import Iterator, Sequence
from enum import StrEnum
from typing import NamedTuple

from holdfast_lab.drill.isolation.anomalies import (
    PERMITTED_IF_SERIALIZABLE,
    PERMITTED_WITH_LONG_FORKS,
    PERMITTED_WITH_SNAPSHOTS,
    Anomaly,
    AnomalyKind,
)
from holdfast_lab.drill.isolation.checker import Order, find_anomalies
from holdfast_lab.drill.isolation.history import Completion, Read, Transaction


class Level(StrEnum):
    """A value of ``transaction_isolation``."""

    READ_COMMITTED = "read committed"
    REPEATABLE_READ = "repeatable read"
    SERIALIZABLE = "serializable"


class GuaranteeCheck(NamedTuple):
    """The anomalies among the reads that one guarantee covers, and the kinds that it permits."""

    scope: str
    anomalies: list[Anomaly]
    permitted: frozenset[AnomalyKind]


def select_primary(history: Sequence[Transaction]) -> list[Transaction]:
    """Return the transactions that had to run on the primary, wherever they did run."""
    return [transaction for transaction in history if not transaction.may_use_standby]


def check_guarantees(history: Sequence[Transaction], level: Level) -> Iterator[GuaranteeCheck]:
    """Check a history whose transactions all asked for ``level``, or for the highest that their port offers."""

    def has_snapshot(transaction: Transaction) -> bool:
        return level is not Level.READ_COMMITTED or transaction.is_single_statement

    def has_standby_snapshot(transaction: Transaction) -> bool:
        return transaction.used_standby and has_snapshot(transaction)

    permitted = PERMITTED_IF_SERIALIZABLE if level is Level.SERIALIZABLE else PERMITTED_WITH_SNAPSHOTS
    anomalies = find_anomalies(select_primary(history), Order.REAL_TIME, has_snapshot)
    yield GuaranteeCheck("on the primary", anomalies, permitted)
    anomalies = find_anomalies(history, Order.OWN_WRITES, has_standby_snapshot)
    yield GuaranteeCheck("on standbys", anomalies, PERMITTED_IF_SERIALIZABLE)
    anomalies = find_anomalies(history, Order.OWN_WRITES, has_snapshot)
    yield GuaranteeCheck("across servers", anomalies, PERMITTED_WITH_LONG_FORKS)


def omit_discarded_reads(history: Sequence[Transaction]) -> list[Transaction]:
    """Return the history without the standbys' reads of unacknowledged commits that the final reads lack."""
    discarded = {append for item in history if item.completion is not Completion.OK for append in item.appends}
    for transaction in history:
        if transaction.is_final:
            discarded.difference_update(_iter_read_elements(transaction))
    return [item for item in history if not item.used_standby or discarded.isdisjoint(_iter_read_elements(item))]


def _iter_read_elements(transaction: Transaction) -> Iterator[tuple[int, int]]:
    return ((step.key, element) for step in transaction.steps if isinstance(step, Read) for element in step.elements)
