"""Loading of salvaged rows from all lost transaction reports, in the form needed for reconciliation."""

import json
from collections.abc import Iterator, Sequence
from dataclasses import dataclass, field
from hashlib import blake2b

from holdfast.core.model.client_response import ClientResponse
from holdfast.core.model.lost_transactions import LostTransaction, LostTransactionReport
from holdfast.features.incident.lost.operations import SalvageCopy, SalvagedRow
from holdfast.features.incident.lost.types import RowValues
from holdfast.features.incident.reconcile.matcher import LostRow, ReconcileSpec
from holdfast.features.incident.reconcile.rules import LostChange, RowImage


@dataclass(frozen=True, slots=True)
class LostTransactionRef:
    """Lost transaction with the report that contains it."""

    report: LostTransactionReport
    transaction: LostTransaction


@dataclass(slots=True)
class LostRowSource:
    """Salvaged transactions of all reports, deduplicated and ordered by timeline and commit LSN."""

    reports: Sequence[LostTransactionReport]
    copy: SalvageCopy
    """The source of the rows, which must be downloaded before they are read."""
    transactions: list[LostTransactionRef] = field(init=False)
    _indexes: dict[tuple[int, int], int] = field(init=False)

    def __post_init__(self) -> None:
        first: dict[tuple[int, int, int], LostTransactionRef] = {}
        for report in self.reports:
            if report.salvage is not None:
                for lost in report.client_transactions:
                    first.setdefault((report.get_timeline(lost), lost.lsn, lost.xid), LostTransactionRef(report, lost))
        ordered = sorted(first.items())
        self.transactions = [ref for _, ref in ordered]
        self._indexes = {(id(ref.report), ref.transaction.xid): n for n, ref in enumerate(self.transactions)}

    @property
    def tables(self) -> list[str]:
        return sorted({table for a in self.reports if a.salvage is not None for table in a.salvage.files})

    def iter_rows(self, table: str | None = None) -> Iterator[tuple[int, SalvagedRow]]:
        """Yield each row with its index in `transactions`, by report, then table, then commit order."""
        for report in self.reports:
            if report.salvage is None or (table is not None and table not in report.salvage.files):
                continue
            for row in self.copy.read_rows(report, table):
                if (index := self._indexes.get((id(report), row.xid))) is not None:
                    yield index, row

    def find_common_columns(self, table: str, current_columns: Sequence[str]) -> tuple[str, ...]:
        """Return the current columns that also occur in every lost row."""
        common = dict.fromkeys(current_columns)
        for _, row in self.iter_rows(table):
            for image in (row.before, row.after):
                if image is not None and not common.keys() <= image.keys():
                    common = {name: None for name in common if name in image}
        return tuple(common)

    def load_table(self, table: str, spec: ReconcileSpec, columns: Sequence[str]) -> tuple[list[LostRow], list[str]]:
        """Return the lost rows of a table, and a list in the same order with the kind of change to each row."""
        lost_rows: list[LostRow] = []
        kinds: list[str] = []
        for index, row in self.iter_rows(table):
            response = self.transactions[index].transaction.client_response
            lost_rows.append(_make_lost_row(index, row, spec, columns, response))
            kinds.append(row.change)
        return lost_rows, kinds


def _make_lost_row(
    index: int, row: SalvagedRow, spec: ReconcileSpec, columns: Sequence[str], response: ClientResponse
) -> LostRow:
    before, after = (None if i is None else make_row_image(i, spec, columns) for i in (row.before, row.after))
    if row.after is None and row.change != "delete":
        return LostRow(LostChange(index, before, None), "review.unknown-key")  # no after image
    image = row.after if row.after is not None else row.before
    if image is None:
        return LostRow(LostChange(index, None, None), "review.unknown-key")
    if row.change == "update" and before is None and after is not None:
        before = RowImage(b"", after.values)  # the empty digest matches no current row
    return LostRow(LostChange(index, before, after, response=response), spec.get_row_key(image))


def make_row_image(row: RowValues, spec: ReconcileSpec, columns: Sequence[str]) -> RowImage:
    return RowImage(compute_digest("", [row[name] for name in columns]), spec.get_row_values(row))


def compute_digest(table: str, values: Sequence[str | None]) -> bytes:
    return blake2b(json.dumps([table, *values]).encode(), digest_size=16).digest()
