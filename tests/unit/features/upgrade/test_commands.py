"""The options, the output and the exit status of ``holdfast upgrade major`` and ``holdfast adopt --from``."""

from dataclasses import replace
from pathlib import Path

import pytest

from holdfast.api.procedure.types import PlannedStep, ProcedureKind, ProcedureRecord
from holdfast.features.upgrade.commands import in_place
from holdfast.features.upgrade.importing import operations as importing
from holdfast.features.upgrade.importing.types import ImportCheck, ImportLogin
from holdfast.features.upgrade.in_place.operations import InPlaceResult
from tests.support.cli.cluster import SimulatedCluster, sim

__all__ = ["sim"]

STEPS = [PlannedStep("copy", "copy", False, False)]
UPGRADED = InPlaceResult(True, 15, 18, 40, 12, "strict", steps=STEPS)
URI = "postgresql://app@source/postgres"


@pytest.mark.parametrize(
    ("arguments", "facts"),
    [
        ("--to 18", "--in-place"),
        ("--in-place", "--to --bin-dir"),
        ("--in-place --to 18 --bin-dir /pg", "--to --bin-dir"),
        ("--dry-run abort", "abort"),
        ("start --source-bin-dir /", "--source-bin-dir pg_config"),
    ],
)
def test_invalid_options_are_refused(sim: SimulatedCluster, arguments: str, facts: str) -> None:
    sim.refuses(f"upgrade major {arguments}", facts)


@pytest.mark.parametrize(
    ("options", "result", "status", "lines"),
    [
        ("", UPGRADED, 0, ["18 12 s"]),
        ("", replace(UPGRADED, downtime_s=None, warnings=["analyze"]), 0, ["NOTICE analyze", "18 !held"]),
        ("", replace(UPGRADED, steps=[]), 0, ["18 already"]),
        ("--dry-run", UPGRADED, 0, ["1 copy", "15 18", "40 s", "strict", "backup"]),
        ("", replace(UPGRADED, refusals=["extension"]), 1, []),
    ],
)
def test_result_of_an_upgrade_in_place(
    sim: SimulatedCluster, options: str, result: InPlaceResult, status: int, lines: list[str]
) -> None:
    arguments = sim.stub(in_place, "upgrade_in_place", result)
    sim.run(f"upgrade major --in-place --to 18 {options}", status).shows(*lines)
    assert (arguments["major"], arguments["bin_dir"], arguments["dry_run"]) == (18, None, bool(options))
    assert sim.run(f"upgrade major --in-place --bin-dir pg --json {options}", status).json["ok"] is (status == 0)
    assert (arguments["major"], arguments["bin_dir"]) == (None, Path("pg").absolute())


def test_status_of_an_upgrade_shows_the_procedure_of_either_method(sim: SimulatedCluster) -> None:
    assert sim.run("upgrade major status --json").json == {"procedure": None, "replication": None, "notices": []}
    record = ProcedureRecord(ProcedureKind.UPGRADE, "in-place", "first", "holdfast upgrade major", None)
    sim.put(sim.keys.procedure(record.kind, record.name), record.to_json())
    sim.run("upgrade major status").shows("first interrupted")
    record = replace(record, name="", title="second", done=("subscribe",), data={"notices": ["views"]})
    for unreplicated in (
        replace(record, done=()),
        replace(record, is_aborting=True),
        replace(record, point_of_no_return="x"),
    ):
        sim.put(sim.keys.procedure(record.kind, ""), unreplicated.to_json())
        sim.run("upgrade major status").shows("second", "NOTICE views")


def test_import_needs_both_passwords(sim: SimulatedCluster, monkeypatch: pytest.MonkeyPatch, tmp_path: Path) -> None:
    for name in ("source", "superuser"):
        (tmp_path / name).write_text(name)
    monkeypatch.chdir(tmp_path)
    monkeypatch.delenv("PGPASSWORD", raising=False)
    command = f"adopt --from {URI} --superuser-password-file superuser"
    sim.refuses(command, "--password-file PGPASSWORD")
    monkeypatch.setenv("PGPASSWORD", "variable")
    sim.refuses(f"adopt --from {URI}", "--superuser-password-file")

    arguments = sim.stub(importing, "start_import", (STEPS, ImportCheck(["shop"], notices=["roles"])))
    sim.run(f"{command} --dry-run --exclude crm").shows("1 copy")
    assert arguments.items() >= {"login": ImportLogin(URI, "variable", "superuser"), "dry_run": True}.items()
    assert arguments["excluded"] == ["crm"]
    sim.run(f"{command} --password-file source").shows("holdfast adopt cutover")
    assert arguments["login"] == ImportLogin(URI, "source", "superuser")
    document = sim.run(f"{command} --json").json
    assert document == {"ok": True, "dry_run": False, "databases": ["shop"], "notices": ["roles"]}


def test_status_of_an_import_fails_after_an_error_or_with_a_problem(sim: SimulatedCluster) -> None:
    sim.stub(importing, "read_status", importing.ImportStatus(problems=["schema"]))
    sim.run("adopt status", 1).shows("no import", "PROBLEM schema")
    sim.stub(importing, "read_status", importing.ImportStatus())
    record = ProcedureRecord(ProcedureKind.IMPORT, "", "copy", "holdfast adopt", None)
    sim.put(sim.keys.procedure(record.kind, ""), record.to_json())
    sim.run("adopt status").shows("copy interrupted")
    sim.put(sim.keys.procedure(record.kind, ""), replace(record, error="full").to_json())
    assert sim.run("adopt status --json", 1).json["procedure"]["error"] == "full"


def test_import_is_completed_or_aborted(sim: SimulatedCluster) -> None:
    cutover = sim.stub(importing, "cut_over", ["sequences"])
    sim.run("adopt cutover --dry-run").shows("NOTICE sequences", "Nothing")
    sim.run("adopt cutover --terminate --without-password app").shows("NOTICE sequences", "complete")
    assert (cutover["options"], cutover["dry_run"]) == (importing.ImportCutoverOptions(("app",), True), False)
    abort = sim.stub(importing, "abort_import", [])
    sim.run("adopt abort").shows("is aborted")
    assert sim.run("adopt abort --without-source --dry-run --json").json == {"ok": True, "dry_run": True, "notices": []}
    assert (abort["without_source"], abort["dry_run"]) == (True, True)
