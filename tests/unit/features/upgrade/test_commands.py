"""The options, the output and the exit status of ``holdfast upgrade major``."""

import contextlib
from dataclasses import replace
from pathlib import Path
from typing import Any

import pytest

from holdfast.api.procedure.types import PlannedStep, ProcedureKind, ProcedureRecord, ProcedureStep
from holdfast.features.upgrade import cutover, operations
from holdfast.features.upgrade.commands import in_place, upgrade
from holdfast.features.upgrade.cutover import CutoverOptions, CutoverResult
from holdfast.features.upgrade.in_place import operations as in_place_operations
from holdfast.features.upgrade.in_place.operations import InPlaceResult
from tests.support.agent.context import fake, returning
from tests.support.cli.cluster import SimulatedCluster, sim

__all__ = ["sim"]

STEPS = [PlannedStep("copy", "copy", False, False)]
UPGRADED = InPlaceResult(True, 15, 18, 40, 12, "strict", steps=STEPS)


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


@pytest.fixture
def procedure(sim: SimulatedCluster, monkeypatch: pytest.MonkeyPatch, tmp_path: Path) -> Any:
    """Provide a started upgrade from the cluster main to the cluster next, whose file is next.toml."""
    monkeypatch.chdir(tmp_path)
    for name in ("next", "other"):
        Path(f"{name}.toml").touch()
    settings = sim.create_client().settings

    def read_settings(path: Path, option: str) -> object:
        return settings.model_copy(update={"cluster": settings.cluster.model_copy(update={"name": path.stem})})

    data = {"target": "next", "notices": ["sequences"]}
    started = fake(is_new=False, dry_run=False, record=None, data=data, plan=returning(lambda steps: STEPS))
    started.update = returning(data.update)
    started.wait_for_operator = returning(lambda reason, command: data.update(next_command=command))
    monkeypatch.setattr(operations, "open_upgrade", lambda *args, dry_run: contextlib.nullcontext(started))
    monkeypatch.setattr(operations, "read_plan", lambda record: fake(target_config="next.toml"))
    monkeypatch.setattr(operations, "require_started", lambda record: None)
    monkeypatch.setattr(operations, "build_start_steps", lambda *args: [])
    monkeypatch.setattr(upgrade, "read_client_settings", read_settings)
    monkeypatch.setattr(upgrade, "_build_host", lambda location, *args: location.name)
    monkeypatch.setattr("holdfast.api.client.ClusterClient.discover", returning(lambda client: None))
    return started


def test_upgrade_is_planned_once_and_resumed_with_its_own_target(sim: SimulatedCluster, procedure: Any) -> None:
    planned = sim.stub(operations, "plan_upgrade")
    started = sim.stub(operations, "start_upgrade")
    sim.run("upgrade major start").shows("NOTICE sequences", "cutover")
    assert (planned, started["host"]) == ({}, "next.toml")
    sim.refuses("upgrade major start --target other.toml", "other next")
    procedure.is_new = True
    document = sim.run("upgrade major start --target next.toml --allow-materialized-views --json").json
    assert document.items() >= {"ok": True, "dry_run": False, "notices": ["sequences"]}.items()
    assert planned["allow_materialized_views"]


@pytest.mark.parametrize(
    ("command", "serving", "compares_rows", "choices"),
    [("cutover", "next", True, ("finish", "rollback")), ("rollback", "main", False, ("cutover", "abort"))],
)
def test_clients_are_moved_and_the_next_commands_are_recorded(
    sim: SimulatedCluster, procedure: Any, command: str, serving: str, compares_rows: bool, choices: tuple[str, str]
) -> None:
    checked = sim.stub(cutover, "check_switch")
    switched = sim.stub(cutover, "switch_clusters", CutoverResult(serving, 40))
    steps = sim.run(f"upgrade major {command} --dry-run --json").json["steps"]
    assert ("compare" in [step["name"] for step in steps], len(steps) > 1) == (compares_rows, True)
    assert not any(step["is_done"] or step["is_irreversible"] for step in steps)
    assert (switched, checked["options"]) == ({}, CutoverOptions(compares_rows=compares_rows))
    options = "--max-stall 100 --timeout 0 --force --lose-changes --lose-slots"
    sim.run(f"upgrade major {command} {options}").shows(f"40 ms {' '.join(choices)}")
    assert switched["options"] == CutoverOptions(100, 0, True, True, True, compares_rows)
    assert switched["new"].name == serving
    assert tuple(procedure.data[key].split()[-1] for key in ("next_command", "abort_command")) == choices
    sim.stub(cutover, "switch_clusters", CutoverResult(serving, None))
    sim.run(f"upgrade major {command}").shows("clients !ms")
    assert sim.run(f"upgrade major {command} --json").json["active_cluster"] == serving
    sim.refuses(f"upgrade major {command} --max-stall 99", "--max-stall")
    sim.refuses(f"upgrade major {command} --timeout -1", "--timeout")


@pytest.mark.usefixtures("procedure")
def test_upgrade_is_finished_or_aborted_even_without_its_target(sim: SimulatedCluster) -> None:
    steps = [ProcedureStep("drop", "slots", returning(list), is_irreversible=True)]
    finished = sim.stub(operations, "finish_upgrade", steps)
    sim.run("upgrade major finish --lose-slots").shows("NOTICE sequences", "finished etcd")
    assert (finished["lose_slots"], finished["lose_changes"]) == (True, False)
    expected = {"name": "drop", "description": "slots", "is_done": True, "is_irreversible": True}
    assert sim.run("upgrade major finish --json").json["steps"] == [expected]
    aborted = sim.stub(operations, "abort_upgrade", steps)
    sim.run("upgrade major abort --lose-changes").shows("aborted empty")
    assert (aborted["host"], aborted["lose_slots"], aborted["lose_changes"]) == ("next.toml", False, True)
    Path("next.toml").unlink()
    sim.refuses("upgrade major finish", "next.toml --target")
    sim.run("upgrade major abort").shows("without next.toml", "aborted")
    assert aborted["host"] is None
    sim.stub(in_place_operations, "is_unfinished", True)
    sim.stub(in_place_operations, "abort_in_place", steps)
    sim.run("upgrade major abort").shows("aborted !empty")
