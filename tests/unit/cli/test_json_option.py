"""The meaning of --json and --output is the same for every command."""

import json
from pathlib import Path

import click
import pytest
from click.testing import CliRunner

from holdfast.cli import main, walk_commands
from tests.support.cli.runner import holdfast

DAEMONS = {"run agent", "cluster dcs member", "run helper", "run proxy", "run vip", "run witness"}
COMMANDS = {name: command for name, command in walk_commands() if not isinstance(command, click.Group)}


@pytest.mark.parametrize("name", sorted(COMMANDS.keys() - DAEMONS))
def test_command_has_json_flag(name: str) -> None:
    (option,) = (parameter for parameter in COMMANDS[name].params if "--json" in parameter.opts)
    assert isinstance(option, click.Option)
    assert option.is_flag


@pytest.mark.parametrize("name", ["history", "recover", "parity", "agent", "doctor", "incident lost match"])
def test_former_command_name_is_rejected(name: str) -> None:
    assert "No such command" in holdfast(*name.split()).stderr


@pytest.mark.parametrize("seeds", [("--seed", 1), ("--seeds", 1, "--jobs", 1)])
def test_sim_run_prints_json_and_writes_same_result_to_output(tmp_path: Path, seeds: tuple[object, ...]) -> None:
    done = holdfast("lab", "sim", "run", *seeds, "--json", "--output", tmp_path / "result.json")
    assert json.loads(done.stdout)["seeds"] == 1
    assert (tmp_path / "result.json").read_text() == done.stdout


@pytest.mark.parametrize("command", ["config set work_mem=1MB", "node remove n4", "config policy show", "restart"])
def test_error_is_text_on_standard_error_and_leaves_standard_output_empty(tmp_path: Path, command: str) -> None:
    done = CliRunner().invoke(main, [*command.split(), "--config", str(tmp_path / "missing.toml"), "--json"])
    assert (done.exit_code, done.stdout) == (2, "")
    assert done.stderr.splitlines()[-1].startswith("Error: ")
