"""The grouping of commands, and their help."""

import re
import subprocess
import sys
from types import SimpleNamespace

import click
import pytest
from click.testing import CliRunner

from holdfast.cli import main, walk_commands
from holdfast.cli.suggestions import EQUIVALENTS
from holdfast.core.features import CommandTable
from holdfast.features import FEATURES
from tests.support.project_files import ROOT, package_files

COMMANDS = dict(walk_commands())


def test_help_lists_few_commands_and_imports_none() -> None:
    code = "import sys; from holdfast.cli import main; main(['-h'], standalone_mode=False); print(*sys.modules)"
    output = subprocess.check_output([sys.executable, "-c", code], text=True)
    assert 0 < len(re.findall(r"^  [a-z]+  ", output, re.MULTILINE)) <= 26
    imported = set(re.findall(r"\bholdfast\w*\.\S+", output))
    tables = {"holdfast.cli", "holdfast_lab.cli", *(f"holdfast.features.{name}" for name in FEATURES)}
    assert imported - tables == {
        "holdfast.cli.extension",
        "holdfast.core",
        "holdfast.core.features",
        "holdfast.features",
    }


def test_feature_adds_commands_to_sections_and_groups(monkeypatch: pytest.MonkeyPatch) -> None:
    summaries = {"Observe": {"early": "First.", "late": "Last."}, "Other": {"extra": "Own section."}}
    functions = dict.fromkeys(("early", "late", "extra one", "check more"), "holdfast.cli.version:version")
    feature = SimpleNamespace(COMMANDS=CommandTable(summaries, functions, ranks={"early": -1}))
    monkeypatch.setattr("holdfast.cli.import_features", lambda: (feature, SimpleNamespace()))
    output = CliRunner().invoke(main, ["--help"]).output
    assert re.search(r"Observe:\n  early .*\n  status (.*\n)+  late .*\n\nOperate:", output)
    assert re.search(r"Other:\n  extra +Own section.\n$", output)
    paths = dict(walk_commands()).keys()
    assert {"check failover", "check more", "extra one", "incident events"} <= paths
    assert not {"backup", "check now", "run vip"} & paths


@pytest.mark.parametrize("name", [name for name, command in COMMANDS.items() if isinstance(command, click.Group)])
def test_summaries_are_not_truncated(name: str) -> None:
    _, summaries = CliRunner().invoke(main, [*name.split(), "--help"]).output.split("Commands:")
    assert "..." not in summaries


@pytest.mark.parametrize("line", ["failover aprove", "failover --yes approve", "restore --dry-run rescue"])
def test_misplaced_subcommand_does_not_run_its_parent(line: str) -> None:
    done = CliRunner().invoke(main, line.split())
    assert done.exit_code == 2
    assert "unexpected extra argument" in done.output


def test_hints_name_existing_commands() -> None:
    paths = package_files()
    named = {name for path in paths for name in re.findall(r"`(?:\./)?holdfast ([a-z][a-z-]*)[` ]", path.read_text())}
    context = click.Context(main)
    assert {name for name in named if main.get_command(context, name) is None} == set()


def test_commands_for_patroni_users_exist_with_their_options() -> None:
    lines = re.findall(r"`holdfast ([^`]+)`", (ROOT / "docs/admin/patroni.md").read_text())
    assert lines
    for line in lines:
        name = max((name for name in COMMANDS if f"{line} ".startswith(f"{name} ")), key=len)
        assert not isinstance(COMMANDS[name], click.Group), line
        COMMANDS[name].make_context(name, line.removeprefix(name).split())


@pytest.mark.parametrize(
    ("line", "path"),
    [
        *EQUIVALENTS.items(),
        ("stauts", "status"),
        ("traffic activty", "traffic activity"),
        ("config get work_mem", "config show"),
    ],
)
def test_unknown_command_gets_a_suggestion(line: str, path: str) -> None:
    done = CliRunner().invoke(main, line.split())
    assert done.exit_code == 2
    assert f"Did you mean `holdfast {path}`?" in done.output
    assert path in COMMANDS


@pytest.mark.parametrize(
    ("line", "alternative"),
    [
        ("adopt --from postgresql://source", "pg_dump"),
        ("adopt --from=postgresql://source", "pg_dump"),
        ("adopt abort", "admin/import"),
        ("adopt cutover", "admin/import"),
        ("adopt status", "admin/import"),
        ("check consistency", "pg_amcheck"),
        ("check consistency n2 --indexes", "pg_amcheck"),
        ("config import-pgbouncer pgbouncer.ini", "admin/pgbouncer"),
        ("migrate check V7__orders.sql", "migrate run --dry-run"),
        ("traffic queries --sort io", "pg_stat_statements"),
    ],
)
def test_removed_command_names_its_alternative(line: str, alternative: str) -> None:
    done = CliRunner().invoke(main, line.split())
    assert done.exit_code == 2
    assert "was removed" in done.output
    assert alternative in done.output


@pytest.mark.parametrize("line", ["remove", "reload", "traffic history"])
def test_unrelated_command_is_not_suggested(line: str) -> None:
    assert "Did you mean" not in CliRunner().invoke(main, line.split()).output


def test_switchover_accepts_the_option_of_patronictl() -> None:
    assert COMMANDS["switchover"].make_context("switchover", ["--candidate", "n2"]).params["target"] == "n2"
