"""Selection of the lost transactions that a recovery script restores."""

from collections.abc import Iterable
from dataclasses import dataclass
from enum import StrEnum

from holdfast.core.model.client_response import ClientResponse
from holdfast.core.model.lost_transactions import LostTransaction, LostTransactionReport
from holdfast.core.model.quoting import quote_literal
from holdfast.features.incident.lost.types import SalvagedTransaction

_SETTLED = (ClientResponse.ROLLED_BACK, ClientResponse.REPLAYED, ClientResponse.ROLLED_BACK_OR_REPLAYED)
"""Responses that agree with the database as it is."""


class State(StrEnum):
    """State of a transaction before the script runs. ``restore.sql`` uses the same values."""

    SELECTED = "selected"
    ACCEPTED = "accepted"
    NOT_SELECTED = "not selected"
    NEEDS_DECISION = "needs a decision"


@dataclass(frozen=True, slots=True)
class Selection:
    """The operator's choices. ``included``, ``excluded`` and ``accepted`` hold transaction IDs."""

    included: frozenset[int] = frozenset()
    excluded: frozenset[int] = frozenset()
    accepted: frozenset[int] = frozenset()
    """Transactions that neither ordinary triggers nor references without a foreign key hold back."""
    responses: frozenset[ClientResponse] = frozenset()
    """Responses whose transactions are restored in addition to the default."""
    in_ledger: frozenset[tuple[int, int]] | None = None
    """The timelines and IDs that a reconciliation selected. They replace the selection by response."""
    database: str | None = None
    accepts_changed_references: bool = False

    def decide(self, timeline: int, lost: LostTransaction, salvaged: SalvagedTransaction) -> tuple[State, str]:
        """Return the state of a transaction and the reason for it."""
        response = lost.client_response
        is_included = lost.xid in self.included
        hint = f"to restore its rows, use --include {lost.xid}"
        if lost.xid in self.excluded:
            return State.NOT_SELECTED, "excluded by the operator"
        if self.in_ledger is not None:
            if (timeline, lost.xid) not in self.in_ledger and not is_included:
                return State.NOT_SELECTED, "the ledger does not require it"
        elif not (is_included or response.is_restored_by_default or response in self.responses):
            state = State.NOT_SELECTED if response in _SETTLED else State.NEEDS_DECISION
            return state, f"{response.description} ({response}); {_find_doubt(lost, salvaged)}{hint}"
        if lost.is_partial or not salvaged.is_complete:
            return State.NEEDS_DECISION, "not all of its rows were salvaged; see holdfast incident lost rows"
        doubt = _find_doubt(lost, salvaged)
        if doubt and not is_included:
            return State.NEEDS_DECISION, doubt + hint
        if lost.xid in self.accepted:
            return State.ACCEPTED, response.description
        return State.SELECTED, response.description

    def list_warnings(self, synchronous: Iterable[LostTransactionReport]) -> list[str]:
        """Describe the commits selected by default although they required a quorum, and no proxy tracked them."""
        decided = self.included | self.excluded
        return [
            f"warning: transaction {t.xid} was acknowledged only if its session did not wait for a standby; "
            f"if its client got an error and repeated it, use --exclude {t.xid}"
            for report in synchronous
            for t in report.client_transactions
            if t.client is None and t.client_response.is_restored_by_default and t.xid not in decided
        ]


def _find_doubt(lost: LostTransaction, salvaged: SalvagedTransaction) -> str:
    doubts = []
    if lost.prepared_gid is not None:
        doubts.append(f"prepared as {quote_literal(lost.prepared_gid)}, but not committed")
    if lost.in_doubt_gid is not None:
        doubts.append(f"prepared as {quote_literal(lost.in_doubt_gid)} before the failover")
    if salvaged.catalogs:
        doubts.append(f"also changed {', '.join(salvaged.catalogs)}, which must be repeated manually")
    if salvaged.follows_unread_insert:
        doubts.append("updated a row of a transaction that was not salvaged, and would insert that row")
    return "".join(f"{doubt}; " for doubt in doubts)
