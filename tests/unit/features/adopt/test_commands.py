"""The output and the exit status of ``holdfast adopt``, and the conditions under which it applies its plan."""

import contextlib
from pathlib import Path

import pytest

from holdfast.core.config import settings
from holdfast.dcs import etcd
from holdfast.features.adopt import adopt, commands, queries
from holdfast.features.adopt.types import Plan
from holdfast.system import account
from tests.support.agent.context import FakeAgent, returning
from tests.support.cli.cluster import SimulatedCluster, sim

__all__ = ["sim"]


def test_plan_is_applied_unless_it_is_a_dry_run_or_has_refusals(
    sim: SimulatedCluster, monkeypatch: pytest.MonkeyPatch, tmp_path: Path
) -> None:
    applied: list[str] = []
    plan = Plan("n1", "primary", overrides=["wal_level"], next_step="continue")
    plan.add("create", returning(lambda: applied.append("create")))
    client = sim.create_client().settings
    (tmp_path / "agent.toml").touch()
    sim.stub(adopt, "plan_adoption", plan)
    sim.stub(etcd, "build_dry_run_settings", client.dcs)
    monkeypatch.setattr(commands, "run_async", sim.call)
    monkeypatch.setattr(account, "refuse_root", lambda config: None)
    monkeypatch.setattr(account, "refuse_root_on_installed_host", lambda: None)
    monkeypatch.setattr(settings, "parse_settings", lambda *args: FakeAgent().settings)
    monkeypatch.setattr(settings, "parse_client_settings", lambda *args: client)
    monkeypatch.setattr(queries, "open_server", contextlib.nullcontext)
    monkeypatch.setattr("holdfast.api.client.ClusterClient.dcs", lambda cluster: sim.dcs)
    command = f"adopt --config {tmp_path}/agent.toml"
    sim.run(f"{command} --dry-run").shows("n1 primary", "create", "Overrides", "wal_level", "--dry-run")
    assert sim.run(f"{command} --dry-run --json").json.items() >= {"done": False, "changes": ["create"]}.items()
    plan.refusals.append("patroni")
    sim.refuses(command, "n1 patroni", status=1)
    sim.run(f"{command} --dry-run", 1).shows("n1", "create", "...").warns("patroni")
    assert applied == []
    plan.refusals.clear()
    sim.run(command).shows("create", "Overrides", "wal_level", "continue")
    assert sim.run(f"{command} --json").json.items() >= {"done": True, "restart": False}.items()
    assert applied == ["create"] * 2
