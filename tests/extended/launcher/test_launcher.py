"""The ./holdfast launcher: creating the environment and executing the command."""

import ast
import importlib.util
import json
import shutil
import subprocess
import sys
import venv
from pathlib import Path

import pytest

from holdfast.system.commands import LAUNCHER_SAFE_PATH
from tests.support.launcher.fixtures import REPOSITORY, STUB_COMMAND, Clone


def skip_without(installer: str) -> None:
    if installer == "uv" and not shutil.which("uv"):
        pytest.skip("uv is not on PATH")
    if installer != "uv" and importlib.util.find_spec("ensurepip") is None:
        pytest.skip("this Python has no ensurepip")


@pytest.mark.parametrize("installer", ["uv", "venv", "pip"])
def test_each_installer_creates_environment_once(clone: Clone, installer: str, tmp_path: Path) -> None:
    skip_without(installer)
    if installer == "pip":  # the tests' environment has no pip if uv created it
        venv.create(tmp_path / "external", symlinks=True, with_pip=True)
        (clone.machine.bin / "pip3").symlink_to(tmp_path / "external/bin/pip3")
    first = clone.run("demo", "--seed", "7", HOLDFAST_INSTALLER=installer)
    assert first.invocation["argv"] == ["demo", "--seed", "7"]
    assert "creating the environment" in first.errors
    [environment] = clone.environments
    assert first.invocation["prefix"] == str(environment)
    facts = json.loads((environment / "holdfast-environment.json").read_text())
    assert facts["installer"] == installer

    second = clone.run("status", HOLDFAST_INSTALLER=installer)
    assert second.errors == ""
    assert second.invocation["prefix"] == str(environment)


def test_command_replaces_launcher_process(clone: Clone) -> None:
    outcome = clone.run("fail")
    assert outcome.invocation["pid"] == outcome.pid
    assert outcome.status == 3


def test_command_receives_launcher_path_as_typed(clone: Clone) -> None:
    assert clone.run("status").invocation["environ"]["HOLDFAST_COMMAND"] == str(clone.root / "holdfast")
    (clone.root / "holdfast").chmod(0o755)
    typed = subprocess.run(["./holdfast", "status"], cwd=clone.root, env=clone.environ, capture_output=True, check=True)
    assert json.loads(typed.stdout)["environ"]["HOLDFAST_COMMAND"] == "./holdfast"
    assert json.loads(typed.stdout)["environ"]["PYTHONSAFEPATH"] == LAUNCHER_SAFE_PATH


def test_test_command_runs_pytest_in_repository_root(clone: Clone) -> None:
    outcome = clone.run("test", "-k", "wire")
    assert outcome.invocation["argv"][-2:] == ["-k", "wire"]
    assert outcome.invocation["cwd"] == str(clone.root)
    assert clone.run("status").invocation["prefix"] == outcome.invocation["prefix"], "the dev environment is reused"
    assert [path.name[:4] for path in clone.environments] == ["dev-"]


def test_lint_command_uses_development_environment_and_needs_no_servers(clone: Clone) -> None:
    (clone.root / "tools/lint.py").write_text(STUB_COMMAND)
    outcome = clone.run("lint", "--json", "fail")
    assert outcome.status == 3
    assert outcome.invocation["argv"] == ["--json", "fail"]
    assert Path(outcome.invocation["prefix"]).name.startswith("dev-")
    assert not (clone.programs / "found").exists()


def test_changed_lock_file_creates_new_environment(clone: Clone) -> None:
    before = clone.run("status").invocation["prefix"]
    lock = clone.root / "requirements/run.lock"
    lock.write_text(lock.read_text() + "\n# newer\n")
    assert clone.run("status").invocation["prefix"] != before


def test_incomplete_environment_is_recreated(clone: Clone) -> None:
    environment = Path(clone.run("status").invocation["prefix"])
    (environment / "holdfast-environment.json").unlink()
    for module in environment.glob("lib/*/site-packages/click.py"):
        module.unlink()
    again = clone.run("status")
    assert "creating the environment" in again.errors
    assert again.invocation["prefix"] == str(environment)
    assert list(environment.glob("lib/*/site-packages/click.py"))


def test_concurrent_starts_create_one_environment(clone: Clone) -> None:
    both = [clone.start("status") for _ in range(2)]
    results = [process.communicate(timeout=380) for process in both]
    assert [process.returncode for process in both] == [0, 0], results
    assert sum("creating the environment in" in errors for _, errors in results) == 1
    assert len(clone.environments) == 1


def test_unwritable_clone_falls_back_to_user_cache(clone: Clone) -> None:
    (clone.root / ".venv-holdfast").write_text("a file in the way stops root too")
    assert clone.run("status").invocation["prefix"].startswith(f"{clone.home}/.cache/holdfast/run-")
    cache = clone.home / "elsewhere"
    assert clone.run("status", XDG_CACHE_HOME=str(cache)).invocation["prefix"].startswith(f"{clone.home}/")
    chosen = clone.home / "chosen"
    assert clone.run("status", HOLDFAST_ENV_DIR=str(chosen)).invocation["prefix"].startswith(f"{chosen}/run-")


def test_unwritable_environment_directory_is_reported(clone: Clone) -> None:
    outcome = clone.run("status", HOLDFAST_ENV_DIR="/proc/nowhere")
    assert outcome.status == 2
    assert "set HOLDFAST_ENV_DIR to a directory that you can write to" in outcome.errors
    assert "Traceback" not in outcome.errors


def test_user_python_and_installer_variables_are_ignored(clone: Clone) -> None:
    odd = clone.home / "odd"
    odd.mkdir()
    for name in ("json", "hashlib", "click", "aiohttp", "tools", "subprocess"):
        (odd / f"{name}.py").write_text("raise SystemExit('the wrong module')")
    clone.environ |= {"PYTHONPATH": str(odd), "PYTHONWARNINGS": "error", "VIRTUAL_ENV": str(odd), "PYTHONSAFEPATH": "1"}
    clone.environ |= {"PYTHONDONTWRITEBYTECODE": "1"}
    clone.environ |= {"PIP_TARGET": str(odd), "PIP_USER": "1", "PIP_REQUIRE_VIRTUALENV": "1"}
    clone.environ |= {"UV_PYTHON": "2.7", "UV_TARGET": "x", "UV_SYSTEM_PYTHON": "1"}
    outcome = clone.run("status", cwd=odd)
    assert outcome.status == 0, outcome.errors
    assert str(odd) not in outcome.invocation["path"]
    assert not [
        name
        for name in ("PYTHONPATH", "PYTHONDONTWRITEBYTECODE", "PIP_TARGET", "UV_TARGET")
        if name in outcome.invocation["environ"]
    ]


@pytest.mark.parametrize("home", ["", "/nonexistent", "/proc"])
def test_home_directory_is_not_required(clone: Clone, home: str) -> None:
    assert clone.run("status", HOME=home).status == 0


def test_wrong_hash_fails_and_leaves_no_environment(clone: Clone) -> None:
    clone.lock("requirements/run.lock", stubruntime="0" * 64)
    outcome = clone.run("status")
    assert outcome.status == 2
    assert "installing packages failed" in outcome.errors
    assert "hash" in outcome.errors.lower()
    assert "To fix it" in outcome.errors
    assert clone.environments == []


def test_unreachable_index_error_suggests_checking_network(clone: Clone) -> None:
    clone.use_index("http://127.0.0.1:9/simple")
    outcome = clone.run("status")
    assert outcome.status == 2
    assert "check the network" in outcome.errors
    assert clone.environments == []


@pytest.mark.parametrize(
    ("setting", "value"),
    [("HOLDFAST_PYTHON", "false"), ("HOLDFAST_PYTHON", "nowhere"), ("HOLDFAST_INSTALLER", "conda")],
)
def test_invalid_environment_variable_is_named_in_error(clone: Clone, setting: str, value: str) -> None:
    clone.environ[setting] = value
    outcome = clone.run("status")
    assert outcome.status == 2
    assert f"{setting}={value}" in outcome.errors
    assert "Traceback" not in outcome.errors


def test_missing_lock_file_is_reported(clone: Clone) -> None:
    (clone.root / "requirements/run.lock").unlink()
    outcome = clone.run("status")
    assert outcome.status == 2
    assert "requirements/run.lock" in outcome.errors


def test_launcher_parses_on_python_3_6() -> None:
    for path in (REPOSITORY / "holdfast", *(REPOSITORY / "tools/launcher").glob("*.py")):
        tree = ast.parse(path.read_text(), feature_version=(3, 6))
        futures = [node for node in ast.walk(tree) if isinstance(node, ast.ImportFrom) and node.module == "__future__"]
        assert futures == [], f"{path.name}: Python 3.6 has no `from __future__ import annotations`"


def test_launcher_imports_only_standard_library() -> None:
    for path in (REPOSITORY / "holdfast", *(REPOSITORY / "tools/launcher").glob("*.py")):
        for node in ast.walk(ast.parse(path.read_text())):
            names = [alias.name for alias in node.names] if isinstance(node, ast.Import) else []
            names += [node.module or ""] if isinstance(node, ast.ImportFrom) else []
            foreign = [name for name in names if name.split(".")[0] not in {*sys.stdlib_module_names, "tools"}]
            assert foreign == [], path.name
