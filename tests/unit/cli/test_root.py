"""Attempts of the user postgres to obtain root's privileges or files through root's commands."""

import os
import shutil
from pathlib import Path
from unittest.mock import AsyncMock

import click
import pytest
from click.testing import CliRunner

from holdfast.cli.cluster_lookup import read_client_settings
from holdfast.cli.daemons import agent, proxy, witness
from holdfast.cli.dcs import member
from holdfast.core.model.errors import ConfigurationError, HostEnvironmentError
from holdfast.dcs import local_member
from holdfast.dcs.etcd_gateway import build_tls_context
from holdfast.features.backup.commands.backup import list_backups
from holdfast.features.backup.commands.restore import restore
from holdfast.features.deploy.commands.daemons import helper, vip
from holdfast.features.monitoring.commands.check import setup
from holdfast.system import account
from holdfast.system.files import read_secret
from holdfast.system.security.pki import CertificateAuthority
from holdfast.system.security.tls import _load_credentials
from tests.support.cli.root import assert_refused, directory
from tests.support.tls import write_credentials

__all__ = ["directory"]


@pytest.mark.parametrize("name", ["etc", "alias"])
@pytest.mark.parametrize(
    ("command", "options"),
    [
        (setup, "--local --config"),
        (list_backups, "--cluster-id 1 --config"),
        (restore, "--dry-run --from"),
        (restore, "--config"),
    ],
)
def test_root_takes_no_program_from_postgres(directory: Path, name: str, command: click.Command, options: str) -> None:
    assert_refused(command, options, directory.with_name(name) / "agent.toml")


def test_root_starts_no_temporary_server_even_on_its_own_files(directory: Path) -> None:
    for option in ("--capture", "--snapshot"):
        with pytest.raises(ConfigurationError, match="cannot be used by root"):
            CliRunner().invoke(restore, [option, str(directory.parent)], catch_exceptions=False)


@pytest.mark.parametrize("name", ["etc", "alias"])
def test_root_sends_no_other_file_as_a_token(directory: Path, name: str) -> None:
    def read_token(file: str | Path) -> str:
        config = directory.with_name(name) / "holdfast.toml"
        config.write_text(f'[api]\ntoken_file = "{file}"\n[dcs]\nendpoints = ["http://127.0.0.1:1"]')
        return read_secret(read_client_settings(config, "--config").api.token_file)

    shadow = directory.with_name("shadow")
    shadow.write_text("secret")
    (directory / "token").write_text("token")
    (directory / "link").symlink_to(shadow)
    (directory / "up").symlink_to("..")
    assert read_token("token") == read_token(directory / "token") == "token"
    for file in (str(shadow), "../shadow", "link", "up/shadow"):
        with pytest.raises(ConfigurationError, match="postgres can change"):
            read_token(file)


@pytest.fixture
def unchanged_process(monkeypatch: pytest.MonkeyPatch) -> None:
    """Keep the services from changing the signals and the logging of the test's process."""
    monkeypatch.setattr("holdfast.system.daemon.defer_sighup", lambda: None)
    for module in ("holdfast.cli.daemons", "holdfast.features.deploy.commands.daemons"):
        monkeypatch.setattr(f"{module}.configure_logs", lambda **context: None)


@pytest.mark.usefixtures("unchanged_process")
@pytest.mark.parametrize("command", [agent, witness, proxy, vip, helper, member])
def test_root_runs_no_service_with_a_file_of_postgres(directory: Path, command: click.Command) -> None:
    (config := directory / "service.toml").write_text("invalid")
    with pytest.raises(ConfigurationError, match="etc belongs to postgres"):
        CliRunner().invoke(command, ["--config", str(config)], catch_exceptions=False)


@pytest.mark.usefixtures("unchanged_process")
@pytest.mark.parametrize(("command", "options"), [(agent, "--check"), (restore, "--dry-run")])
def test_root_manages_no_server_on_an_installed_host(
    directory: Path, monkeypatch: pytest.MonkeyPatch, command: click.Command, options: str
) -> None:
    monkeypatch.setattr(account, "_INSTALLED_CONFIG", directory, raising=False)
    assert_refused(command, f"{options} --config", directory.with_name("own.toml"))


@pytest.mark.parametrize("section", ["tls", "dcs"])
def test_root_authenticates_with_no_other_key(directory: Path, section: str) -> None:
    tls = write_credentials(directory.with_name("private"), CertificateAuthority.create("other"))
    shutil.copy(tls.ca_file, directory / "ca.crt")
    shutil.copy(tls.cert_file, directory / "own.crt")
    shutil.copy(tls.key_file, directory / "own.key")
    (directory / "link.key").symlink_to(tls.key_file)

    def load(key: str | Path) -> None:
        files = f'ca_file = "ca.crt"\ncert_file = "own.crt"\nkey_file = "{key}"'
        (config := directory / "holdfast.toml").write_text(
            '[api]\ntoken_file = "token"\n[dcs]\nendpoints = ["https://127.0.0.1:1"]\n'
            + (f"[tls]\n{files}" if section == "tls" else files)
        )
        settings = read_client_settings(config, "--config")
        if settings.tls is not None:
            _load_credentials(settings.tls)
        else:
            build_tls_context(settings.dcs)

    load("own.key")
    for key in (tls.key_file, "link.key"):
        with pytest.raises(ConfigurationError, match="postgres can change"):
            load(key)


async def test_forced_failover_writes_only_where_postgres_can(directory: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(local_member, "ENVIRONMENT_FILE", directory / "etcd.env")
    monkeypatch.setattr(local_member, "run_command", restart := AsyncMock(side_effect=OSError))
    (chosen := directory.with_name("cron.d")).mkdir()
    with pytest.raises(HostEnvironmentError):
        await local_member.restart_as_only_member(local_member.LocalMember("n1", "", "", chosen, is_initial=True))
    restart.assert_not_called()
    assert os.geteuid() == 0
