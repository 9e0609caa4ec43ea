"""The selection of lost transactions, and the data that a recovery script loads."""

import json
import re
from dataclasses import asdict, replace
from typing import Any

import pytest

from holdfast.core.model.client_identity import ClientIdentity
from holdfast.core.model.client_response import ClientResponse
from holdfast.core.model.cluster_state import Member
from holdfast.core.model.errors import StoredStateError
from holdfast.core.model.lost_transactions import LostTransaction, LostTransactionReport, TupleCounts
from holdfast.core.model.lsn import Lsn
from holdfast.features.incident.lost.salvage import script
from holdfast.features.incident.lost.salvage.selection import Selection, State
from holdfast.features.incident.lost.types import SalvagedTransaction

LOST = LostTransaction(
    7, Lsn(7), "then", relations={"a.s.t": TupleCounts(1)}, client_response=ClientResponse.POSSIBLY_COMMITTED
)
REPORT = LostTransactionReport(Member("n1", "00000001"), 2, 1, Lsn(5), Lsn(99), "", (LOST,))
SEVEN = frozenset({7})
UNKNOWN = {"client_response": ClientResponse.OUTCOME_UNKNOWN}


@pytest.mark.parametrize(
    ("selection", "lost", "salvaged", "state"),
    [
        (Selection(included=SEVEN, excluded=SEVEN), {}, {}, State.NOT_SELECTED),
        (Selection(accepted=SEVEN), {}, {}, State.ACCEPTED),
        (Selection(), UNKNOWN, {}, State.NEEDS_DECISION),
        (Selection(), {"client_response": ClientResponse.REPLAYED}, {}, State.NOT_SELECTED),
        (Selection(responses=frozenset(UNKNOWN.values())), UNKNOWN, {}, State.SELECTED),
        (Selection(in_ledger=frozenset({(1, 7)})), UNKNOWN, {}, State.SELECTED),
        (Selection(in_ledger=frozenset({(2, 7)})), {}, {}, State.NOT_SELECTED),
        (Selection(in_ledger=frozenset(), included=SEVEN), {}, {}, State.SELECTED),
        (Selection(included=SEVEN), {}, {"is_complete": False}, State.NEEDS_DECISION),
        (Selection(), {"prepared_gid": "g"}, {}, State.NEEDS_DECISION),
        (Selection(), {"in_doubt_gid": "g"}, {}, State.NEEDS_DECISION),
        (Selection(), {}, {"catalogs": ("pg_class",)}, State.NEEDS_DECISION),
        (Selection(), {}, {"follows_unread_insert": True}, State.NEEDS_DECISION),
        (Selection(included=SEVEN), {"prepared_gid": "g"}, {}, State.SELECTED),
    ],
)
def test_selection(selection: Selection, lost: dict[str, Any], salvaged: dict[str, Any], state: State) -> None:
    assert selection.decide(1, replace(LOST, **lost), SalvagedTransaction(**salvaged))[0] is state


def test_warning_is_for_undecided_commits_that_no_proxy_tracked() -> None:
    tracked = replace(LOST, xid=1, client=ClientIdentity("u", "d"))
    others = [replace(LOST, xid=2, client_response=ClientResponse.REPLAYED), replace(LOST, xid=3), replace(LOST, xid=4)]
    selection = Selection(included=frozenset({3}), excluded=frozenset({4}))
    warnings = selection.list_warnings([replace(REPORT, transactions=(tracked, *others, LOST))])
    assert [warning.split()[-1] for warning in warnings] == ["7"]


def table(database: str, name: str) -> object:
    return {"table": {"database": database, "schema": "s", "name": name, "columns": {}, "triggers": []}}


def end(xid: int, database: str | None, *table_xmins: int) -> object:
    return {"xid": xid, "transaction": asdict(SalvagedTransaction(database, table_xmins=list(table_xmins)))}


FILES = {
    "first": [
        {"origin": {"system_identifier": 77, "first_new_xid": 6}},
        *(table("a", "t"), [7, 0, None, None, {"v": "ü"}], end(7, "a")),
        *(table("b=", "u"), [8, 1, 3, {"v": 1}, None], end(8, "b=")),
        end(9, None),
        {"sequence": {"database": "b=", "schema": "s", "name": "q", "last_value": 4}},
    ],
    "second": [
        table("a", "w"),
        [11, 0, 70, {"v": 1}, {"v": 2}],
        [11, 0, 3, {"v": 3}, None],
        end(11, "a"),
        end(12, "a", 11),
    ],
}
FIRST = replace(
    REPORT,
    evidence_dir="first",
    transactions=(replace(LOST, subxids=(70,)), *(replace(LOST, xid=n) for n in (8, 9, 10))),
)
UPDATE = replace(LOST, xid=11, lsn=Lsn(50), relations={"a.s.w": TupleCounts(updated=1), "a.s.x": TupleCounts(1)})
SECOND = replace(REPORT, evidence_dir="second", transactions=(UPDATE, replace(LOST, xid=12)))


@pytest.fixture(autouse=True)
def omit_fixed_sql(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(script, "_read_sql", lambda name: "")


def create(*reports: LostTransactionReport, **choices: Any) -> script.RecoveryScript:
    return script.RecoveryScript(reports, lambda r: map(json.dumps, FILES[r.evidence_dir]), Selection(**choices))


def test_reports_of_one_failover_share_a_section_with_consecutive_numbers() -> None:
    text = "".join(create(SECOND, FIRST, database="a").generate())
    selected = f"'selected', '{LOST.client_response.description}'"
    assert re.findall(r"^(?:INSERT INTO lost_[ts]\w+ VALUES | {2})\((\d.*)\)[,;]$", text, re.MULTILINE) == [
        "0, 's', 't', '{}', '[]'",
        """1, 0, NULL, '{"v": "ü"}', NULL, NULL""",
        f"1, '7', {selected}, '{{}}', NULL, '1:0/5:7', '{{}}'",
        "2, 's', 'w', '{}', '[]'",
        """2, 2, '{"v": 1}', '{"v": 2}', '70', 1""",
        """2, 2, '{"v": 3}', NULL, '3', NULL""",
        f"""2, '11', {selected}, '{{1}}', NULL, '1:0/5:11', '{{"a.s.w": 1}}'""",
        f"3, '12', {selected}, '{{2}}', NULL, '1:0/5:12', '{{}}'",
    ]
    assert re.findall(r"  -- (.*)", text) == ["insert into s.t", "update s.w", "delete from s.w"]
    assert "lost_history VALUES (77, '6', False," in text
    assert (text.count("\\connect a\n"), text.count("lost_row"), text.count("lost_sequence")) == (1, 2, 0)


def test_script_counts_what_it_cannot_restore_and_quotes_names() -> None:
    recovery = create(FIRST)
    text = "".join(recovery.generate(["ü'\n"], is_dry_run=True))
    assert recovery.undecided_count == 1
    assert "holdfast_left 2 \\set holdfast_dry_run true" in text
    assert re.findall(r"\\connect (.*)", text) == ["a", "-reuse-previous=on postgresql:///b%3D"]
    assert re.findall(r"\\echo 'transaction (\d+): (\w+)", text) == [("9", "no"), ("10", "needs")]
    assert "\\303\\274\\047 '\n" in text
    assert text.count("lost_sequence VALUES ('s', 'q', 4)") == 1
    assert "holdfast_dry_run false" in "".join(recovery.generate())


def test_long_transaction_takes_several_statements(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(script, "_STATEMENT_LENGTH", 1)
    text = "".join(create(SECOND).generate())
    assert (text.count("INSERT INTO lost_row"), text.count("NULL);\nINSERT INTO lost_")) == (2, 2)


def test_rows_out_of_commit_order_are_an_error() -> None:
    with pytest.raises(StoredStateError, match="11"):
        list(create(replace(SECOND, transactions=SECOND.transactions[::-1])).generate())
