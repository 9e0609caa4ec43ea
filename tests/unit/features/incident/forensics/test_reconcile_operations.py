"""``holdfast incident lost rows`` and ``reconcile``, from the salvaged files and the ledger to the findings."""

import contextlib
import json
from collections.abc import Sequence
from dataclasses import replace
from pathlib import Path
from typing import Any

import pytest

from holdfast.accounting import lost_reports
from holdfast.api.client import ClusterClient
from holdfast.core.model.cluster_state import Member
from holdfast.core.model.lost_transactions import LostTransaction, LostTransactionReport, SalvageResult, TupleCounts
from holdfast.core.model.lsn import Lsn
from holdfast.features.incident.lost.operations import SalvageCopy
from holdfast.features.incident.lost.salvage.selection import Selection
from holdfast.features.incident.reconcile import operations
from tests.support.agent.context import fake, returning
from tests.support.cli.cluster import SimulatedCluster, sim
from tests.support.ha.builders import make_state

__all__ = ["sim"]

ORDERS = "shop.public.orders"
RECONCILE = "incident lost reconcile --ledger ledger.csv --key id --compare total"


def order(key: int | None, total: int = 10) -> dict[str, str | None]:
    return {"id": None if key is None else str(key), "total": str(total)}


class Failover:
    """A cluster whose former primary has lost rows of `ORDERS`, which has since got the column ``added``."""

    def __init__(self, sim: SimulatedCluster, monkeypatch: pytest.MonkeyPatch) -> None:
        self.sim = sim
        self.current: list[dict[str, str | None]] = []
        self.reports: list[LostTransactionReport] = []
        self.gaps: list[str] = []
        self._files: dict[str, str] = {}
        table = fake(
            get_column_types=returning(lambda: {"id": "integer", "total": "numeric", "added": "text"}),
            is_unique=returning(lambda columns: True),
            fetch_rows=returning(self._fetch_rows),
            list_databases=returning(lambda: {1: "postgres", 2: "shop"}),
        )
        worker = fake(open=returning(lambda kind, *names: table))
        sim.put(sim.keys.cluster_state, make_state().to_json())
        sim.stub(lost_reports, "read_lost_reports", (self.reports, []))
        sim.stub(operations, "read_lost_reports", (self.reports, []))
        monkeypatch.setattr(operations, "start_worker", lambda *args, url: contextlib.nullcontext(worker))
        monkeypatch.setattr(operations, "find_salvage_gaps", lambda *args: self.gaps)
        monkeypatch.setattr(operations, "LOOKUP_BATCH_SIZE", 2)
        monkeypatch.setattr(ClusterClient, "download", returning(self._download))

    def _fetch_rows(self, columns: Sequence[str], keys: Sequence[tuple[str]]) -> list[dict[str, str | None]]:
        return [row | {"added": "new"} for row in self.current if (row["id"],) in keys]

    def _download(self, client: object, node: str, path: str, name: str, target: Path) -> None:
        target.write_text(self._files[name])

    def lose(self, *changes: tuple[str, object, object], table: str = ORDERS, xids: Sequence[int] = ()) -> None:
        """Add the report of a further failover, by default with a transaction for each change and XIDs from 701."""
        xids = xids or range(701, 701 + len(changes))
        lsn = 100 * (len(self.reports) + 1)
        rows = [
            {"xid": xid, "committed_at": "", "prepared_gid": None, "partition": None}
            | dict(zip(("change", "before", "after"), change, strict=True))
            for xid, change in zip(xids, changes, strict=True)
        ]
        text = self._files[f"{lsn}/rows"] = "".join(json.dumps(row) + "\n" for row in rows)
        relations = {table: TupleCounts(inserted=1)}
        lost = tuple(LostTransaction(xid, Lsn(lsn + xid - 700), "", relations=relations) for xid in sorted(set(xids)))
        salvage = SalvageResult(True, len(rows), {table: "rows"}, sizes_bytes={"rows": len(text)})
        timeline = len(self.reports) + 1
        report = LostTransactionReport(Member("n2", "2"), timeline + 1, timeline, Lsn(lsn), Lsn(lsn + 99), "", lost)
        self.reports.append(replace(report, evidence_dir=f"/lost/{lsn}", salvage=salvage))

    def reconcile(self, ledger: str, options: str = "", status: int = 1) -> Any:
        Path("ledger.csv").write_text("\n".join(["id,total", *ledger.split()]))
        return self.sim.run(f"{RECONCILE} {options} --json", status).json


@pytest.fixture
def failover(sim: SimulatedCluster, monkeypatch: pytest.MonkeyPatch, tmp_path: Path) -> Failover:
    monkeypatch.chdir(tmp_path)
    return Failover(sim, monkeypatch)


def test_each_entry_and_each_lost_row_is_classified(failover: Failover) -> None:
    failover.lose(
        ("insert", None, order(1)),
        ("insert", None, order(2)),
        ("insert", None, order(3)),
        ("update", order(4, 5), order(4)),
        ("delete", order(5), None),
        ("update", None, order(6)),
        ("update", order(7), None),
        ("delete", None, None),
        ("insert", None, order(None)),
    )
    failover.current += [order(3), order(4, 5), order(5), order(6, 5), order(8), order(9, 5)]
    document = failover.reconcile("1,10.0 3,10 4,10 5,10 6,10 8,10 9,10 10,10 010,10 x,10", "--output findings")
    findings = document["findings"]
    assert {(f["transaction"], f["change"], f["rule"]) for f in findings if "transaction" in f} == {
        (0, "insert", "reapply.in-ledger"),
        (1, "insert", "ignore.not-in-ledger"),
        (3, "update", "reapply.change"),
        (4, "delete", "review.deleted"),
        (5, "update", "review.key-conflict"),
        (6, "update", "review.unknown-key"),
        (7, "delete", "review.unknown-key"),
        (8, "insert", "review.null-key"),
    }
    assert {f["entry"]["id"]: f["rule"] for f in findings if "entry" in f} == {
        "1": "reapply.in-ledger",
        "4": "reapply.change",
        "5": "review.deleted",
        "6": "review.key-conflict",
        "9": "differs.in-database",
        "10": "refund.not-found",
        "010": "refund.not-found",
        "x": "review.invalid-key",
    }
    assert [t["xid"] for t in document["transactions"] if t["reapply"]] == [701, 704]
    assert document["unresolved"] == 15
    written = Path("findings")
    assert sorted(written.read_text().splitlines()) == sorted(map(json.dumps, findings))
    assert written.stat().st_mode & 0o777 == 0o600


def test_counts_include_what_is_not_listed(failover: Failover, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(operations, "MAX_LISTED", 2)
    failover.gaps.append("torn")
    document = failover.reconcile("1,1 1,1 2,1 2,1 3,1 3,1 4,1", f"--table {ORDERS}")
    assert ([f["rule"] for f in document["findings"]], document["unresolved"]) == (["review.not-found"] * 2, 7)
    failover.sim.run(f"{RECONCILE} --table {ORDERS}", 1).shows("...", "ledger 1 2 !3", "3 entries", "...")


def test_selected_transaction_depends_on_the_writer_of_a_row_that_it_changes(failover: Failover) -> None:
    changes = ("insert", None, order(1)), ("update", order(1), order(1, 20)), ("insert", None, order(2))
    failover.lose(*changes, xids=(701, 702, 702))
    transactions = failover.reconcile("2,10")["transactions"]
    assert [(t["reapply"], t["depends_on"]) for t in transactions] == [(False, []), (True, [0])]


def test_table_and_columns_must_be_known(failover: Failover) -> None:
    failover.sim.refuses(RECONCILE, "--table no rows")
    failover.lose(("insert", None, order(1)))
    failover.sim.refuses(f"{RECONCILE} --compare price", "--compare price id total added")
    failover.sim.refuses(f"{RECONCILE} --table shop.orders", "--table postgres shop")
    failover.sim.refuses(f"{RECONCILE} --table store.public.orders", "--table postgres shop")
    failover.lose(("insert", None, order(2)), table="shop.public.carts")
    failover.sim.refuses(RECONCILE, f"--table shop.public.carts {ORDERS}")
    assert [f["key"] for f in failover.reconcile("", f"--table {ORDERS}", status=0)["findings"]] == [["1"]]
    failover.sim.call(failover.sim.dcs.delete(failover.sim.keys.cluster_state))
    failover.sim.refuses(RECONCILE, "no primary", status=1)


def test_script_has_the_failovers_of_the_selected_and_the_named_transactions(
    failover: Failover, monkeypatch: pytest.MonkeyPatch
) -> None:
    def download_script(copy: object, reports: list[LostTransactionReport], selection: Selection) -> object:
        contents = [[report.timeline for report in reports], sorted(selection.in_ledger or ())]
        return fake(generate=lambda: [json.dumps(contents)], undecided_count=0)

    monkeypatch.setattr(SalvageCopy, "download_script", returning(download_script))
    failover.lose(("insert", None, order(1)))
    failover.lose(("insert", None, order(2)), ("insert", None, order(3)))
    for options, timelines in (("", [1]), *((f"--{o} 702", [1, 2]) for o in ("include", "accept-unverified"))):
        failover.reconcile("1,10", f"--sql script {options}")
        assert json.loads(Path("script").read_text()) == [timelines, [[1, 701]]]
    failover.sim.refuses(f"{RECONCILE} --sql script --exclude 701", "701 --epoch")


def test_rows_are_printed_unless_their_file_has_changed_or_is_encrypted(failover: Failover) -> None:
    failover.lose(("update", order(None), {"a": "x" * 60, "b": "y" * 61}), ("delete", None, None))
    failover.sim.run("incident lost rows").shows(
        f"{ORDERS} xid 701 update id NULL total 10 -> a {'x' * 60} b {'y' * 60}'… 61", "702 delete unavailable"
    )
    assert [row["before"] for row in failover.sim.run("incident lost rows --json").json["rows"]] == [order(None), None]
    failover.sim.refuses("incident lost rows --table carts", f"carts {ORDERS}")
    failover.sim.refuses("incident lost sql", "n2 earlier version")
    (report,) = failover.reports
    assert report.salvage is not None
    failover.reports[0] = replace(report, salvage=replace(report.salvage, sizes_bytes={"rows": 1}))
    failover.sim.refuses("incident lost rows", "/lost/100/rows n2 changed 1")
    failover.reports[0] = replace(report, salvage=replace(report.salvage, encrypted_to=("age1",)))
    failover.sim.refuses("incident lost rows", "age1 --identity")
