from pathlib import Path

import pytest

from tests.support.installations import any_bin_dir


@pytest.fixture
def bin_dir() -> Path:
    found = any_bin_dir()
    if found is None:
        pytest.fail("no PostgreSQL on this machine: these tests need a real one")
    return found
