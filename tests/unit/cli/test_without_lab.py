"""The product without pg-holdfast-lab."""

import json
import re
import subprocess
import sys
import tomllib
from typing import Any

import pytest

from holdfast import __version__
from holdfast.cli import walk_commands
from holdfast.cli.suggestions import LAB_COMMANDS
from tests.support.project_files import ROOT

_SCRIPT = """
import importlib.metadata, json, pkgutil, sys
sys.modules["holdfast_lab"] = None  # its import now fails
importlib.metadata.entry_points = lambda **selection: ()

import holdfast
from click.testing import CliRunner
from holdfast.cli import main, walk_commands
from holdfast.cli.output import expand_commands

for module in pkgutil.walk_packages(holdfast.__path__, "holdfast."):
    if not module.name.endswith("__main__"):
        importlib.import_module(module.name)
holdfast.cli.cluster_lookup.DEFAULT_CONFIG /= "absent"

def run(line):
    return CliRunner().invoke(main, line.split(), env={"HOLDFAST_CONFIG": None}).output

commands = dict(walk_commands())
with commands["status"].make_context("status", ["--config=c.toml"], main.make_context("holdfast", ["status"])):
    hint = expand_commands("`holdfast pause`, `holdfast run agent`")
helps = {name: run(f"{name} --help") for name in ("", "kubernetes", *commands)}
print(json.dumps({"help": helps, "errors": {line: run(line) for line in sys.argv[1:]}, "hint": hint}))
"""
_ERRORS = {
    "demo": "needs pg-holdfast-lab",
    "lab drill list": "needs pg-holdfast-lab",
    "status": "no cluster is selected",
    "restore": "Name the destination: --config",
    "upgrade major start": "no cluster is selected",
}
_LAB_REFERENCE = re.compile(rf"--dir\b|holdfast-data|holdfast\s+({'|'.join(LAB_COMMANDS)})\b")


@pytest.fixture(scope="module")
def outputs(tmp_path_factory: pytest.TempPathFactory) -> Any:
    """Import every module without the lab, and return what the commands print."""
    directory = tmp_path_factory.mktemp("without-lab")
    (directory / "holdfast-data").mkdir()  # must not be selected
    return json.loads(subprocess.check_output([sys.executable, "-c", _SCRIPT, *_ERRORS], cwd=directory))


def test_every_other_command_loads_and_its_help_names_nothing_of_the_lab(outputs: Any) -> None:
    missing = {name.split()[0] for name, _ in walk_commands() if name not in outputs["help"]}
    assert missing == set(LAB_COMMANDS)
    for text in outputs["help"].values():
        assert "Options:" in text
        assert not _LAB_REFERENCE.search(text), text


@pytest.mark.parametrize("line", _ERRORS)
def test_error_suggests_only_what_is_installed(outputs: Any, line: str) -> None:
    assert _ERRORS[line] in outputs["errors"][line]
    assert not _LAB_REFERENCE.search(outputs["errors"][line])


def test_suggested_command_names_the_selected_file(outputs: Any) -> None:
    assert outputs["hint"] == "`holdfast pause --config c.toml`, `holdfast run agent`"


def test_daemons_do_not_import_an_installed_lab() -> None:
    code = """
import sys
from holdfast.cli import main
for line in ("run agent", "run proxy", "cluster dcs member", "kubernetes etcd"):
    main([*line.split(), "--help"], standalone_mode=False)
print(*sys.modules)
"""
    assert "holdfast_lab" not in subprocess.check_output([sys.executable, "-c", code], text=True)


def test_lab_requires_this_version() -> None:
    project = tomllib.loads((ROOT / "lab/pyproject.toml").read_text())["project"]
    assert project["version"] == __version__
    assert project["dependencies"] == ["networkx>=3.7", f"pg-holdfast=={__version__}"]
