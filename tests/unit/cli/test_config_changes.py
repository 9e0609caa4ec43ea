"""Warnings, results and hints of ``holdfast config`` and ``holdfast restart``."""

import tempfile
from dataclasses import replace
from pathlib import Path

import pytest

from holdfast.cluster import cluster_config, restart
from holdfast.cluster.cluster_config import ConfigChangeResult, ConfigSnapshot
from holdfast.cluster.restart import StartFailureWatch
from holdfast.core.model.cluster_config import ClusterConfig, NodeConfigStatus, ParameterOverride
from holdfast.core.model.drain import DrainOptions
from holdfast.core.model.errors import HoldfastError
from holdfast.core.model.findings import Finding, Severity
from holdfast.core.model.hba import find_hba_warnings, normalize_rule
from holdfast.core.model.sizing import SizedParameter
from holdfast.ha.repair_backoff import REPAIR_FAILING
from holdfast.ha.restart_order import RestartMethod, RestartStep
from tests.support.cli.cluster import START_MS, SimulatedCluster

RULE = "host app app all md5"
CONFIG = ClusterConfig().revise({"work_mem": "8MB"}, [RULE], "alice", START_MS)
APPLIED = NodeConfigStatus(CONFIG, is_applied=True, started_at="today")


@pytest.mark.parametrize(
    ("first", "second", "is_shadowed"),
    [
        ("host all all all md5", "hostssl app app 10.0.0.0/24 md5", True),
        ("host a, b all 10.0.0.0 255.0.0.0 reject", "host b app 10.1.0.0/16 md5", True),
        ("local all all peer", "local app app md5", True),
        ("host all all all md5", "local app app md5", False),
        ("host all all all md5", "host replication app all md5", False),
        ("hostssl all all all md5", "host app app all md5", False),
        ("host all all 0.0.0.0/0 md5", "host app app ::1/128 md5", False),
        ("host all all 10.0.0.0/24 reject", "host app app 10.0.0.0/8 md5", False),
        ('host "all" all all reject', "host app app all md5", False),
        ("host all app all reject", "host app app,other all md5", False),
    ],
)
def test_shadowed_rule_gets_a_warning(first: str, second: str, is_shadowed: bool) -> None:
    assert ["has no effect" in warning for warning in find_hba_warnings([first, second])] == [True] * is_shadowed


@pytest.mark.parametrize("address", ["all", "0.0.0.0/0", "0.0.0.0 0.0.0.0", "::/0"])
def test_rule_that_rejects_all_clients_gets_a_warning(address: str) -> None:
    (warning,) = find_hba_warnings([f"host all all {address} reject"])
    assert "rejects all TCP clients" in warning


def test_white_space_matters_only_within_quotes() -> None:
    assert normalize_rule(' host\ta, b   "x  y" all reject # why') == 'host a,b "x  y" all reject'


def test_stored_change_is_pending_on_a_stopped_server_and_fails_on_a_running_one() -> None:
    stopped = NodeConfigStatus(ClusterConfig(), error="timed out")
    result = ConfigChangeResult(1, nodes={"n1": stopped, "n2": None})
    assert (result.ok, result.pending_nodes) == (True, ["n1", "n2"])
    running = NodeConfigStatus(ClusterConfig(), error="invalid", started_at="today")
    assert not ConfigChangeResult(1, nodes={"n1": running}).ok


def test_only_a_new_failure_to_start_ends_a_restart() -> None:
    old, new = (Finding(REPAIR_FAILING, Severity.ALARM, "", f"Attempts: {count}.") for count in (5, 6))
    watch = StartFailureWatch("n2")
    watch.observe([old])
    watch.observe([old])
    with pytest.raises(HoldfastError, match=r"does not start on n2.*Attempts: 6.*config unset"):
        watch.observe([new])


def test_configuration_is_shown_with_the_state_of_each_node(sim: SimulatedCluster) -> None:
    sized = (SizedParameter("shared_buffers", "2GB", "memory"),)
    nodes = {
        "n1": replace(APPLIED, sized_parameters=sized, pending_restart=("wal_level",)),
        "n2": replace(APPLIED, sized_parameters=sized, overrides=(ParameterOverride("work_mem", "1MB", "ALTER"),)),
        "n3": replace(APPLIED, is_applied=False),
        "n4": replace(APPLIED, config=ClusterConfig()),
        "n5": None,
        "n6": replace(APPLIED, config=ClusterConfig(), error="invalid"),
        "n7": replace(APPLIED, started_at=None),
    }
    sim.stub(cluster_config, "read_config", ConfigSnapshot(CONFIG, 5, nodes))
    sim.run("config show").shows(
        *("version 1 !etcd", "work_mem 8MB", RULE, "sized n1 n2", "shared_buffers 2GB memory"),
        *("n1 up to date pending wal_level", "n2 up to date !pending", "work_mem ALTER 1MB"),
        *("n3 not reloaded", "n4 not reloaded", "n5 agent", "n6 version 0 invalid", "n7 PostgreSQL"),
        "holdfast restart --rolling --pending",
    )
    document = sim.run("config show --json").json
    versions = {name: node and node["config"] for name, node in document.pop("nodes").items()}
    assert versions == {name: node and {"version": node.config.version} for name, node in nodes.items()}
    assert document == {"version": 1, "parameters": {"work_mem": "8MB"}, "hba": [RULE], "dcs_reachable": True}
    sim.run("config history").shows("version 1 2026-01-01 00:00:00 UTC alice", "work_mem 8MB", RULE)
    assert [change["author"] for change in sim.run("config history --json").json["changes"]] == ["alice"]

    sim.stub(cluster_config, "read_config", ConfigSnapshot(ClusterConfig(), None, {"n1": APPLIED}))
    sim.run("config show").shows("version 0 etcd", "no parameters", "n1")
    sim.run("config history").shows("never")
    sim.stub(cluster_config, "read_config", ConfigSnapshot(ClusterConfig(hba=(RULE,)), 5, {}))
    sim.run("config show").shows("version 0", RULE)


@pytest.mark.parametrize(
    ("arguments", "parameters", "hba"),
    [
        ("set ' JIT = off ' a.b=x=y", {"work_mem": "8MB", "jit": "off", "a.b": "x=y"}, [RULE]),
        ("set --hba 'host  app app all md5' --hba ' local a a peer'", {"work_mem": "8MB"}, [RULE, "local a a peer"]),
        ("unset WORK_MEM", {}, [RULE]),
        ("unset --hba 'host  app app all md5'", {"work_mem": "8MB"}, []),
    ],
)
def test_change_amends_the_current_values(
    sim: SimulatedCluster, arguments: str, parameters: dict[str, str], hba: list[str]
) -> None:
    sim.stub(cluster_config, "read_config", ConfigSnapshot(CONFIG, 5, {}))
    change = sim.stub(cluster_config, "change_config", ConfigChangeResult(1))
    sim.run(f"config {arguments}").shows("already")
    assert (change["parameters"], change["hba"], change["dry_run"]) == (parameters, hba, False)


@pytest.mark.parametrize(
    ("command", "facts"),
    [
        ("config set", ""),
        ("config set work_mem", "work_mem"),
        ("config unset", ""),
        ("config unset work_mem jit", "jit"),
        ("config unset --hba 'local a a peer'", "local a a peer"),
        ("config edit --file /nonexistent", "--file /nonexistent"),
        ("restart", "--rolling"),
        ("restart --rolling --agents --pending", "--agents"),
        ("restart --rolling --agents --force", "--agents"),
        ("restart --rolling --abort --agents", "--abort"),
        ("restart --rolling --abort --pending", "--abort"),
        ("restart --rolling --abort --force", "--abort"),
    ],
)
def test_invalid_arguments_are_refused(sim: SimulatedCluster, command: str, facts: str) -> None:
    sim.stub(cluster_config, "read_config", ConfigSnapshot(CONFIG, 5, {}))
    sim.refuses(command, facts)


def test_result_of_a_change_names_what_remains_and_fails_if_a_node_rejects_it(sim: SimulatedCluster) -> None:
    sim.stub(cluster_config, "read_config", ConfigSnapshot(CONFIG, 5, {}))
    result = ConfigChangeResult(1, ("jit",), ("n2",), {"n1": APPLIED, "n2": None}, ("shadowed",))
    sim.stub(cluster_config, "change_config", result)
    common = "jit", "WARNING n2", "WARNING shadowed"
    sim.run("config set jit=off").shows(*common, "n1", "n2", "1 pending n2")
    sim.run("config set jit=off --dry-run").shows(*common, "dry run", "n1", "n2")
    sim.stub(cluster_config, "change_config", replace(result, nodes={"n1": replace(APPLIED, error="invalid")}))
    document = sim.run("config set jit=off --json", 1).json
    assert document.items() >= {"ok": False, "dry_run": False, "version": 1, "pending_nodes": []}.items()


@pytest.mark.parametrize(
    ("options", "text", "status", "is_kept"),
    [
        ("", "JIT = false\nfsync = true\na.b = 1", 0, False),
        ("--dry-run", "JIT = false\nfsync = true\na.b = 1", 0, True),
        ("", "hba = []", 2, True),
        ("", "no TOML", 2, True),
        ("", "[other]", 2, True),
    ],
)
def test_edited_file_is_kept_unless_it_was_applied(
    sim: SimulatedCluster,
    monkeypatch: pytest.MonkeyPatch,
    tmp_path: Path,
    options: str,
    text: str,
    status: int,
    is_kept: bool,
) -> None:
    def edit(filename: str) -> None:
        Path(filename).write_text(Path(filename).read_text() + text)

    monkeypatch.setattr("click.edit", edit)
    monkeypatch.setattr(tempfile, "tempdir", str(tmp_path))
    sim.stub(cluster_config, "read_config", ConfigSnapshot(CONFIG, 5, {}))
    change = sim.stub(cluster_config, "change_config", ConfigChangeResult(2))
    done = sim.run(f"config edit {options}", status)
    assert [str(path) in done.errors for path in tmp_path.iterdir()] == [True] * is_kept
    if status == 0:
        assert change["parameters"] == {"work_mem": "8MB", "jit": "off", "fsync": "on", "a.b": "1"}
        assert change["hba"] == [RULE]


def test_file_replaces_the_whole_configuration(sim: SimulatedCluster, tmp_path: Path) -> None:
    sim.stub(cluster_config, "read_config", ConfigSnapshot(CONFIG, 5, {}))
    change = sim.stub(cluster_config, "change_config", ConfigChangeResult(2))
    file = tmp_path / "config.toml"
    for text in ("hba = []", "hba = 'rule'\n[parameters]"):
        file.write_text(text)
        sim.refuses(f"config edit --file {file}", "hba")
    file.write_text("[parameters]\njit = 'off'")
    sim.run(f"config edit --file {file}")
    assert (change["parameters"], change["hba"]) == ({"jit": "off"}, [])


@pytest.mark.parametrize(
    ("command", "operation", "expected"),
    [
        ("restart --rolling --pending", "restart_rolling", {"only_pending": True, "force": False}),
        ("restart --rolling --force --wait-timeout 9", "restart_rolling", {"force": True, "drain": DrainOptions(9)}),
        ("restart --rolling --agents", "restart_agents", {"node": None}),
        ("node restart n2 --agent", "restart_agents", {"node": "n2"}),
        ("node restart n2 --force", "restart_node", {"node": "n2", "force": True, "drain": DrainOptions()}),
    ],
)
def test_restart_reports_its_steps(
    sim: SimulatedCluster, command: str, operation: str, expected: dict[str, object]
) -> None:
    arguments = sim.stub(restart, operation, [RestartStep(node, RestartMethod.STANDBY) for node in ("n2", "n3")])
    sim.run(f"{command} --dry-run").shows("1 n2", "2 n3")
    assert arguments.items() >= (expected | {"dry_run": True}).items()
    sim.run(command).shows("restarted n2 n3")
    assert arguments.items() >= (expected | {"dry_run": False}).items()


def test_rolling_restart_is_empty_interrupted_or_aborted(sim: SimulatedCluster) -> None:
    sim.stub(restart, "restart_rolling", [])
    sim.run("restart --rolling").shows("no node")
    assert sim.run("restart --rolling --json").json == {"ok": True, "dry_run": False, "steps": []}
    sim.stub(restart, "restart_rolling", KeyboardInterrupt())
    sim.run("restart --rolling", 130).warns("interrupted same command")
    arguments = sim.stub(restart, "abort_rolling_restart")
    sim.run("restart --rolling --abort").shows("aborted")
    assert sim.run("restart --rolling --abort --dry-run --json").json == {"ok": True, "dry_run": True, "steps": []}
    assert arguments["dry_run"]
