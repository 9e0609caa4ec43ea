"""Checks that root's commands distrust the files of the user postgres."""

import os
import shutil
from pathlib import Path

import click
import pytest
from click.testing import CliRunner

from holdfast.core.model.errors import ConfigurationError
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


def assert_refused(command: click.Command, options: str, config: Path) -> None:
    """Write an agent's file, pass it after ``options``, and expect a refusal because of `directory`."""
    config.write_text(CONFIG.format(directory="/nowhere"))
    with pytest.raises(ConfigurationError, match="etc belongs to postgres"):
        CliRunner().invoke(command, [*options.split(), str(config)], catch_exceptions=False)
