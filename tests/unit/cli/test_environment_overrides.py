"""Settings from ``HOLDFAST__SECTION__KEY``."""

from pathlib import Path

import pytest

from holdfast.core.config.settings import NodeSettings, parse_client_settings, parse_settings
from holdfast.core.model.errors import ConfigurationError
from holdfast.features.backup.commands.restore import read_backup_settings

CLIENT = 'dcs.endpoints = ["http://etcd:2379"]\napi.token_file = "/token"\n'
AGENT = f"""{CLIENT}api.port = 8008
node.state_dir = "/state"
node.zone = "a"
[postgres]
data_dir = "/data"
port = 5432
socket_dir = "/run"
superuser_password_file = "/superuser"
replication_password_file = "/replication"
"""
POD = {"HOLDFAST__NODE__NAME": "db-0", "HOLDFAST__NODE__ZONE": "", "HOLDFAST__API__HOST": "db-0.db"}


def test_strings_are_plain_text_and_other_values_are_toml() -> None:
    variables = {
        "HOLDFAST__API__PORT": "9",
        "HOLDFAST__API__LISTEN_ADDRESSES": '["*"]',
        "HOLDFAST__NODE__IP_ADDRESS": "10.0.0.1",
        "HOLDFAST__POSTGRES__PARAMETERS__MAX_CONNECTIONS": "50",
    }
    settings = parse_settings(AGENT, NodeSettings, "file", POD | variables)
    assert (settings.node.name, settings.node.zone, settings.node.ip_address) == ("db-0", "", "10.0.0.1")
    assert (settings.api.url, settings.api.listen_addresses) == ("http://db-0.db:9", ("*",))
    assert settings.postgres.parameters == {"max_connections": "50"}


@pytest.mark.parametrize(
    ("name", "value"), [("API__PORT", "x"), ("API__PORT", "0"), ("NODE__NAME", ""), ("NODE__NAM", "a"), ("", "")]
)
def test_error_names_the_variable(name: str, value: str) -> None:
    with pytest.raises(ConfigurationError, match=f"HOLDFAST__{name}"):
        parse_settings(AGENT, NodeSettings, "file", POD | {f"HOLDFAST__{name}": value})


def test_commands_accept_either_file_in_the_environment_of_an_agent() -> None:
    assert parse_client_settings(AGENT, Path("file"), POD).api.urls == ("http://db-0.db:8008",)
    assert parse_client_settings(CLIENT, Path("file"), POD).api.urls == ()


def test_restore_does_not_override_its_source(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    for name, value in (POD | {"HOLDFAST__BACKUP__REPOSITORY": "/own"}).items():
        monkeypatch.setenv(name, value)
    (own := tmp_path / "agent.toml").write_text(AGENT)
    (other := tmp_path / "other.toml").write_text('backup.repository = "/other"')
    assert read_backup_settings(None, own, None).repository == "/own"
    assert read_backup_settings(str(other), own, None).repository == "/other"
