"""The commands for an incident import little, because they run on saturated hosts."""

import subprocess
import sys
from pathlib import Path

import pytest

_SCRIPT = """
import atexit, sys
from holdfast.cli import main
atexit.register(lambda: print(*sys.modules))
main()
"""
_CONFIG = """
cluster.name = "main"
dcs.endpoints = ["http://127.0.0.1:1"]
api.token_file = "/dev/null"
"""


@pytest.mark.parametrize("command", ["status", "traffic activity"])
def test_view_contacts_the_cluster_without_heavy_modules(command: str, tmp_path: Path) -> None:
    config = tmp_path / "holdfast.toml"
    config.write_text(_CONFIG)
    arguments = [sys.executable, "-c", _SCRIPT, *command.split(), "--config", str(config)]
    done = subprocess.run(arguments, capture_output=True, text=True, check=False)
    assert "could not find cluster main" in done.stderr
    heavy = {"psycopg", "pygments", "jinja2", "cryptography", "holdfast.features.monitoring.advisor.facts"}
    assert heavy.intersection(done.stdout.split()) == set()
