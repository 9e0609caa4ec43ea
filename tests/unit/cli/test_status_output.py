"""Text output of `holdfast status`."""

import io
from dataclasses import replace
from datetime import datetime
from typing import Any

import click
import pytest
from click.testing import CliRunner
from rich.console import Console

from holdfast.cli import _CORE_COMMANDS, main
from holdfast.cli.output import cluster_options, expand_commands
from holdfast.cli.policy import parse_changes
from holdfast.cli.status import _render_status, _show
from holdfast.cluster import health
from holdfast.cluster.status import ClusterStatus, NodeStatus, VoterStatus
from holdfast.core.config.connection_strings import build_connection_strings
from holdfast.core.config.policy import DEFAULT_POLICY
from holdfast.core.model.components import LossForecast
from holdfast.core.model.findings import Finding, Severity
from holdfast.core.model.health_report import HealthReport, Story
from holdfast.core.model.region_health import RegionHealth, RegionRole
from holdfast.core.model.scheduled_switchover import PlannedSwitchover
from holdfast.core.model.topology import ProxyRecord
from tests.support.cli.cluster import START_MS, SimulatedCluster

PRIMARY = NodeStatus("n1", "primary", 3, "3:0/5000000", None, False, False, True, 5001, None)
CLONING = NodeStatus("n2", "absent", None, None, None, False, False, True, 5002, None, "copying 34%")
STATUS = ClusterStatus(
    location="/data",
    running=True,
    supervised=True,
    dcs_reachable=True,
    epoch=3,
    phase="serving",
    primary="n1",
    primary_lost=None,
    durability="ANY 1 of n2, n3",
    quorum="ANY 1",
    paused=False,
    unreadable_nodes=(),
    wait_reason=None,
    tolerates_primary=True,
    tolerates_standbys=1,
    tolerates="the primary",
    proxies=(),
    healthy=True,
    nodes=(PRIMARY, CLONING),
    voters=(),
    votes_needed=2,
    planned_switchover=None,
    blockers=(),
    proxy_restrictions=(),
    problems=(),
)


def render(status: ClusterStatus) -> list[str]:
    page = io.StringIO()
    Console(file=page, width=200, highlight=False).print(
        _render_status(status, HealthReport(status.healthy, tuple(status.list_findings())))
    )
    return page.getvalue().splitlines()


def test_healthy_status_is_short_and_has_no_addresses() -> None:
    strings = build_connection_strings(["db1:6432"], None)
    lines = render(replace(STATUS, connection_strings=strings, consoles=("http://db1:8008/console",)))
    assert len(lines) <= 15
    assert not any("db1" in line for line in lines)


def test_story_comes_first_and_is_escaped(capsys: pytest.CaptureFixture[str]) -> None:
    story = Story(3, "", "n2 \x1b[2J", "", "unknown", "nothing", "Wait.")
    _show(STATUS, HealthReport(False, story=story), as_json=False)
    text = capsys.readouterr().out
    assert [line[:12].strip() for line in text.splitlines()[1:5]] == ["failure", "data loss", "tolerates", "next step"]
    assert "\x1b" not in text


def test_clone_progress_is_shown() -> None:
    assert "n2: copying 34%" in render(STATUS)


def test_cluster_without_supervisor_is_not_shown_as_stopped(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("HOLDFAST_COMMAND", "./holdfast")
    lines = render(replace(STATUS, supervised=False, healthy=False))
    assert lines[0] == "/data: epoch 3, serving"
    assert "the supervisor is not running: restart it with `./holdfast up --dir /data`" in lines
    assert render(replace(STATUS, running=False, supervised=False))[0] == "/data: stopped"


def test_failover_in_progress_is_shown() -> None:
    unresponsive = replace(PRIMARY, agent_alive=False)
    lines = render(replace(STATUS, primary_lost="unreachable", nodes=(unresponsive, CLONING)))
    assert lines[0] == "/data: epoch 3, n1 has failed (unreachable)"
    assert any(line.startswith("n1") and "was primary" in line and "no response" in line for line in lines)
    assert render(replace(STATUS, epoch=4, phase="promoting"))[0].endswith(
        "promoting: the chosen standby is being promoted"
    )


def test_manual_failover_is_named_only_if_missing_hosts_may_block_the_cluster() -> None:
    def has_hint(status: ClusterStatus) -> bool:
        return any("failover --dry-run" in line for line in render(status))

    incomplete = replace(STATUS, nodes=(replace(PRIMARY, agent_alive=False), CLONING))
    assert has_hint(replace(incomplete, dcs_reachable=False, epoch=None))
    assert has_hint(replace(incomplete, wait_reason="no vote from n1"))
    assert not has_hint(incomplete)
    assert not has_hint(replace(incomplete, wait_reason="etcd has no cluster state", epoch=None))
    assert not has_hint(replace(incomplete, dcs_reachable=False, running=False))
    assert not has_hint(replace(STATUS, dcs_reachable=False))


@click.command()
@cluster_options
def hinting() -> None:
    """Print four kinds of hint."""
    click.echo(
        expand_commands(
            "`holdfast failover approve`, `holdfast config policy set a=b`, `holdfast up --dir x`, `holdfast version`"
        )
    )


def test_hints_include_selected_directory(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setitem(_CORE_COMMANDS.functions, "hinting", f"{__name__}:hinting")
    plain = CliRunner().invoke(main, ["hinting"]).output
    elsewhere = CliRunner().invoke(main, ["hinting", "--dir", "/data/my cluster"]).output
    assert (
        plain.strip()
        == "`holdfast failover approve`, `holdfast config policy set a=b`, `holdfast up --dir x`, `holdfast version`"
    )
    assert elsewhere.strip() == (
        "`holdfast failover approve --dir '/data/my cluster'`, "
        "`holdfast config policy set a=b --dir '/data/my cluster'`, "
        "`holdfast up --dir x`, `holdfast version`"
    )
    assert CliRunner().invoke(main, ["hinting", "--config", "c.toml"]).output.strip() == (
        "`holdfast failover approve --config c.toml`, `holdfast config policy set a=b --config c.toml`, "
        "`holdfast up --dir x`, `holdfast version`"
    )


def test_problems_and_alarms_are_shown_once() -> None:
    dead = Finding(
        "process_failing",
        Severity.WARNING,
        "n3: does not stay up (exit status 2): no such setting; its log is /data/n3/log/agent.log",
        subject="n3",
    )
    alarm = Finding("operator_required", Severity.ALARM, "the cluster state is outdated", subject="n2")
    nodes = (
        PRIMARY,
        replace(CLONING, alarm="the cluster state is outdated: run `holdfast cluster dcs rebuild`"),
    )
    lines = render(replace(STATUS, problems=(dead, alarm), nodes=nodes))
    assert f"WARNING n3: {dead.message} [process_failing]" in lines
    assert sum("ALARM" in line for line in lines) == 1


def test_finding_that_is_also_a_problem_is_shown_once_for_each_node() -> None:
    finding = Finding("repair_failing", Severity.ALARM, "PostgreSQL fails to start", "No memory.", "Fix it.")
    problem = replace(finding, subject="n2", detail="See /data/log.")
    nodes = tuple(replace(node, findings=(finding,)) for node in STATUS.nodes)
    lines = render(replace(STATUS, problems=(problem,), nodes=nodes))
    assert [line for line in lines if "ALARM" in line] == [
        f"ALARM {node}: {finding.message} [repair_failing]" for node in ("n2", "n1")
    ]
    assert "  DETAIL: See /data/log." in lines


def test_proxy_restrictions_are_shown() -> None:
    message = "the proxy only probes n3, for 1.2 s now: 5 connections in a row came to nothing"
    lines = render(replace(STATUS, proxy_restrictions=(Finding("circuit_open", Severity.WARNING, message),)))
    assert f"WARNING: {message} [circuit_open]" in lines
    assert "health      ok (1 warning)" in lines


def test_error_makes_a_ready_cluster_unhealthy() -> None:
    status = replace(STATUS, problems=(Finding("lock_holder", Severity.ERROR, "2 sessions wait"),))
    assert "health      NOT OK (1 error)" in render(status)


def test_policy_changes_are_shown_in_input_syntax() -> None:
    typed = ("throttling=observe", "quarantine=off", "n2.priority=3", "classes.background.users=[b],etl")
    policy = DEFAULT_POLICY.with_changes(parse_changes(typed))
    lines = render(replace(STATUS, policy=policy.flatten(), policy_changes=policy.get_non_default_values()))
    assert tuple(line[12:] for line in lines if "=" in line) == typed
    assert not any(line.startswith("policy") for line in render(STATUS)), "the policy is unknown without the DCS"


def test_node_setting_is_parsed_for_a_name_with_dots() -> None:
    assert parse_changes(("db1.example.com.zone=east",)) == {"nodes": {"db1.example.com": {"zone": "east"}}}


def test_each_zone_is_shown_with_the_effect_of_its_loss() -> None:
    tolerated = LossForecast("zone", "a", ("n1",), ())
    blocked = LossForecast("zone", "b", ("n2", "n3"), ("writes would wait",))
    page = render(replace(STATUS, zones=(tolerated, blocked)))
    assert "zones       loss of a (n1) is tolerated" in page
    assert "            loss of b (n2, n3) is NOT tolerated: writes would wait" in page


@pytest.mark.parametrize("columns", ["40", "80"])
def test_narrow_terminal_shortens_no_cell(
    columns: str, monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> None:
    monkeypatch.setenv("COLUMNS", columns)
    name = "pg-prod-01.eu-central-1.databases.example.com"
    _show(
        replace(STATUS, primary=name, nodes=(replace(PRIMARY, name=name), CLONING)), HealthReport(True), as_json=False
    )
    rows = [line.split()[1:] for line in capsys.readouterr().out.splitlines() if line.startswith(name)]
    assert [cell for row in rows for cell in row] == ["primary", "3", "3:0/5000000", "-", "leader", "alive", "5001"]


@pytest.mark.parametrize("width", [60, 80, 100])
def test_status_fits_the_terminal_except_for_what_is_copied(
    width: int, monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> None:
    primary = replace(PRIMARY, name="pg-prod-01", position="12:1A3F/5C0012A8")
    standby = replace(CLONING, name="pg-prod-02", lag_bytes=123_456_789, agent_alive=False)
    strings = build_connection_strings(["pg-prod-01.example.com:6432"], "/etc/holdfast/ca.crt")
    status = replace(STATUS, nodes=(primary, standby), connection_strings=strings, tolerates="a few words " * 20)
    command = "`holdfast restart --rolling --pending`"
    sql = f"ROLLBACK PREPARED '{'two words ' * 12}'"
    finding = Finding("lock_holder", Severity.ALARM, "a long message " * 20, hint=f"Run {command}. " * 5, sql=(sql,))
    report = HealthReport(False, (finding,))

    monkeypatch.setenv("COLUMNS", str(width))
    _show(status, report, as_json=False, verbose=True)
    text = capsys.readouterr().out
    assert [line for line in text.splitlines() if len(line) > width] == [f"    {sql};", *strings.format_lines()[:5]]
    assert text.count(command) == 5

    monkeypatch.delenv("COLUMNS")
    _show(status, report, as_json=False)
    assert finding.message in capsys.readouterr().out


def test_values_of_features_are_top_level_keys_and_have_their_lines() -> None:
    status = replace(STATUS, feature_values={"backups": None, "last_canary": "work_mem passed"})
    assert "last canary: work_mem passed" in render(status)
    assert status.to_dict().items() >= {"backups": None, "last_canary": "work_mem passed"}.items()
    assert "feature_values" not in status.to_dict()


def test_exit_status_is_the_health_and_the_table_has_each_node(sim: SimulatedCluster) -> None:
    standby = NodeStatus("n2", "standby", 3, "3:0/4000000", 1234, True, True, True, 5002, None)
    silent = NodeStatus("n3", "unknown", None, None, None, None, False, False, None, None)
    status = replace(STATUS, nodes=(PRIMARY, standby, silent))
    sim.stub(health, "read_health", (status, HealthReport(True)))
    sim.run("status").shows(
        *("epoch 3 serving", "node role", "n1 primary 3 3:0/5000000 - leader alive 5001 !no"),
        *("n2 standby 3 3:0/4000000 1,234 B yes yes alive 5002", "n3 unknown - - - unknown no no response - !was"),
        *("health ok", "...", "durability ANY 1", "tolerates primary", "holdfast status --verbose"),
    )
    assert sim.run("status --json").json.items() >= {"healthy": True, "primary": "n1", "epoch": 3}.items()
    sim.stub(health, "read_health", (status, HealthReport(False)))
    sim.run("status", 1).shows("...", "health NOT OK", "...")
    assert sim.run("status --watch --json", 130, interrupt_s=2.5).text.count('"healthy": false') >= 2


VOTERS = (
    VoterStatus("n2", "unreachable", "silent", None, True, (), "n1"),
    VoterStatus("n3", None, "starting", None, False, ()),
)
PROXY = ProxyRecord("p1", "db1:6432", "db1:6433", None)
LOCAL_START = f"{datetime.fromtimestamp(START_MS / 1000):%Y-%m-%d %H:%M:%S}"


@pytest.mark.parametrize(
    ("changes", "lines"),
    [
        ({"epoch": None}, ["no cluster state", "...", "n2 unknown alive", "..."]),
        ({"epoch": None, "dcs_reachable": False}, ["unknown etcd", "..."]),
        ({"region": RegionHealth(RegionRole.FENCED, "dr", 1, True)}, ["FENCED", "...", "region", "..."]),
        ({"region": RegionHealth(RegionRole.STANDBY, "dr", 1, True)}, ["standby dr", "..."]),
        ({"region": RegionHealth(RegionRole.PRIMARY, "dr", 1, True)}, ["epoch 3", "..."]),
        ({"relay": "n2"}, ["...", "n2 relay", "..."]),
        ({"nodes": (replace(PRIMARY, pending_restart=("jit",)),)}, ["...", "PENDING n1 jit --pending", "..."]),
        ({"nodes": (replace(PRIMARY, isolated="fenced"),)}, ["...", "ISOLATED n1 fenced", "..."]),
        ({"paused": True}, ["...", "PAUSED holdfast resume", "..."]),
        ({"unreadable_nodes": ("n2",)}, ["...", "n2 n2.readable=true", "..."]),
        ({"wait_reason": "quorum"}, ["...", "BLOCKED quorum", "..."]),
        ({"blockers": ("first", "second")}, ["...", "risks first", "second !risks", "..."]),
        ({"planned_switchover": PlannedSwitchover("n2", START_MS)}, ["...", f"planned n2 {LOCAL_START}"]),
        ({"voters": VOTERS}, ["...", "voters 1 of 2 2", "n2 n1 unreachable silent", "n3 no assessment starting"]),
        ({"proxies": (PROXY,), "sidecars": (PROXY, PROXY)}, ["...", "write db1:6432 read db1:6433", "sidecars 2"]),
    ],
)
def test_verbose_status_shows(sim: SimulatedCluster, changes: dict[str, Any], lines: list[str]) -> None:
    sim.stub(health, "read_health", (replace(STATUS, **changes), HealthReport(True)))
    sim.run("status --verbose").shows(*lines)


def test_risks_omit_what_an_unreachable_host_explains(sim: SimulatedCluster) -> None:
    subjects = {"first": "n2", "second": "n3"}
    status = replace(STATUS, blockers=tuple(subjects), blocker_subjects=subjects, unreachable_hosts=("n2",))
    sim.stub(health, "read_health", (status, HealthReport(True)))
    sim.run("status").shows("...", "risks second", "...")
