"""Extraction of transactions from a salvage script whose row values resemble script text."""

from __future__ import annotations

from hypothesis import given
from hypothesis import strategies as st

from holdfast.core.model.lost_transactions import LostTransaction
from holdfast.core.model.lsn import Lsn
from holdfast.incident.forensics.lost.salvage import script
from holdfast.incident.forensics.lost.salvage.extract import extract_transactions
from holdfast.incident.forensics.lost.salvage.preamble import build_preamble
from holdfast.incident.forensics.lost.types import RowChange, TableColumn, TableDefinition

SCRIPT_FRAGMENTS = [
    "-- transaction 2, committed", "\n-- transaction 1, committed then\nBEGIN;", "'", "''", '"', "\r\n", "\\connect x",
    "\n\\connect \"x\"\n", "COMMIT;", "\n\n", "", "a", "--'", "\n--\"",
]  # fmt: skip
values = st.one_of(st.none(), st.lists(st.sampled_from(SCRIPT_FRAGMENTS), max_size=4).map("".join))


def lines_of(text: str) -> list[str]:
    return [f"{line}\n" for line in text.split("\n")[:-1]]


def block(xid: int, database: str, name: str, rows: list[tuple[str | None, str | None]]) -> str:
    table = TableDefinition(database, "public", name, (TableColumn("a", "text"), TableColumn("b", "text")))
    changes = [RowChange(table, None, {"a": a, "b": b}) for a, b in rows]
    lost = LostTransaction(xid, Lsn(xid), "then")
    return "".join(f"{line}\n" for line in script.build_transaction(lost, changes, ["a note"]))


some_rows = st.lists(st.tuples(values, values), max_size=3)
some_transactions = st.tuples(st.sampled_from("ab"), st.sampled_from(["t", 'o"dd', "it's"]), some_rows)


@given(st.lists(some_transactions, max_size=5), st.sets(st.integers(0, 4)))
def test_extracts_only_selected_transactions(
    transactions: list[tuple[str, str, list[tuple[str | None, str | None]]]], chosen: set[int]
) -> None:
    full_script, expected = "-- the head, isn't it\n", ""
    current = written = None
    for xid, (database, name, rows) in enumerate(transactions):
        if database != current:
            current = database
            full_script += build_preamble(database)
        text = block(xid, database, name, rows)
        full_script += text
        if xid in chosen:
            if database != written:
                written = database
                expected += build_preamble(database)
            expected += text
        elif database != written:
            written = None
    extracted = "".join(extract_transactions(lines_of(full_script), {xid: [] for xid in chosen}))
    assert extracted == expected


def test_notes_are_inserted_after_transaction_header() -> None:
    full_script = build_preamble("app") + block(7, "app", "t", [("1", None)])
    extracted = "".join(extract_transactions(lines_of(full_script), {7: ["it needs another"]}))
    assert "-- transaction 7, committed then\n-- it needs another\n-- a note\nBEGIN;\n" in extracted
