"""Discovery of the PostgreSQL installations to test with."""

import atexit
import os
import shutil
import tempfile
from functools import cache
from pathlib import Path

import pytest

from holdfast.postgres.installation import (
    ENVIRONMENT_VARIABLE,
    FETCHED_BIN_DIR,
    MIN_MAJOR_VERSION,
    SYSTEM_BIN_PATTERNS,
    Installation,
    ensure_readable,
    inspect_bin_dir,
)
from holdfast.system.account import resolve_os_user
from tests.support.ci import NOT_APPLICABLE

TESTED = "HOLDFAST_TESTED_PG_BINDIR"
"""Environment variable that names an additional bin directory, for tests that run on two versions."""
TESTED_MAJOR = "HOLDFAST_TESTED_PG_MAJOR"
"""Environment variable that restricts the tests to one major version."""


def oldest_and_newest() -> list[Installation]:
    """Return the oldest and the newest supported installation, which may be the same one."""
    directories = [*(found for place in SYSTEM_BIN_PATTERNS for found in Path("/").glob(place)), FETCHED_BIN_DIR]
    directories += [Path(named) for variable in (ENVIRONMENT_VARIABLE, TESTED) if (named := os.environ.get(variable))]
    found = [i for i in (inspect_bin_dir(d, "test") for d in directories) if isinstance(i, Installation)]
    if major := os.environ.get(TESTED_MAJOR):
        found = [i for i in found if i.major == int(major)]
    usable = {i.version: i for i in found if i.major >= MIN_MAJOR_VERSION}
    return [usable[version] for version in sorted({min(usable), max(usable)})] if usable else []


@cache
def readable(installation: Installation) -> Installation:
    """Return the installation, or a copy of it if the server's OS user cannot read the original."""
    copies = Path(tempfile.mkdtemp(prefix="holdfast-programs-"))
    copies.chmod(0o711)
    atexit.register(shutil.rmtree, copies, ignore_errors=True)
    return ensure_readable(resolve_os_user(None), installation, copies)


def any_bin_dir() -> Path | None:
    """Return the bin directory for tests that run on one version."""
    found = oldest_and_newest()
    return readable(found[-1]).bin_dir if found else None


def version_id(installation: Installation) -> str:
    return f"pg{installation.version[0]}.{installation.version[1]}"


def skip_for_extension(installation: Installation, name: str) -> None:
    """Skip a test that needs a missing extension. Only the system's PostgreSQL is expected to have it."""
    is_from_system = any(installation.bin_dir.match(pattern) for pattern in SYSTEM_BIN_PATTERNS)
    pytest.skip(f"{'' if is_from_system else NOT_APPLICABLE}this PostgreSQL has no {name}")
