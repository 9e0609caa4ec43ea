"""Selection of the cluster that a command acts on."""

import subprocess
import sys
from pathlib import Path

import pytest
from click.testing import CliRunner

from holdfast.cli import cluster_lookup, main


def test_sources_are_tried_in_order(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    def fail(*arguments: str) -> str:
        done = CliRunner().invoke(main, ["status", *arguments])
        assert done.exit_code == 2
        return done.output

    monkeypatch.chdir(tmp_path)
    monkeypatch.delenv("HOLDFAST_CONFIG", raising=False)
    monkeypatch.setattr(cluster_lookup, "DEFAULT_CONFIG", default := tmp_path / "default.toml")
    monkeypatch.setattr("holdfast.system.logging_setup.configure_quiet_logs", lambda: None)  # it is process-wide
    assert all(way in fail() for way in ("--config", "HOLDFAST_CONFIG", "--dir", "holdfast-data", str(default)))
    default.write_text("[dcs]\nendpoints = ['http://127.0.0.1:1']\n[api]\n")
    assert f"{default}: setting api.token_file is missing" in fail()
    (tmp_path / "holdfast-data").mkdir()
    assert "holdfast-data contains no Holdfast cluster" in fail()
    monkeypatch.setenv("HOLDFAST_CONFIG", "variable.toml")
    assert "HOLDFAST_CONFIG variable.toml: No such file" in fail()
    assert "--config option.toml: No such file" in fail("--config", "option.toml")
    assert "elsewhere contains no Holdfast cluster" in fail("--dir", "elsewhere")
    assert "mutually exclusive" in fail("--dir", "elsewhere", "--config", "option.toml")
    default.write_text("[proxy]\n")
    assert "configures a proxy" in fail("--config", str(default))


def test_agent_imports_no_module_that_only_its_workers_need() -> None:
    code = "import sys, holdfast.agent.run; print(*sys.modules)"
    loaded = subprocess.run([sys.executable, "-c", code], capture_output=True, text=True, check=True).stdout.split()
    assert [name for name in loaded if name.endswith((".reconcile", ".fact_reader"))] == []
