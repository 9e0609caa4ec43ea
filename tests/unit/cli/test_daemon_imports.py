"""The libraries that each resident process loads, which make up most of its memory."""

from __future__ import annotations

import subprocess
import sys

import pytest

OPTIONAL = {"boto3", "botocore", "cryptography", "holdfast_lab", "jinja2", "opentelemetry", "pygments", "rich", "yaml"}
START = "from holdfast.cli import daemons; daemons._configure_logs()"


@pytest.mark.parametrize(
    ("code", "unused"),
    [
        pytest.param(f"{START}; import holdfast.agent.run", {"holdfast.proxy", "holdfast.cli.status"}, id="agent"),
        pytest.param(f"{START}; import holdfast.proxy.process", {"holdfast.agent", "psycopg"}, id="proxy"),
        pytest.param(f"{START}; import holdfast.deploy.vip.run", {"aiohttp", "psycopg"}, id="vip"),
        pytest.param(
            "import holdfast.postgres.lease_watchdog", {"aiohttp", "click", "psycopg", "pydantic"}, id="lease"
        ),
    ],
)
def test_process_loads_no_library_that_it_does_not_use(code: str, unused: set[str]) -> None:
    command = [sys.executable, "-c", f"{code}; import sys; print(*sys.modules)"]
    loaded = subprocess.run(command, capture_output=True, text=True, check=True).stdout.split()
    assert (OPTIONAL | unused).intersection(loaded) == set()
