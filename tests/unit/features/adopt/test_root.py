"""Attempts of the user postgres to obtain root's privileges through an adoption or a release."""

from pathlib import Path

import click
import pytest

from holdfast.features.adopt.commands import adopt, release
from holdfast.system import account
from tests.support.cli.root import assert_refused, directory

__all__ = ["directory"]


@pytest.mark.parametrize("name", ["etc", "alias"])
@pytest.mark.parametrize(("command", "options"), [(adopt, "--dry-run --config"), (release, "--config")])
def test_root_takes_no_program_from_postgres(directory: Path, name: str, command: click.Command, options: str) -> None:
    assert_refused(command, options, directory.with_name(name) / "agent.toml")


def test_root_adopts_no_server_on_an_installed_host(directory: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(account, "_INSTALLED_CONFIG", directory)
    assert_refused(adopt, "--dry-run --config", directory.with_name("own.toml"))
