"""What `holdfast status` shows beside the table, read as text."""

from __future__ import annotations

import io
from dataclasses import replace
from pathlib import Path

import click
import pytest
from click.testing import CliRunner
from rich.console import Console

from holdfast.cli import _COMMANDS, main
from holdfast.cli.output import directory_option, expand_commands
from holdfast.cli.policy import parse_changes
from holdfast.cli.status import _render_status
from holdfast.config.policy import DEFAULT_POLICY
from holdfast.model.node_report import CacheReport
from holdfast.ops.status import ClusterStatus, NodeStatus

PRIMARY = NodeStatus("n1", "primary", 3, "3:0/5000000", None, False, False, True, 5001, None)
COPIED = NodeStatus("n2", "absent", None, None, None, False, False, True, 5002, None, "copying 34%")
NOW = ClusterStatus(
    directory="/data", running=True, supervised=True, dcs_reachable=True, epoch=3, phase="serving", primary="n1",
    primary_lost=None,
    durability="ANY 1 of n2, n3", quorum="ANY 1", paused=False,
    unreadable_nodes=(), wait_reason=None, tolerates_primary=True,
    tolerates_standbys=1, tolerates="the primary", write_address="127.0.0.1:1", read_address="127.0.0.1:2",
    healthy=True, nodes=(PRIMARY, COPIED), voters=(), votes_needed=2, planned_switchover=None, blockers=(),
    proxy_restrictions=(), problems=(),
)  # fmt: skip


def shown(now: ClusterStatus) -> list[str]:
    page = io.StringIO()
    Console(file=page, width=200, highlight=False).print(_render_status(now))
    return page.getvalue().splitlines()


def test_how_warm_caches_are_is_told_and_what_is_missing_for_it_once() -> None:
    cache = CacheReport(hot_blocks=1000, missing_blocks=30, missing_extensions=("CREATE EXTENSION pg_prewarm",))
    page = shown(
        replace(
            NOW,
            nodes=(
                replace(PRIMARY, cache=CacheReport(missing_extensions=cache.missing_extensions)),
                replace(COPIED, cache=cache),
            ),
        )
    )
    assert page.count("cache prewarming is unavailable: CREATE EXTENSION pg_prewarm") == 1
    assert "caches      n2 has 97 % of the primary's hot blocks" in page


def test_a_copy_under_way_says_how_far_it_is() -> None:
    assert "n2: copying 34%" in shown(NOW)


def test_a_cluster_without_its_supervisor_is_not_stopped(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("HOLDFAST_COMMAND", "./holdfast")
    lines = shown(replace(NOW, supervised=False, healthy=False))
    assert lines[0] == "/data: epoch 3, serving"
    assert "the supervisor is not running: restart it with `./holdfast up --dir /data`" in lines
    assert shown(replace(NOW, running=False, supervised=False))[0] == "/data: stopped"


def test_a_failover_under_way_reads_as_one() -> None:
    silent = replace(PRIMARY, agent_alive=False)
    lines = shown(replace(NOW, primary_lost="unreachable", nodes=(silent, COPIED)))
    assert lines[0] == "/data: epoch 3, n1 has failed (unreachable)"
    assert any(line.startswith("n1") and "was primary" in line and "no response" in line for line in lines)
    assert shown(replace(NOW, epoch=4, phase="promoting"))[0].endswith(
        "promoting: the chosen standby is being promoted"
    )


@click.command()
@directory_option
def hinting(directory: Path) -> None:
    """Hints of four kinds."""
    click.echo(
        expand_commands("`holdfast approve`, `holdfast policy set a=b`, `holdfast up --dir x`, `holdfast version`")
    )


def test_hints_can_be_typed_for_the_cluster_that_was_asked_for(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setitem(_COMMANDS, "hinting", f"{__name__}:hinting")
    plain = CliRunner().invoke(main, ["hinting"]).output
    elsewhere = CliRunner().invoke(main, ["hinting", "--dir", "/data/my cluster"]).output
    assert plain.strip() == "`holdfast approve`, `holdfast policy set a=b`, `holdfast up --dir x`, `holdfast version`"
    assert elsewhere.strip() == (
        "`holdfast approve --dir '/data/my cluster'`, `holdfast policy set a=b --dir '/data/my cluster'`, "
        "`holdfast up --dir x`, `holdfast version`"
    )


def test_troubles_and_alarms_are_told_once() -> None:
    dead = "n3: does not stay up (exit status 2): no such setting; its log is /data/n3/log/agent.log"
    alarm = (
        "n2: ALARM: the register is older than this node's promise: run `holdfast dcs rebuild`; its log is /data/log"
    )
    nodes = (
        PRIMARY,
        replace(COPIED, alarm="the register is older than this node's promise: run `holdfast dcs rebuild`"),
    )
    lines = shown(replace(NOW, problems=(dead, alarm), nodes=nodes))
    assert dead in lines
    assert sum("ALARM" in line for line in lines) == 1


def test_what_the_proxy_keeps_back_is_told() -> None:
    words = "the proxy only probes n3, for 1.2 s now: 5 connections in a row came to nothing"
    assert words in shown(replace(NOW, proxy_restrictions=(words,)))


def test_what_was_changed_of_the_policy_is_told_as_it_was_typed() -> None:
    typed = ("adaptive_concurrency=true", "quarantine=off", "n2.priority=3", "classes.background.users=[b],etl")
    policy = DEFAULT_POLICY.with_changes(parse_changes(typed))
    lines = shown(replace(NOW, policy=policy.flatten(), policy_changes=policy.get_non_default_values()))
    assert tuple(line[12:] for line in lines if "=" in line) == typed
    assert not any(line.startswith("policy") for line in shown(NOW)), "nobody knows it without the store"
