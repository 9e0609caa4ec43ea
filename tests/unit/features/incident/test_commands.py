"""The options, the output and the exit status of ``holdfast incident``, and of its captures and lost transactions."""

import json
from collections import Counter
from collections.abc import AsyncIterator
from dataclasses import replace
from pathlib import Path

import pytest

from holdfast.accounting import lost_reports
from holdfast.accounting.attribution import Attribution, InterruptedTransaction
from holdfast.accounting.loss_proof import LossAssessment
from holdfast.core.config.policy import DEFAULT_POLICY
from holdfast.core.model.capture import CaptureTrigger
from holdfast.core.model.client_identity import ClientIdentity, InterruptedOutcome
from holdfast.core.model.cluster_state import Member
from holdfast.core.model.lost_transactions import LostTransaction, LostTransactionReport, SalvageResult, TupleCounts
from holdfast.core.model.lsn import Lsn, WalPosition
from holdfast.features.incident import manifest
from holdfast.features.incident import operations as incidents
from holdfast.features.incident.capture import operations as captures
from holdfast.features.incident.capture.repository import VerificationProblem
from holdfast.features.incident.commands import lost as lost_commands
from holdfast.features.incident.lost import operations as lost
from holdfast.features.incident.lost.salvage.selection import Selection
from holdfast.features.incident.manifest import CaptureFileKind, CaptureState, OmissionReason, OmittedItem
from holdfast.features.incident.reconcile import operations as reconciliation
from holdfast.features.incident.reconcile import script
from holdfast.features.incident.reconcile.lost_rows import LostTransactionRef
from holdfast.features.incident.reconcile.matcher import ColumnPair, LedgerEntry
from holdfast.features.incident.reconcile.operations import ReconcileFinding, ReconcileResult
from holdfast.features.incident.reconcile.rules import ReconcileAction
from holdfast.features.incident.reconcile.selection import ReapplySelection
from tests.support.cli.cluster import START_MS, SimulatedCluster, sim
from tests.support.ha.event_histories import CREATED, SERVING, T0, event, failover

__all__ = ["sim"]

HISTORY = [CREATED, SERVING, *failover(0, "n1", "n2", 2), *failover(90_000, "n2", "n1", 3)]


@pytest.fixture
def failed_over(sim: SimulatedCluster) -> SimulatedCluster:
    """Provide a cluster with the incidents 2, at 23:00, and 3."""
    sim.stub(incidents, "read_lost_reports", ([], []))
    events = [*HISTORY, event(100_000, "n2", "test.late", 3)]
    sim.add_events(*(replace(e, at_ms=e.at_ms - T0 + START_MS - 3_600_000) for e in events))
    return sim


@pytest.mark.parametrize(
    ("arguments", "facts"),
    [
        ("show", "no incidents"),
        ("show --rto 5", "--rto 5"),
        ("show --follow --json", "--follow"),
        ("report --output a.md --output b.MD", "--output"),
        ("export 2 --everything", "--everything"),
        ("capture show --node n2", "n1 n2 n3"),
        ("lost rows", "no report n1 n2 n3"),
        ("lost reconcile --ledger a.csv --key id --include 1", "--sql"),
        ("lost reconcile --ledger a.csv --key =id", "--key"),
        ("lost reconcile --ledger a.csv --key id=", "--key"),
        ("lost reconcile --ledger a.csv --key id --compare a --compare a=b", "--compare a"),
        ("lost reconcile --ledger a.csv --key id --output /nonexistent/a", "--output"),
    ],
)
def test_invalid_request_is_refused(sim: SimulatedCluster, arguments: str, facts: str) -> None:
    sim.refuses(f"incident {arguments}", facts)


def test_incidents_are_listed_and_exported(failed_over: SimulatedCluster) -> None:
    failed_over.run("incident list").shows("2 2025-12-31 23:00:00 ~190 ms n1 n2", "3 23:01:30 ~190 ms n2 n1")
    assert [(i["number"], i["new_primary"]) for i in failed_over.run("incident list --json").json] == [
        (2, "n2"),
        (3, "n1"),
    ]
    first = failed_over.run("incident export 2 --json").json
    assert [e["kind"] for e in first] == [e.kind for e in failover(0, "n1", "n2", 2)]
    lines = failed_over.run("incident export --everything").text.splitlines()
    assert [json.loads(line)["kind"] for line in lines] == [*(e.kind for e in HISTORY), "test.late"]
    failed_over.refuses("incident export 4", "4 2 3")


def test_incident_is_compared_with_the_objectives_of_the_policy_or_the_options(failed_over: SimulatedCluster) -> None:
    policy = DEFAULT_POLICY.with_changes({"objective_rto_ms": 700, "objective_rpo_ms": 300})
    failed_over.put(failed_over.keys.policy, policy.to_json())
    failed_over.run("incident show").shows(
        "Incident 3 23:01:30", "n2 n1", "...", "--details holdfast incident report 3"
    )
    stored = failed_over.run("incident show 2 --json").json
    assert (stored["number"], stored["source"]) == (2, "dcs")
    overridden = failed_over.run("incident show 2 --json --rto 1.5min --rpo 2s --availability 90").json
    for document, values in ((stored, ["700 ms", "300 ms"]), (overridden, ["1 min 30 s", "2.00 s", "90"])):
        assert [value for value in values if value in " ".join(document["against_objectives"])] == values


def test_details_have_the_steps_the_phases_and_the_timeline(
    failed_over: SimulatedCluster, monkeypatch: pytest.MonkeyPatch
) -> None:
    async def wait_for_events(cluster: object, max_interval_s: float) -> AsyncIterator[None]:
        yield

    monkeypatch.setattr("holdfast.cluster.event_stream.wait_for_events", wait_for_events)
    failed_over.run("incident show 2 --details").shows(
        *("Incident 2", "...", "Probable causes", "...", "Steps", "✓ F done", "...", "phase", "detect 50 ms", "..."),
        *(
            "configuration",
            "None",
            "Recommendations",
            "drill",
            "Timeline",
            "+0 ms n2",
            "rule health.unreachable",
            "...",
        ),
        *("+900 ms n1", "rule follow.steady"),
    )
    failed_over.run("incident show 2 --follow").shows("Incident 2 n1 n2", "✓ F", *"AILOVER")


def test_report_is_written_in_each_format_and_audited(
    failed_over: SimulatedCluster, monkeypatch: pytest.MonkeyPatch, tmp_path: Path
) -> None:
    monkeypatch.chdir(tmp_path)
    failed_over.stub(incidents, "read_report_sections", [])
    html, markdown = tmp_path / "incident-3.html", tmp_path / "a.MD"
    failed_over.run("incident report").shows("n2 n1", "...", str(html))
    assert failed_over.run("incident report 2 --output a.MD --json").json == {"incident": 2, "markdown": str(markdown)}
    assert (html.read_text()[0], markdown.read_text()[0]) == ("<", "#")
    reported = [(e.detail["incident"], e.detail["files"]) for e in failed_over.list_events("incident.reported")]
    assert reported == [(3, [str(html)]), (2, [str(markdown)])]


FILE = manifest.CapturedFile("a", CaptureFileKind.CONTROL, "a", 600, 600, "", "copy")
BARE = manifest.CaptureManifest("n1", "1", 2, "", CaptureTrigger.REWIND, CaptureState.RUNNING, START_MS, "/captures/c1")
FULL = replace(
    BARE,
    node="n2",
    epoch=3,
    state=CaptureState.PARTIAL,
    ended_at_ms=START_MS + 420,
    end_of_wal=WalPosition(2, Lsn(0x90)),
    divergence_lsn=Lsn(0x50),
    files=(FILE, FILE, replace(FILE, kind=CaptureFileKind.HISTORY)),
    omitted=(
        OmittedItem("base", CaptureFileKind.DATA, OmissionReason.NO_SPACE, 4, 5000, "full"),
        OmittedItem("key", CaptureFileKind.DATA, OmissionReason.SECRET),
    ),
    snapshot=manifest.VolumeSnapshotResult(False, "busy", 1),
    encrypted_to=("age1",),
    sent_to="s3://b",
)


def test_captures_are_listed_and_shown(sim: SimulatedCluster) -> None:
    sim.run("incident capture list", 1).shows("capture_timeout_s").warns("n1 n2 n3")
    sim.stub(captures, "read_captures", ([BARE, FULL], []))
    sim.run("incident capture list").warns().shows(
        "2026-01-01 n1 epoch 2 running 0 files !missing !sent", "n2 3 partial 3 files 1,800 bytes 1 item missing s3://b"
    )
    listed = sim.run("incident capture list --json").json["captures"]
    assert [(c["bytes"], c["missing"], c["encrypted"]) for c in listed] == [(0, [], False), (1800, ["base"], True)]
    sim.run("incident capture show --epoch 2").shows("n1 2 rewind running", "2026-01-01 !took", "/captures/c1")
    sim.run("incident capture show").shows(
        *("n2 3", "420 ms", "0/90 timeline 2 0/50", "control 2 files 1,200", "history 1 file 600"),
        *("base 4 files 5,000 full", "key !bytes", "failed busy", "age1", "s3://b c1", "/captures/c1"),
    )
    assert sim.run("incident capture show --node n1 --json").json["epoch"] == 2
    sim.refuses("incident capture show --node n1 --epoch 3", "--node n1 --epoch 2 --node n2 --epoch 3")


def test_capture_is_verified_downloaded_and_decrypted(sim: SimulatedCluster) -> None:
    sim.stub(captures, "read_captures", ([FULL], []))
    sim.stub(captures, "verify_on_node", (FULL, []))
    sim.run("incident capture verify").shows("3 files partial match")
    sim.stub(captures, "verify_on_node", (FULL, [VerificationProblem("a", "damaged")]))
    sim.run("incident capture verify", 1).shows("a damaged", "1 problem")
    assert sim.run("incident capture verify --json", 1).json.items() >= {"is_intact": False, "files": 3}.items()
    sim.stub(captures, "download_capture")
    sim.run("incident capture download --output /copy").shows("3 files /copy")
    assert sim.run("incident capture download --output /copy --json").json == {"target": "/copy", "files": 3}
    sim.stub(captures, "download_and_decrypt", [Path("a")])
    sim.run("incident capture decrypt --identity /dev/null --output /plain").shows("1 file /plain")
    assert sim.run("incident capture decrypt --identity /dev/null --output /plain --json").json["files"] == 1


CLIENT = ClientIdentity("app", "shop")
ORDER = LostTransaction(701, Lsn(6), "12:00", relations={"shop.public.orders": TupleCounts(inserted=2, deleted=1)})
REPORT = LostTransactionReport(Member("n1", "1"), 2, 1, Lsn(5), Lsn(1005), "/evidence", (ORDER,))
SALVAGED = replace(REPORT, salvage=SalvageResult(False, 3, {"t": "f"}, ("toast",), 2500, encrypted_to=("age1",)))


def test_nothing_counts_as_lost_only_with_a_proof(sim: SimulatedCluster) -> None:
    sim.run("incident lost show", 1).shows("no divergent WAL", "unknown", "...").warns("n1 n2 n3")
    sim.stub(lost_reports, "read_lost_reports", ([REPORT], []))
    sim.stub(lost, "read_loss_assessment", (LossAssessment(True), [REPORT]))
    sim.run("incident lost show").warns().shows(
        "n1 epoch 2 1,000 bytes 0/5 1 client 0 internal",
        "xid 701 committed 12:00 shop.public.orders 2 inserted 1 deleted !updated !epoch !earlier",
        *("quorum", "/evidence", "proved", "Not checked"),
    )
    document = sim.run("incident lost show --json").json
    (report,) = document["reports"]
    assert (document["nothing_lost"], report["quorum_required"], report["rows"]) == (True, True, None)
    assert [t["relations"] for t in report["transactions"]] == [{"shop.public.orders": {"inserted": 2, "deleted": 1}}]


def test_lost_transactions_are_shown_with_their_clients_and_omissions(sim: SimulatedCluster) -> None:
    prepared = replace(ORDER, xid=702, prepared_gid="g1", client=CLIENT, tokens=("t1",), is_partial=True, timeline=1)
    in_doubt = replace(ORDER, xid=703, in_doubt_gid="g2", timeline=2)
    report = replace(SALVAGED, epoch=3, transactions=(prepared, in_doubt), read_error="torn", omitted=("log",))
    sim.stub(lost_reports, "read_lost_reports", ([report], []))
    sim.stub(lost, "read_loss_assessment", (LossAssessment(False, ("asynchronous",)), []))
    client = InterruptedTransaction(CLIENT, InterruptedOutcome.UNKNOWN, "n1", 1, START_MS, "p1")
    sim.stub(lost, "read_attribution", Attribution((replace(client, node="n9"), *[client] * 50), 1200))
    sim.run("incident lost show", 1).shows(
        *("n1 epoch 3 2 client", "702 prepared g1 earlier client token t1 epoch 1", "703 g2 committed epoch 2"),
        *("torn", "log", "3 changes 1 tables 2.5 s", "age1", "toast", "/evidence", "unknown asynchronous", "Clients"),
        *("1 earlier --json", *["2026-01-01 00:00:00 unknown n1 epoch 1"] * 50, "1,200 more"),
    )
    (serialized,) = sim.run("incident lost show --json", 1).json["reports"]
    assert [(t["epoch"], t["client"] and t["client"]["user"]) for t in serialized["transactions"]] == [
        (1, "app"),
        (2, None),
    ]


def test_rows_are_selected_from_one_failover(sim: SimulatedCluster) -> None:
    other_node = replace(SALVAGED, member=Member("n2", "2"), transactions=(replace(ORDER, xid=702, lsn=Lsn(7)),))
    later = replace(SALVAGED, epoch=4, timeline=3, divergence_lsn=Lsn(2000))
    sim.stub(lost_reports, "read_lost_reports", ([SALVAGED, other_node, later, replace(REPORT, epoch=9)], []))
    rows = sim.stub(lost_commands, "print_rows")
    sim.refuses("incident lost rows", "more --node n1 --epoch 2 --node n2 --epoch 2 --node n1 --epoch 4 !9")
    for options, reports, warnings in (
        ("--epoch 2", [SALVAGED, other_node], []),
        ("--node n2", [other_node], ["omit --node"]),
        ("--node n1 --epoch 4", [later], []),
    ):
        sim.run(f"incident lost rows {options}").warns(*warnings)
        assert rows["reports"] == reports
    arguments = sim.stub(lost_commands, "print_script")
    sim.run("incident lost sql --epoch 4 --include 1 --exclude 2 --accept-unverified 3 --dbname shop --dry-run")
    assert arguments["selection"] == Selection(frozenset({1}), frozenset({2}), frozenset({3}), database="shop")
    assert arguments["is_dry_run"]


RECONCILE = "incident lost reconcile --ledger a.csv --key id=order_id --compare total"


@pytest.mark.parametrize(("unreachable", "status"), [([], 0), (["n3"], 1)])
def test_reconciliation_without_findings_fails_only_if_a_node_is_missing(
    sim: SimulatedCluster, unreachable: list[str], status: int
) -> None:
    result = ReconcileResult("orders", True, unreachable, unreachable, [], Counter({"nothing.in-database": 1}))
    arguments = sim.stub(reconciliation, "reconcile", result)
    sim.run(RECONCILE, status).shows("orders 1 entry", "nothing 1 entry", "No action").warns(*unreachable)
    assert arguments["request"].keys == (ColumnPair("id", "order_id"),)
    assert arguments["request"].compared == (ColumnPair("total", "total"),)


def test_reconciliation_lists_at_most_20_of_each_kind(sim: SimulatedCluster) -> None:
    result = ReconcileResult("orders", False, [], [], [LostTransactionRef(REPORT, ORDER)] * 22)
    result.entry_counts["refund.not-found"] = 21
    result.findings["refund.not-found"] = [
        ReconcileFinding("refund.not-found", ("5",), LedgerEntry("line", {"id": "5", "total": None}))
    ] * 21
    result.row_counts["reapply.change"] = 20
    result.findings["reapply.change"] = [ReconcileFinding("reapply.change", ("5", "x"), None, 0, "update")] * 20
    result.duplicate_ledger_keys = {(f"k{number}",): None for number in range(1, 22)}
    result.duplicate_ledger_count = 30
    result.duplicate_lost_keys = (("6",),)
    result.selection = ReapplySelection(frozenset(range(21)), {0: {ReconcileAction.DIFFERS: 2}}, {0: (21,)})
    sim.stub(reconciliation, "reconcile", result)
    transaction = "xid 701 n1 epoch 1 12:00"
    sim.run(RECONCILE, 1).shows(
        *("orders 21 entries 20 lost rows", "re-apply 20 rows", "refund 21 entries"),
        *("reapply.change", *[f"update 5 x {transaction}"] * 20),
        *("refund.not-found", *["line id 5 total NULL"] * 20, "1 more --output"),
        *("ledger k1 k20 1 more !k21", "30 entries", "inserted 6 !and", "no unique index", "21 transactions"),
        *(transaction, "2 to review", "depends 701", *[transaction] * 19, "1 more", "--sql"),
    )
    sim.stub(script, "write_script", 3)
    sim.run(f"{RECONCILE} --sql /restore.sql", 1).shows("...", "/restore.sql", "3 transactions")
    document = sim.run(f"{RECONCILE} --sql /restore.sql --json", 1).json
    assert (
        document.items() >= {"unresolved": 41, "sql": "/restore.sql", "ends_with_rollback": 3, "output": None}.items()
    )
    assert [(t["reapply"], t["depends_on"]) for t in document["transactions"][::21]] == [(True, [21]), (False, [])]
    assert [finding.keys() - {"rule", "action", "key"} for finding in document["findings"][::40]] == [
        {"position", "entry"},
        {"transaction", "change"},
    ]
    assert sim.run(f"{RECONCILE} --json", 1).json.items() >= {"sql": None, "ends_with_rollback": 0}.items()
