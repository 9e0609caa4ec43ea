"""Root's use of a rehearsal."""

from pathlib import Path

import pytest

from holdfast.core.model.errors import ConfigurationError
from holdfast.features.migrate.commands.check import Rehearser
from tests.support.cli.root import directory

__all__ = ["directory"]


def test_root_starts_no_temporary_server_even_on_its_own_files(directory: Path) -> None:
    with pytest.raises(ConfigurationError, match="cannot be used by root"):
        Rehearser(str(directory.parent), None, None, as_json=False)
