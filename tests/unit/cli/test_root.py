"""Attempts of the user postgres to obtain root's privileges or files through root's commands."""

from __future__ import annotations

import os
import shutil
from pathlib import Path

import click
import pytest
from click.testing import CliRunner

from holdfast.cli.adoption import adopt, release
from holdfast.cli.backup import list_backups
from holdfast.cli.check import setup
from holdfast.cli.cluster_lookup import read_client_settings
from holdfast.cli.migrate_check import Rehearser
from holdfast.cli.restore import restore
from holdfast.core.model.errors import ConfigurationError
from holdfast.system.files import read_secret
from tests.support.agent.firewall_probe import CONFIG


@pytest.fixture
def directory(tmp_path: Path) -> Path:
    """Return a directory like /etc/holdfast. Its files belong to root, but postgres can replace them."""
    path = tmp_path / "etc"
    path.mkdir()
    if os.geteuid() != 0:
        pytest.skip("not applicable: only root is restricted")
    try:
        shutil.chown(path, "postgres")
    except LookupError:
        pytest.skip("not applicable: there is no user postgres")
    (tmp_path / "alias").symlink_to("etc")
    return path


@pytest.mark.parametrize("name", ["etc", "alias"])
@pytest.mark.parametrize(
    ("command", "options"),
    [
        (adopt, "--dry-run --config"),
        (release, "--config"),
        (setup, "--local --config"),
        (list_backups, "--cluster-id 1 --config"),
        (restore, "--dry-run --from"),
        (restore, "--config"),
    ],
)
def test_root_takes_no_program_from_postgres(directory: Path, name: str, command: click.Command, options: str) -> None:
    config = directory.with_name(name) / "agent.toml"
    config.write_text(CONFIG.format(directory="/nowhere"))
    with pytest.raises(ConfigurationError, match="etc belongs to postgres"):
        CliRunner().invoke(command, [*options.split(), str(config)], catch_exceptions=False)


def test_root_starts_no_temporary_server_even_on_its_own_files(directory: Path) -> None:
    for option in ("--capture", "--snapshot"):
        with pytest.raises(ConfigurationError, match="cannot be used by root"):
            CliRunner().invoke(restore, [option, str(directory.parent)], catch_exceptions=False)
    with pytest.raises(ConfigurationError, match="cannot be used by root"):
        Rehearser(str(directory.parent), None, None, as_json=False)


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
