"""The libraries that each resident process loads, which make up most of its memory."""

import os
import subprocess
import sys
from pathlib import Path

import pytest
import trustme

OPTIONAL = {"boto3", "botocore", "cryptography", "holdfast_lab", "jinja2", "opentelemetry", "pygments", "rich", "yaml"}
START = "from holdfast.cli import daemons; daemons.configure_logs()"
SERVICES_OF_THE_HA_LOOP = {
    "canary.service",  # a promotion removes the change
    "cdc.service",  # an election counts the ready slots
    "incident.capture.service",
    "incident.lost.service",  # both precede a rewind
    "monitoring.doctor.service",  # it must answer while the background process hangs
    "upgrade.service",  # it lifts the fence after a cutover was killed
    "monitoring.response.service",  # it restricts writes before a disk is full
    "upgrade.in_place.service",  # it takes the server from the HA loop
}
COUNT_AUTHORITIES = """
import gc, ssl
from holdfast.cli import main
main(standalone_mode=False)
print(sum(each.cert_store_stats()["x509"] for each in gc.get_objects() if type(each) is ssl.SSLContext))
"""
WITNESS = """
cluster = {name = "main", nodes = ["n1", "n2"], witnesses = ["w"]}
witness = {name = "w", replication_password_file = "/dev/null"}
api = {host = "127.0.0.1", port = 8008, token_file = "/dev/null"}
dcs.endpoints = ["https://127.0.0.1:1"]
"""
TLS = 'tls = {ca_file = "/dev/null", cert_file = "/dev/null", key_file = "/dev/null"}'


@pytest.mark.parametrize(
    ("code", "unused"),
    [
        pytest.param(f"{START}; import holdfast.agent.run", {"holdfast.proxy", "holdfast.cli.status"}, id="agent"),
        pytest.param(f"{START}; import holdfast.proxy.process", {"holdfast.agent", "psycopg"}, id="proxy"),
        pytest.param(f"{START}; import holdfast.features.deploy.vip.run", {"aiohttp", "psycopg"}, id="vip"),
        pytest.param(
            "import holdfast.postgres.lease_watchdog", {"aiohttp", "click", "psycopg", "pydantic"}, id="lease"
        ),
    ],
)
def test_process_loads_no_library_that_it_does_not_use(code: str, unused: set[str]) -> None:
    command = [sys.executable, "-c", f"{code}; import sys; print(*sys.modules)"]
    loaded = subprocess.run(command, capture_output=True, text=True, check=True).stdout.split()
    assert (OPTIONAL | unused).intersection(loaded) == set()


def test_process_of_the_ha_loop_loads_no_command_and_no_background_service() -> None:
    parts = "import holdfast.agent.run; from holdfast.core.features import import_parts as load"
    code = f"{START}; {parts}; load('agent'); load('routes'); import sys; print(*sys.modules)"
    loaded = subprocess.check_output([sys.executable, "-c", code], text=True).split()
    assert OPTIONAL.isdisjoint(loaded)
    assert [name for name in loaded if name.startswith("holdfast.cluster.")] == []
    features = {name.removeprefix("holdfast.features.") for name in loaded if name.startswith("holdfast.features.")}
    assert {name for name in features if {"background", "commands"} & set(name.split("."))} == set()
    # An upgrade in place archives the last WAL of the old version.
    assert {name for name in features if name.endswith(".operations")} <= {"backup.operations"}
    assert {name for name in features if name.endswith(".service")} <= SERVICES_OF_THE_HA_LOOP


@pytest.mark.parametrize("has_own_authority", [False, True])
def test_daemon_loads_the_system_authorities_only_without_its_own(has_own_authority: bool, tmp_path: Path) -> None:
    bundle = tmp_path / "system.crt"
    trustme.CA().cert_pem.write_to_path(bundle)
    config = tmp_path / "witness.toml"
    config.write_text(WITNESS + TLS if has_own_authority else WITNESS)
    command = [sys.executable, "-c", COUNT_AUTHORITIES, "run", "witness", "--check", "--config", str(config)]
    count = int(subprocess.check_output(command, env={**os.environ, "SSL_CERT_FILE": str(bundle)}))
    assert (count == 0) is has_own_authority
