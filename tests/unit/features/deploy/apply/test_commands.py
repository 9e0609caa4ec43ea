"""The options and the output of ``holdfast apply``."""

from pathlib import Path

import pytest

from holdfast.features.deploy.apply import operations
from holdfast.features.deploy.apply.types import ApplyReport, Difference
from tests.support.cli.cluster import SimulatedCluster, sim

__all__ = ["sim"]

CHANGED = ApplyReport([Difference("jit", "off")])
PENDING = ApplyReport(pending_restart={"n1": ("wal_level",)})


@pytest.mark.parametrize(
    ("options", "report", "lines"),
    [
        ("", CHANGED, ["jit off", "applied trigger"]),
        ("--dry-run", CHANGED, ["jit off", "dry run"]),
        ("", ApplyReport([], CHANGED.changes, ["old"], ["tls"]), ["kept jit", "tls", "WARNING old", "nothing"]),
        ("", PENDING, ["n1 wal_level", "--restart", "nothing"]),
        ("--restart", PENDING, ["n1 wal_level", "nothing"]),
        ("--restart", ApplyReport(restarted=["n2", "n1"]), ["restarted n2 n1", "applied"]),
    ],
)
def test_report_is_printed(sim: SimulatedCluster, options: str, report: ApplyReport, lines: list[str]) -> None:
    arguments = sim.stub(operations, "apply_declaration", report)
    sim.run(f"apply --subscription-trigger {options}").shows(*lines)
    assert arguments["declaration"].subscription_trigger is True
    assert (arguments["dry_run"], arguments["restart"]) == (options == "--dry-run", options == "--restart")


def test_file_is_required_without_the_trigger(sim: SimulatedCluster, tmp_path: Path) -> None:
    sim.refuses("apply", "FILE")
    (file := tmp_path / "cluster.toml").touch()
    arguments = sim.stub(operations, "apply_declaration", CHANGED)
    assert sim.run(f"apply {file} --json").json.items() >= {"ok": True, "dry_run": False, "restarted": []}.items()
    assert not arguments["declaration"].subscription_trigger
    sim.stub(operations, "apply_declaration", KeyboardInterrupt())
    sim.run(f"apply {file}", 130).warns("interrupted again")
