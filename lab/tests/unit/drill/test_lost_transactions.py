"""Comparison of reported lost transactions with the drill's ledger."""

from dataclasses import replace

import pytest

from holdfast.core.model.cluster_state import Member
from holdfast.core.model.lost_transactions import LostTransaction, LostTransactionReport, SalvageResult, TupleCounts
from holdfast.core.model.lsn import Lsn
from holdfast.features.incident.lost.operations import SalvagedRow
from holdfast_lab.drill.checks.lost_transactions import (
    LossComparison,
    compare,
    compute_expected_tables,
    describe_incomplete_salvage,
    net_changes,
)
from holdfast_lab.drill.load.client import make_payload
from holdfast_lab.drill.load.history import WriteOutcome
from holdfast_lab.drill.load.ledger import ENTRIES_TABLE, PROGRESS_TABLE, ExpectedChange, LedgerTransaction

SCHEMA = "drill_x"
BEFORE, AFTER = {"client": "1", "sequence": "4"}, {"client": "1", "sequence": "5"}
ENTRY = {"id": "9", "client": "1", "note": "new"}
TRANSACTION = LedgerTransaction(
    1,
    5,
    "insert",
    timeline=1,
    xid=70,
    outcome=WriteOutcome.ACKNOWLEDGED,
    changes=[ExpectedChange(PROGRESS_TABLE, BEFORE, AFTER), ExpectedChange(ENTRIES_TABLE, None, ENTRY)],
)
WRITE = {"writer": "0", "sequence": "3", "sent_at": "then", "payload": make_payload(1, 0, 3)}


def row(table: str, xid: int, before: dict[str, str] | None, after: dict[str, str] | None) -> SalvagedRow:
    return SalvagedRow(
        f"app.{SCHEMA}.{table}",
        xid,
        "then",
        None,
        "insert" if before is None else "update",
        None,
        None if before is None else dict(before),
        None if after is None else dict(after),
    )


ROWS = [row(PROGRESS_TABLE, 70, BEFORE, AFTER), row(ENTRIES_TABLE, 70, None, ENTRY), row("writes", 71, None, WRITE)]


def compared(rows: list[SalvagedRow], listed: set[int], timeline: int = 1) -> LossComparison:
    result = {(timeline, xid): [r for r in rows if r.xid == xid] for xid in listed}
    attempts = {(0, 3): make_payload(1, 0, 3)}
    keys = {(timeline, xid) for xid in listed}
    return compare(SCHEMA, result, keys, attempts, [(0, 3)], {TRANSACTION.key: TRANSACTION}, [TRANSACTION.key])


def test_complete_report_matches_ledger() -> None:
    result = compared(ROWS, {70, 71})
    assert (result.listed, result.matched, result.rows, result.wrong_rows, result.unexpected) == (2, 2, 3, 0, 0)
    assert (result.unlisted, result.differences) == ([], [])


def test_unreported_transactions_are_listed() -> None:
    result = compared(ROWS, {70})
    assert (result.matched, result.unlisted) == (1, ["write (0, 3)"])
    result = compared(ROWS, {71})
    assert (result.matched, result.unlisted) == (1, ["transaction (1, 70)"])


@pytest.mark.parametrize(
    ("rows", "wrong"),
    [
        (ROWS[1:], 1),
        ([ROWS[0], ROWS[2]], 1),
        ([*ROWS, row(ENTRIES_TABLE, 70, None, ENTRY)], 1),
        ([ROWS[0], row(ENTRIES_TABLE, 70, None, {**ENTRY, "note": "old"}), ROWS[2]], 1),
        ([row(PROGRESS_TABLE, 70, {**BEFORE, "sequence": "3"}, AFTER), *ROWS[1:]], 1),
        ([row("moves", 70, BEFORE, AFTER), *ROWS[1:]], 1),
        ([*ROWS[:2], row("writes", 71, None, {**WRITE, "payload": "another"})], 1),
        ([*ROWS, ROWS[2]], 1),
    ],
)
def test_missing_extra_or_altered_row_is_detected(rows: list[SalvagedRow], wrong: int) -> None:
    result = compared(rows, {70, 71})
    assert (result.matched, result.wrong_rows) == (2, wrong)
    assert result.differences


def test_transaction_not_in_ledger_is_unexpected() -> None:
    result = compared([*ROWS, row("writes", 72, None, {**WRITE, "sequence": "99"})], {70, 71, 72})
    assert (result.unexpected, result.wrong_rows, result.matched) == (1, 1, 2)


def test_same_xid_on_other_timeline_does_not_match() -> None:
    result = compared(ROWS, {70, 71}, timeline=2)
    assert (result.unexpected, result.unlisted) == (1, ["transaction (1, 70)"])


def test_net_changes_collapse_writes_to_same_row() -> None:
    changed = {**ENTRY, "note": "changed"}
    assert net_changes([ExpectedChange(ENTRIES_TABLE, None, ENTRY), ExpectedChange(ENTRIES_TABLE, ENTRY, changed)]) == [
        ExpectedChange(ENTRIES_TABLE, None, changed)
    ]
    assert net_changes([ExpectedChange(ENTRIES_TABLE, None, ENTRY), ExpectedChange(ENTRIES_TABLE, ENTRY, None)]) == []
    assert net_changes(
        [ExpectedChange(ENTRIES_TABLE, ENTRY, changed), ExpectedChange(ENTRIES_TABLE, changed, None)]
    ) == [ExpectedChange(ENTRIES_TABLE, ENTRY, None)]


def test_expected_tables_reflect_last_transaction() -> None:
    deletion = replace(
        TRANSACTION,
        changes=[
            ExpectedChange(PROGRESS_TABLE, AFTER, {**AFTER, "sequence": "6"}),
            ExpectedChange(ENTRIES_TABLE, ENTRY, None),
        ],
    )
    assert compute_expected_tables([TRANSACTION])[ENTRIES_TABLE] == {("9",): ENTRY}
    content = compute_expected_tables([TRANSACTION, deletion])
    assert content[ENTRIES_TABLE] == {}
    assert content[PROGRESS_TABLE] == {("1",): {"client": "1", "sequence": "6"}}


COMPLETE, PARTIAL = SalvageResult(is_complete=True), SalvageResult(is_complete=False, notes=("a row is missing",))


def build_report(node: str, xids: list[int], salvage: SalvageResult | None) -> LostTransactionReport:
    lost = tuple(LostTransaction(x, Lsn(100 + x), "then", relations={"a.b.t": TupleCounts(updated=1)}) for x in xids)
    return LostTransactionReport(Member(node, "0000000c"), 2, 1, Lsn(100), Lsn(200), "", lost, salvage=salvage)


@pytest.mark.parametrize(
    ("primary", "standby_xids", "standby", "incomplete"),
    [
        (COMPLETE, [1], PARTIAL, []),
        (COMPLETE, [1, 3], PARTIAL, ["n2"]),
        (PARTIAL, [1], PARTIAL, ["n1"]),  # n2 only repeats a transaction of n1
        (PARTIAL, [1, 3], PARTIAL, ["n1", "n2"]),
        (PARTIAL, [1], COMPLETE, ["n1"]),
        (PARTIAL, [1], None, ["n1"]),
        (None, [1], COMPLETE, ["n1"]),
    ],
)
def test_incomplete_salvage_is_problem_unless_other_node_has_all_rows(
    primary: SalvageResult | None, standby_xids: list[int], standby: SalvageResult | None, incomplete: list[str]
) -> None:
    reports = [build_report("n1", [1, 2], primary), build_report("n2", standby_xids, standby)]
    problems = [problem.partition(":")[0] for problem in describe_incomplete_salvage(reports)]
    assert problems == [f"salvage on {node} is incomplete" for node in incomplete]
