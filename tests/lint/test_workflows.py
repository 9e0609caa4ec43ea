"""The GitHub workflows are valid, only call the project's scripts, and cannot publish anything."""

import os
import re
import shutil
import subprocess
import tomllib
from pathlib import Path

import pytest
import yaml

from holdfast import __version__
from holdfast.postgres.installation import MIN_MAJOR_VERSION
from tests.support.project_files import ROOT
from tools.launcher.environment import read_python_version

WORKFLOWS = sorted((ROOT / ".github/workflows").iterdir())
PROJECT = tomllib.loads((ROOT / "pyproject.toml").read_text())["project"]


@pytest.mark.parametrize(("name", "files"), [("actionlint", WORKFLOWS), ("shellcheck", sorted(ROOT.glob(".ci/*")))])
def test_linter_accepts_the_files(name: str, files: list[Path]) -> None:
    program = shutil.which(name) or pytest.skip(f"{name} is not installed")
    result = subprocess.run([program, *files], cwd=ROOT, capture_output=True, text=True, check=False)
    assert result.returncode == 0, result.stdout + result.stderr


@pytest.mark.parametrize("path", WORKFLOWS, ids=lambda path: path.name)
def test_workflow_is_read_only_and_calls_only_scripts_of_the_project(path: Path) -> None:
    assert "secrets" not in path.read_text()
    workflow = yaml.safe_load(path.read_text())
    assert workflow["permissions"] == {"contents": "read"}
    for job in workflow["jobs"].values():
        assert "permissions" not in job
        for command in (step["run"] for step in job.get("steps", ()) if "run" in step):
            assert not set(command) & set("\n;&|"), command
            assert os.access(ROOT / command.split()[0], os.X_OK), command


def test_matrix_begins_with_the_oldest_supported_postgresql() -> None:
    jobs = yaml.safe_load((ROOT / ".github/workflows/tests.yml").read_text())["jobs"]
    assert jobs["full"]["strategy"]["matrix"]["postgresql"][0] == str(MIN_MAJOR_VERSION)


def test_workflows_and_distributions_use_the_python_of_the_launcher() -> None:
    version = read_python_version()
    images = {image for path in WORKFLOWS for image in re.findall(r"image: (python:.*)", path.read_text())}
    assert images == {f"python:{version}-bookworm"}
    for directory in (ROOT, ROOT / "client", ROOT / "lab"):
        project = tomllib.loads((directory / "pyproject.toml").read_text())["project"]
        assert project["requires-python"] == f">={version}"


def test_issue_templates_are_forms() -> None:
    for path in (ROOT / ".github/ISSUE_TEMPLATE").iterdir():
        assert yaml.safe_load(path.read_text()).keys() >= {"name", "description", "body"}


def test_package_and_changelog_have_the_version_of_the_sources() -> None:
    assert PROJECT["version"] == __version__
    assert __version__ in next(line for line in (ROOT / "CHANGELOG.md").read_text().splitlines() if line[:3] == "## ")
