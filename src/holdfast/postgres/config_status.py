"""Differences between a server's configuration and what is in effect."""

import asyncio
import contextlib
from dataclasses import replace
from functools import lru_cache
from pathlib import Path
from typing import Final

import psutil

from holdfast.core.model.cluster_config import NEW_BINARIES, NodeConfigStatus, ParameterOverride
from holdfast.postgres.config import read_settings
from holdfast.postgres.config_check import AUTO_CONF_FILE
from holdfast.postgres.installation import Installation, inspect_bin_dir
from holdfast.postgres.instance import Instance
from holdfast.postgres.recovery_parameters import RECOVERY_PARAMETERS
from holdfast.system.file_status import is_regular_file

# pg_settings.pending_restart stays set if a new entry is removed again, and misses command-line options.
_PENDING_QUERY: Final = """
WITH files AS (SELECT DISTINCT ON (1) lower(name) AS name, setting FROM pg_file_settings ORDER BY 1, seqno DESC)
SELECT s.name, s.setting, configured
  FROM pg_settings s LEFT JOIN files f ON f.name = lower(s.name), coalesce(f.setting, s.boot_val) AS configured
 WHERE CASE WHEN s.source = 'command line' THEN s.name = ANY(%s) AND s.setting <> trim(configured)
            ELSE s.pending_restart AND (f.name IS NOT NULL OR s.source = 'configuration file') END
 ORDER BY 1
"""
# Reading pg_file_settings updates pending_restart in this session, which may not have received the reload yet.
_SERVER_QUERY: Final = """
SELECT pg_postmaster_start_time()::text, current_setting('server_version_num')::int, count(*) FROM pg_file_settings
"""


def read_own_parameters(instance: Instance) -> dict[str, tuple[str, str]]:
    """Return the value and the source of each parameter that is set on this node only."""
    own = {name: (value, "postgres.parameters") for name, value in instance.configuration.node_parameters.items()}
    return own | {n: (value, "ALTER SYSTEM") for n, value in read_settings(instance.layout.data_dir / AUTO_CONF_FILE)}


def find_overrides(instance: Instance) -> tuple[ParameterOverride, ...]:
    """Return the cluster-wide parameters for which this node has a different value of its own."""
    own = read_own_parameters(instance)
    return tuple(
        ParameterOverride(name, *own[name])
        for name, value in instance.configuration.cluster_config.parameters.items()
        if name in own and own[name][0] != value
    )


async def add_server_status(instance: Instance, status: NodeConfigStatus) -> NodeConfigStatus:
    """Return ``status`` with the fields that describe the running server. Raises `PostgresError`."""
    process = instance.require_postmaster().process
    session = instance.get_session("configuration")
    ((started_at, number, _),) = await session.fetch(_SERVER_QUERY)
    rows = await session.fetch(_PENDING_QUERY, (list(RECOVERY_PARAMETERS),))
    version = divmod(number, 10_000)
    is_outdated = await asyncio.to_thread(_is_outdated, process, version, instance.installation)
    pending = [*(row[0] for row in rows), *await asyncio.to_thread(_find_changed_options, instance, process)]
    changes = {
        name: int(configured) - int(current)
        for name, current, configured in rows
        if name in RECOVERY_PARAMETERS and configured.strip().isdecimal()
    }
    return replace(
        status,
        started_at=started_at,
        server_version=f"{version[0]}.{version[1]}",
        pending_restart=(*pending, *([NEW_BINARIES] if is_outdated else [])),
        pending_increases=tuple(name for name, change in changes.items() if change > 0),
        pending_decreases=tuple(name for name, change in changes.items() if change < 0),
        running_values={name: current for name, current, _ in rows},
        previous_bin_dir=await asyncio.to_thread(_find_previous_bin_dir, process, instance) if is_outdated else None,
    )


def _find_previous_bin_dir(postmaster: psutil.Process, instance: Instance) -> str | None:
    with contextlib.suppress(OSError, psutil.Error):
        program = Path(postmaster.exe())  # unlike the command line, it does not follow a link that has been changed
        if is_regular_file(program) and not program.samefile(instance.installation.get_program_path("postgres")):
            return str(program.parent)
    return None


def _find_changed_options(instance: Instance, postmaster: psutil.Process) -> list[str]:
    """Return the durability settings whose value on the command line is outdated. The agent's sessions mask them."""
    try:
        started = dict(word.split("=", 1) for word in postmaster.cmdline() if "=" in word)
    except psutil.Error:
        return []
    pinned = dict(option.split("=", 1) for option in instance.configuration.build_pinned_options())
    return [name.removeprefix("--") for name, value in pinned.items() if started.get(name, value) != value]


def _is_outdated(postmaster: psutil.Process, version: tuple[int, int], installation: Installation) -> bool:
    """Return whether the next start would use another directory, file or version of the binaries."""
    program = installation.bin_dir / "postgres"
    with contextlib.suppress(OSError, psutil.Error, IndexError):  # for example, during the installation of a package
        started = Path(postmaster.cmdline()[0])
        with program.open("rb") as file:
            is_wrapper = file.read(2) == b"#!"  # a script runs the server from another directory
        if started.is_absolute() and started.parent.resolve() != installation.bin_dir.resolve() and not is_wrapper:
            return started.resolve() != program.resolve()
        status = program.stat()
        if started.is_absolute() and _get_first_inode(postmaster) != (started.stat() if is_wrapper else status).st_ino:
            return True  # also a rebuilt package of the same version
        return _read_version(installation.bin_dir, status.st_ctime_ns) not in (version, None)
    return False


@lru_cache(maxsize=4)
def _get_first_inode(postmaster: psutil.Process) -> int:
    """Return the inode that the program's path had when this postmaster was first checked. Raises `OSError`."""
    return Path(postmaster.cmdline()[0]).stat().st_ino


@lru_cache(maxsize=4)
def _read_version(bin_dir: Path, changed_at_ns: int) -> tuple[int, int] | None:
    """Run ``postgres --version`` once for each state of the file, which ``changed_at_ns`` identifies."""
    found = inspect_bin_dir(bin_dir, "setting")
    return found.version if isinstance(found, Installation) else None
