"""Commands that need no running cluster, and exit statuses."""

import json
import re
import sys
from pathlib import Path

import click
import pytest
from click.testing import CliRunner

from holdfast import __version__
from holdfast.cli.exit_status import report_errors
from holdfast.core.model.errors import ConfigurationError, DcsUnavailableError, HoldfastError
from holdfast_lab.sandbox import layout as sandbox_layout
from holdfast_lab.sandbox.layout import ClusterLayout
from lab.tests.unit.sandbox.test_layout import cluster_file
from tests.support.cli.runner import holdfast


def test_version_is_printed_as_text_and_json() -> None:
    assert holdfast("version").stdout.startswith(f"holdfast {__version__} ")
    assert json.loads(holdfast("version", "--json").stdout)["holdfast"] == __version__
    assert holdfast("--version").stdout == holdfast("version").stdout


def test_version_imports_no_heavy_modules() -> None:
    code = "import sys; from holdfast.cli.version import version; import holdfast.cli; print(*sys.modules)"
    import subprocess

    loaded = subprocess.run([sys.executable, "-c", code], capture_output=True, text=True, check=True).stdout.split()
    assert not {"pydantic", "aiohttp", "psycopg", "structlog", "rich", "asyncio.base_events"} & set(loaded) - {
        "asyncio.base_events"
    }


def test_help_lists_all_but_hidden_commands() -> None:
    text = holdfast("--help").stdout
    for command in ("up", "down", "status", "switchover", "demo", "lab", "run"):
        assert f"\n  {command} " in text
    assert "supervise" not in text


def test_rules_prints_every_rule() -> None:
    from holdfast_lab.rule_tables import list_rules

    text = holdfast("lab", "rules").stdout
    assert all(row.rule in text for row in list_rules())
    assert len(json.loads(holdfast("lab", "rules", "--json").stdout)) == len(list_rules())


def test_drill_list_prints_text_and_json() -> None:
    assert "primary-crash" in holdfast("lab", "drill", "list").stdout
    assert json.loads(holdfast("lab", "drill", "list", "--json").stdout)[0]["name"] == "primary-crash"


def test_status_and_down_handle_stopped_cluster(place: Path) -> None:
    layout = ClusterLayout.from_directory(place / "c")
    sandbox_layout.make_directories(layout, cluster_file(), None)
    done = holdfast("status", "--dir", layout.root, "--json")
    assert done.returncode == 1
    status = json.loads(done.stdout)
    assert (status["running"], status["healthy"], status["tolerates"]) == (False, False, "the cluster is stopped")
    done = holdfast("status", "--dir", layout.root)
    assert done.returncode == 1
    assert "stopped" in done.stdout
    done = holdfast("down", "--dir", layout.root, "--json")
    assert done.returncode == 0
    assert json.loads(done.stdout)["stopped"] is False


@pytest.mark.parametrize(
    ("error", "status"),
    [
        (ConfigurationError("x"), 2),
        (DcsUnavailableError("x"), 2),
        (HoldfastError("x"), 1),
        (KeyboardInterrupt(), 130),
        (RuntimeError("x"), 70),
    ],
)
def test_exit_status_depends_on_error_type(error: BaseException, status: int) -> None:
    @click.command()
    @click.pass_context
    def command(ctx: click.Context) -> None:
        with report_errors(ctx):
            raise error

    done = CliRunner().invoke(command)
    assert done.exit_code == status
    if status == 70:
        path = Path(done.output.split("the details are in ")[1].strip().rstrip(")"))
        try:
            assert "RuntimeError: x" in path.read_text()
        finally:
            path.unlink()


def test_fingerprint_ignores_literals_and_case() -> None:
    plain = holdfast("traffic", "quarantine", "fingerprint", "SELECT * FROM prices WHERE product = 4711")
    assert re.fullmatch(r"[0-9a-f]{12}  select \* from prices where product = \?", plain.stdout.strip())
    parsed = json.loads(
        holdfast("traffic", "quarantine", "fingerprint", "select * from prices where product=$1", "--json").stdout
    )
    assert plain.stdout.startswith(parsed["id"])
