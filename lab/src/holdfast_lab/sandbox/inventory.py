"""Report of the installed programs, from which the ./holdfast launcher decides what to download.

Run as ``python -m holdfast_lab.sandbox.inventory NAME[,NAME...] [BIN_DIR...]``, where the directories hold further
PostgreSQL versions to back up. For speed, it imports no third-party packages.
"""

import json
import os
import shutil
import sys
from collections.abc import Callable
from contextlib import suppress
from pathlib import Path

from holdfast.core.model.errors import HoldfastError
from holdfast.dcs.etcd_version import TESTED_SERIES
from holdfast.features.backup.engines.programs import (
    FETCHED_DIR,
    TESTED_RELEASE,
    find_pgbackrest_problem,
    find_program,
    format_release,
    read_pgbackrest_release,
)
from holdfast.postgres.installation import Installation, find_default_installation, inspect_bin_dir
from holdfast_lab.sandbox.etcd_installation import find_etcd


def take_inventory(names: list[str], bin_dirs: list[Path]) -> dict[str, dict[str, str]]:
    """Return each program's ``path`` and, in ``lacks``, the reason to download another. Either may be empty.

    A usable program that is older than the tested release also has a message in ``outdated``.
    """
    probes: dict[str, Callable[[], dict[str, str]]] = {
        "postgresql": _probe_postgresql,
        "etcd": _probe_etcd,
        "pgbackrest": lambda: _probe_pgbackrest(bin_dirs),
        "seaweedfs": lambda: _describe_program("seaweedfs", "weed", None),
        "nginx": lambda: _probe_application_server("nginx"),
        "valkey": lambda: _probe_application_server("valkey"),
    }
    return {name: probes[name]() for name in names}


def find_application_server(package: str) -> str | None:
    """Return the path of ``nginx``, or of ``valkey`` or its substitute Redis, which example applications need."""
    directories = os.pathsep.join([str(FETCHED_DIR / package / "bin"), os.environ.get("PATH", os.defpath), "/usr/sbin"])
    names = ("valkey-server", "redis-server") if package == "valkey" else (package,)
    return next(filter(None, (shutil.which(name, path=directories) for name in names)), None)


def _probe_application_server(package: str) -> dict[str, str]:
    path = find_application_server(package)
    return {"path": path or "", "lacks": "" if path else f"{package} is not installed"}


def _describe_program(package: str, name: str, problem: str | None) -> dict[str, str]:
    path = None if problem else find_program(package, name)
    return {"path": path or "", "lacks": "" if path else problem or f"{package} is not installed"}


def _probe_pgbackrest(bin_dirs: list[Path]) -> dict[str, str]:
    """Describe pgBackRest for the newest PostgreSQL."""
    installations = [inspect_bin_dir(directory, "environment") for directory in bin_dirs]
    with suppress(HoldfastError):
        installations.append(find_default_installation())
    majors = [installation.major for installation in installations if isinstance(installation, Installation)]
    if not majors:
        return {"path": "", "lacks": ""}
    entry = _describe_program("pgbackrest", "pgbackrest", find_pgbackrest_problem(max(majors)))
    release = read_pgbackrest_release() if entry["path"] else None
    if release is not None and release < TESTED_RELEASE:
        entry["outdated"] = f"using pgBackRest {format_release(release)} instead of {format_release(TESTED_RELEASE)}"
    return entry


def _probe_postgresql() -> dict[str, str]:
    try:
        return {"path": find_default_installation().get_program_path("postgres"), "lacks": ""}
    except HoldfastError as error:
        return {"path": "", "lacks": str(error)}


def _probe_etcd() -> dict[str, str]:
    try:
        installation = find_etcd()
    except HoldfastError as error:
        return {"path": "", "lacks": str(error)}
    warning = f"{installation} can lose consistency when it is killed; 3.4.22, 3.5.6 and newer do not"
    entry = {"path": str(installation.path), "lacks": "" if installation.survives_kill else warning}
    if installation.series < TESTED_SERIES:
        entry["outdated"] = f"using {installation} instead of {format_release(TESTED_SERIES)}"
    return entry


if __name__ == "__main__":
    print(json.dumps(take_inventory(sys.argv[1].split(","), [Path(name) for name in sys.argv[2:]])))
