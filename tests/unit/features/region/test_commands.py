"""The options and the output of ``holdfast region``."""

from pathlib import Path

import pytest

from holdfast.features.region import operations, rules
from holdfast.features.region.types import RegionResult
from tests.support.cli.cluster import SimulatedCluster, sim

__all__ = ["sim"]

RESULT = RegionResult("done", ("lag",), ("first",), {"term": 2})


@pytest.mark.parametrize(
    ("command", "operation", "expected"),
    [
        ("switchover --to dr --lose-slots", "switch_regions", {"target": "dr", "lose_slots": True, "force": False}),
        ("promote --fencing-command off", "promote_region", {"fencing_command": "off", "skip_archive": False}),
        ("rejoin", "rejoin_region", {}),
        ("remove --force", "remove_region", {"force": True}),
    ],
)
def test_change_prints_its_steps_and_warnings(
    sim: SimulatedCluster, command: str, operation: str, expected: dict[str, object]
) -> None:
    arguments = sim.stub(operations, operation, RESULT)
    sim.run(f"region {command}").shows("done", "first").warns("WARNING lag")
    assert arguments.items() >= (expected | {"dry_run": False}).items()
    document = sim.run(f"region {command} --dry-run --json").json
    assert document == {
        "ok": True,
        "dry_run": True,
        "message": "done",
        "warnings": ["lag"],
        "steps": ["first"],
        "term": 2,
    }
    assert arguments["dry_run"]


def test_added_region_is_named_by_its_file(sim: SimulatedCluster, tmp_path: Path) -> None:
    file = tmp_path / "dr.toml"
    file.write_text(f'cluster.name = "dr"\ndcs.endpoints = ["http://dr:2379"]\napi.token_file = "{file}"')
    arguments = sim.stub(operations, "add_region", RESULT)
    sim.refuses(f"region add --standby {file} --name other", "--name")
    sim.run(f"region add --standby {file} --dry-run")
    assert (arguments["home"].name, arguments["standby"].name, arguments["dry_run"]) == ("main", "dr", True)


@pytest.mark.parametrize("status", [0, 1])
def test_status_fails_unless_both_regions_are_healthy(
    sim: SimulatedCluster, monkeypatch: pytest.MonkeyPatch, status: int
) -> None:
    document = {"healthy": status == 0, "regions": [], "summary": "lag", "next_step": "wait"}
    sim.stub(operations, "read_regions", ())
    monkeypatch.setattr(rules, "describe_regions", lambda: document)
    sim.run("region status", status).shows("lag", "wait")
    assert sim.run("region status --json", status).json == document
