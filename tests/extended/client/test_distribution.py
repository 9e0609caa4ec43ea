"""The client library installs and runs without the server package."""

import os
import re
import subprocess
import sys
from pathlib import Path

import pytest

from tests.support.client.fixtures import Observer, sql
from tests.support.project_files import ROOT
from tests.support.proxy.fixtures import bin_dir, shared_primary, template

__all__ = ["bin_dir", "shared_primary", "sql", "template"]
pytestmark = pytest.mark.live

CHECKS = """
import importlib.resources, importlib.util
import holdfast_client.asgi, holdfast_client.wsgi
assert not any(map(importlib.util.find_spec, ["holdfast", "sqlalchemy", "django"]))
assert importlib.resources.files(holdfast_client).joinpath("py.typed").is_file()
"""


def test_wheel_runs_a_keyed_transaction_in_a_fresh_environment(tmp_path: Path, sql: Observer) -> None:
    environment = {name: value for name, value in os.environ.items() if not name.startswith("PYTHON")}
    environment["DATABASE_URL"] = sql.connection.info.dsn
    python = tmp_path / "environment/bin/python"

    def run(*command: str | Path) -> None:
        subprocess.run(command, cwd=tmp_path, env=environment, check=True)

    run(sys.executable, "-m", "venv", "environment")
    run(python, "-m", "pip", "wheel", "--quiet", "--no-deps", ROOT / "client")
    (wheel,) = tmp_path.glob("holdfast_client-*-py3-none-any.whl")
    run(python, "-m", "pip", "install", "--quiet", f"{wheel}[binary]")
    sql("DROP SCHEMA holdfast_client CASCADE")
    (example,) = re.findall(r"```python\n(.*?)```", (ROOT / "client/README.md").read_text(), re.DOTALL)
    run(python, "-I", "-c", example + CHECKS)
    assert (sql.orders, sql("SELECT repeats FROM holdfast_client.keys")) == (1, 1)
