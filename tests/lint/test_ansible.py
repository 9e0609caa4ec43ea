"""The Ansible collection passes its linters, and its tutorial stays short."""

import re
import shutil
import subprocess
from pathlib import Path

import pytest
import yaml

from holdfast import __version__
from tests.support.project_files import ROOT
from tests.support.provision.playbook import BUILD, FILE, INSTALL_LOCALLY, PLAY

COLLECTION = ROOT / "packaging/ansible"


@pytest.mark.timeout(600)
@pytest.mark.parametrize(
    "command", ["ansible-lint --offline --strict --profile=production", "shellcheck playbooks/files/*.sh"]
)
def test_linter_accepts_the_collection(command: str, tmp_path: Path) -> None:
    name = command.split()[0]
    program = shutil.which(name) or pytest.skip(f"{name} is not installed")
    # ansible-lint needs the Ansible of its own environment.
    script = f'PATH="{Path(program).resolve().parent}:$PATH" {command}'
    copy = shutil.copytree(COLLECTION, tmp_path / "collection")  # ansible-lint writes a cache there
    result = subprocess.run(["sh", "-c", script], cwd=copy, input="", capture_output=True, text=True, check=False)
    assert result.returncode == 0, result.stdout + result.stderr


def test_collection_has_the_version_of_the_sources() -> None:
    assert yaml.safe_load((COLLECTION / "galaxy.yml").read_text())["version"] == __version__


def test_manual_lists_every_variable() -> None:
    sources = "".join(path.read_text() for path in COLLECTION.glob("playbooks/**/*.yml"))
    documented = re.findall(r"`(holdfast_\w+)`", (ROOT / "docs/admin/ansible.md").read_text().partition("## Var")[2])
    assert set(re.findall(r"\bholdfast_\w+", sources)) - {"holdfast_declared"} == set(documented)


def test_tutorial_needs_a_short_file_and_three_simple_commands() -> None:
    assert len(FILE.splitlines()) <= 25
    assert BUILD == "packaging/build deb"
    assert not set(INSTALL_LOCALLY + PLAY) & set(";&|")
