"""The script of what is to be brought back: those transactions of the scripts of lost rows, and nothing else."""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Iterator
from pathlib import Path

from holdfast.forensics.lost.operations import read_script_lines
from holdfast.forensics.lost.salvage.extract import extract_transactions
from holdfast.forensics.reconcile.lost_rows import LostTransactionRef
from holdfast.forensics.reconcile.operations import ReconcileResult
from holdfast.model.errors import HostEnvironmentError
from holdfast.model.formatting import pluralize
from holdfast.system.files import open_atomically

_HEADER = """\
-- {count} to bring back: {table} is in the ledger and was lost. Written by `holdfast lost reconcile`.
-- Holdfast runs none of this. Read it, take out what must not come back, and run it on the primary with psql, once.
-- A transaction is here whole, with what it wrote to other tables and to rows that the ledger does not have.
-- A row that was inserted meanwhile under the same key stays as it is; one that was changed or removed meanwhile is
-- left alone. Each such statement prints a warning: look at those yourself. Then match again.
"""


def write_script(path: Path, result: ReconcileResult) -> int:
    """Write it for its owner's eyes only, whole or not at all; raises EnvironmentFault.

    Returns how many transactions in it end with ROLLBACK, for a person to decide.
    """
    rolled_back = 0
    try:
        with open_atomically(path, None) as file:
            for line in _generate_lines(result):
                rolled_back += line.startswith("ROLLBACK; --")
                file.write(line.encode(errors="surrogateescape"))
    except OSError as error:
        raise HostEnvironmentError(
            f"--sql {path}: the script cannot be written: {error.strerror}. Choose another place, or free some space"
        ) from error
    return rolled_back


def _generate_lines(result: ReconcileResult) -> Iterator[str]:
    chosen = sorted(result.selection.transactions)
    yield _HEADER.format(count=pluralize(len(chosen), "transaction"), table=result.table)
    by_report: dict[int, list[int]] = defaultdict(list)
    for number in chosen:
        by_report[id(result.transactions[number].report)].append(number)
    for numbers in by_report.values():
        report = result.transactions[numbers[0]].report
        yield f"\n-- From the log of {report.member.node} that epoch {report.epoch} replaced:\n"
        notes = {result.transactions[n].transaction.xid: _format_dependency_notes(result, n) for n in numbers}
        yield from extract_transactions(read_script_lines(report), notes)


def _format_dependency_notes(result: ReconcileResult, number: int) -> list[str]:
    needed = result.selection.dependencies.get(number, ())
    if not needed:
        return []
    names = ", ".join(format_transaction_ref(result.transactions[n]) for n in needed)
    return [
        f"It changed further what was lost with {names}, which is not in this script: some statements may find no row."
    ]


def format_transaction_ref(ref: LostTransactionRef) -> str:
    """A lost transaction by its name: an id alone names nothing."""
    return f"xid {ref.transaction.xid} of {ref.report.member.node} (epoch {ref.report.timeline})"
