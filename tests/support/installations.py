"""The oldest and the newest PostgreSQL here: of the system's, the fetched one and what two variables name."""

from __future__ import annotations

import atexit
import os
import shutil
import tempfile
from functools import cache
from pathlib import Path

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

TESTED = "HOLDFAST_TESTED_PG_BINDIR"
"""For tests that try two versions, and for nothing else: the directory of another one's programs."""


def oldest_and_newest() -> list[Installation]:
    """One or two installations; none is no excuse: ./holdfast fetches one."""
    directories = [*(found for place in SYSTEM_BIN_PATTERNS for found in Path("/").glob(place)), FETCHED_BIN_DIR]
    directories += [Path(named) for variable in (ENVIRONMENT_VARIABLE, TESTED) if (named := os.environ.get(variable))]
    found = [i for i in (inspect_bin_dir(d, "test") for d in directories) if isinstance(i, Installation)]
    usable = {i.version: i for i in found if i.major >= MIN_MAJOR_VERSION}
    return [usable[version] for version in sorted({min(usable), max(usable)})] if usable else []


@cache
def readable(installation: Installation) -> Installation:
    """The same, or a copy that the servers' user can read: what was fetched may lie below a closed home."""
    copies = Path(tempfile.mkdtemp(prefix="holdfast-programs-"))
    copies.chmod(0o711)
    atexit.register(shutil.rmtree, copies, ignore_errors=True)
    return ensure_readable(resolve_os_user(None), installation, copies)


def any_bin_dir() -> Path | None:
    """The programs for tests that try one version only."""
    found = oldest_and_newest()
    return readable(found[-1]).bin_dir if found else None


def version_id(installation: Installation) -> str:
    """What a test's name says of the version."""
    return f"pg{installation.version[0]}.{installation.version[1]}"
