"""Conditions of a running server that no reload can correct."""

import contextlib
from collections.abc import Mapping
from functools import partial
from pathlib import Path
from typing import Final

from holdfast.core.model.findings import Finding, Severity
from holdfast.postgres.config import quote_setting
from holdfast.postgres.instance import Instance
from holdfast.postgres.recovery_parameters import RECOVERY_PARAMETERS, read_required_parameters

_STARTUP_SETTINGS_QUERY: Final = """
SELECT name, current_setting(name), source = 'command line' FROM pg_settings
 WHERE source = 'command line' OR name = ANY(%s)
"""
_CONFIG_FILES: Final = {"config_file": "postgresql.conf", "hba_file": "pg_hba.conf"}
_MASKED_PARAMETERS_QUERY: Final = """
SELECT name, setting, configured
  FROM pg_settings s,
       coalesce((SELECT f.setting FROM pg_file_settings f WHERE lower(f.name) = s.name ORDER BY seqno DESC LIMIT 1),
                boot_val) AS configured
 WHERE name = ANY(%s) AND source = 'command line' AND setting <> configured ORDER BY name
"""


async def find_restart_reason(instance: Instance, *, replay_paused: bool, deadline_ms: int) -> str | None:
    """Return why the server must be restarted by the agent, or None. Raises PostgresError and HostEnvironmentError."""
    if instance.smart_shutdown_pid is not None and instance.smart_shutdown_pid == instance.postmaster_pid:
        return "it refuses new connections, and its smart shutdown cannot end while Holdfast is connected"
    if instance.startup_settings is None:
        names = [*RECOVERY_PARAMETERS, *_CONFIG_FILES, "data_directory", "wal_level"]
        rows = await instance.get_session("poll").fetch(_STARTUP_SETTINGS_QUERY, (names,), deadline_ms=deadline_ms)
        values = {name: value for name, value, _ in rows}
        if instance.is_adopted:
            values |= await instance.run_disk_io("redirections", partial(_follow_redirections, values))
        instance.startup_settings = values
        instance.command_line = {name: value for name, value, is_option in rows if is_option}
    settings = instance.startup_settings
    conflicts = instance.configuration.find_conflicts(instance.command_line)
    if instance.is_adopted:
        conflicts += [
            name for name, file in _CONFIG_FILES.items() if settings[name] != f"{settings['data_directory']}/{file}"
        ]
    if conflicts:
        return f"it was started with its own value of {', '.join(conflicts)}, which Holdfast manages"
    if replay_paused:
        required = await read_required_parameters(instance.installation, instance.layout.data_dir, instance.user)
        for name, minimum in required.items():
            if int(settings[name]) < minimum:
                return f"WAL replay requires {name} = {minimum}, as on the primary, but it is {settings[name]}"
    return None


def format_redirection(data_dir: Path) -> str:
    """Return the last line of a configuration file elsewhere that defers to the one in ``data_dir``."""
    return f"include {quote_setting(str(data_dir / 'postgresql.conf'))}"


def _follow_redirections(settings: Mapping[str, str]) -> dict[str, str]:
    """Return the data directory's own path for each file that leads there, as `holdfast adopt` arranges."""
    data_dir = Path(settings["data_directory"])
    paths = {}
    for name, file in _CONFIG_FILES.items():
        path = Path(settings[name])
        redirection = format_redirection(data_dir.resolve())
        with contextlib.suppress(OSError):
            if path.samefile(data_dir / file) or path.read_text(errors="replace").rstrip().endswith(redirection):
                paths[name] = f"{data_dir}/{file}"
    return paths


async def find_masked_parameters(instance: Instance) -> list[Finding]:
    """Return a warning for each recovery parameter that differs from its configured value. Raises PostgresError."""
    if not instance.running or not RECOVERY_PARAMETERS.keys() & instance.command_line.keys():
        return []
    detail = "The server was started as a standby, which needs at least the primary's value."
    hint = "Configure the same value on all nodes. To lower it, restart the primary first and the standbys afterwards."
    return [
        Finding("parameter_raised", Severity.WARNING, f"{name} is {value} instead of {configured}", detail, hint)
        for name, value, configured in await instance.get_session("maintenance").fetch(
            _MASKED_PARAMETERS_QUERY, (list(RECOVERY_PARAMETERS),), as_superuser=True
        )
    ]
