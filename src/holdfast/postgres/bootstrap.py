"""Creation of a new database cluster: initdb, the roles and the `holdfast` schema."""

import re

import structlog

from holdfast.core.model.errors import ConfigurationError, HoldfastError, HostEnvironmentError, PostgresError
from holdfast.core.model.sizing import SIZING_PARAMETER
from holdfast.postgres.capacity import has_known_capacity
from holdfast.postgres.config import REPLICATION_ROLE, read_secret
from holdfast.postgres.installation import require_tested_or_allowed
from holdfast.postgres.instance import Instance
from holdfast.postgres.layout import InstanceLayout, read_system_identifier
from holdfast.postgres.locales import build_locale_variables
from holdfast.postgres.programs import ProgramResult, run_executable, run_program
from holdfast.postgres.schema import BOOTSTRAP_SQL, FIRST_NORMAL_OID
from holdfast.postgres.startup_errors import classify_log_error
from holdfast.postgres.volumes import Volumes, discard_staging, install_staged, is_empty, prepare_staging
from holdfast.system.file_status import path_exists
from holdfast.system.files import write_durably
from holdfast.system.threads import run_in_thread

_log = structlog.get_logger(__name__)

_BOOTSTRAP_SQL = """
SET password_encryption = 'scram-sha-256';
ALTER ROLE postgres PASSWORD {superuser_password};
CREATE ROLE {role} LOGIN REPLICATION PASSWORD {replication_password};
{objects};
DO $$ BEGIN IF EXISTS (SELECT FROM pg_available_extensions WHERE name = 'pg_stat_statements') THEN \
CREATE EXTENSION pg_stat_statements; END IF; END $$;
SELECT 'installed ' || extname FROM pg_extension;
"""
_STATEMENT_STATISTICS = """
# For `holdfast check tuning`. Utility statements are not tracked, because their text can contain passwords.
shared_preload_libraries = 'pg_stat_statements'
pg_stat_statements.track_utility = off
"""
"""Appended to `postgresql.conf`, where every other source overrides it. It never reaches an adopted cluster."""
_SIZING = f"""
# Each agent chooses the memory, WAL and parallelism settings for its host, which override those in this file.
# `holdfast config show` lists them, and `holdfast config set` overrides them.
{SIZING_PARAMETER} = on
"""
_OPTION_ERROR = re.compile(r"locale|encoding|ICU|unrecognized option")
_INITDB_MARKER = b"initdb\n"
_INITDB_OPTIONS = ("--username=postgres", "--auth=trust", "--data-checksums", "--encoding=UTF8", "--lc-messages=C")
"""`pg_hba.conf` is replaced before the first start. `postgres.initdb_options` follow, and so take precedence."""


async def initialize(instance: Instance) -> None:
    """Create a new database cluster in the data directory, atomically.

    Raises `ConfigurationError` if the directory is not empty or the version is not allowed, and
    `HostEnvironmentError` or `PostgresError` if a program fails.
    """
    require_tested_or_allowed(instance.installation, instance.settings)
    layout = instance.layout
    superuser = read_secret(instance.settings.superuser_password_file, "postgres.superuser_password_file")
    replication = read_secret(instance.settings.replication_password_file, "postgres.replication_password_file")
    _require_empty(layout)
    layout.prepare()
    await instance.remove_stale_staging()
    try:
        await run_in_thread(prepare_staging, layout)
        await _initdb(instance)
        await _skip_system_oids(instance)
        sql = _BOOTSTRAP_SQL.format(
            role=REPLICATION_ROLE,
            objects=BOOTSTRAP_SQL,
            superuser_password=_quote_literal(superuser),
            replication_password=_quote_literal(replication),
        )
        result = await run_program(
            instance.installation,
            ["postgres", "--single", "-j", "-c", "exit_on_error=on", "-D", str(layout.staging_dir), "postgres"],
            instance.user,
            stdin=";\n\n".join(statement.strip() for statement in sql.split(";\n")),
            working_dir=layout.agent_dir,
        )
        if result.status != 0 or "ERROR:" in result.combined_output:
            raise _build_error("could not create Holdfast's roles and schema", result)
        if "installed pg_stat_statements" in result.combined_output:  # some distributions package it separately
            await run_in_thread(_append_settings, instance, _STATEMENT_STATISTICS)
        if has_known_capacity(instance.settings):
            await run_in_thread(_append_settings, instance, _SIZING)
        volumes = Volumes(read_system_identifier(layout.staging_dir), None, {})
        await run_in_thread(install_staged, layout, volumes, instance.installation.major, _INITDB_MARKER)
    except OSError as error:
        raise HostEnvironmentError(f"could not create postgres.data_dir = {str(layout.data_dir)!r}: {error}") from error
    finally:
        await run_in_thread(discard_staging, layout)
    _log.info("initialized", node=instance.node, system_identifier=layout.read_system_identifier())


def _append_settings(instance: Instance, text: str) -> None:
    path = instance.layout.staging_dir / "postgresql.conf"
    write_durably(path, path.read_text() + text, instance.user)


async def _initdb(instance: Instance) -> None:
    settings = instance.settings
    command = [instance.installation.get_program_path("initdb"), "-D", str(instance.layout.staging_dir)]
    command += [*_INITDB_OPTIONS, f"--wal-segsize={settings.wal_segment_mib}", *settings.initdb_options]
    if "--no-data-checksums" in command and instance.installation.major < 18:  # the default there, without an option
        command = [word for word in command if not word.endswith("-data-checksums")]
    variables = await build_locale_variables()
    result = await run_executable(command, instance.user, working_dir=instance.layout.agent_dir, variables=variables)
    if result.status == 0:
        return
    if _OPTION_ERROR.search(result.stderr):
        raise ConfigurationError(
            f"initdb refuses the locale or an option ({' '.join(result.stderr.split())}): "
            "install the locale on every node, or correct postgres.initdb_options"
        )
    raise _build_error("initdb failed", result)


async def _skip_system_oids(instance: Instance) -> None:
    """Make single-user mode assign the OIDs that a normal session would, which pg_upgrade requires."""
    command = ["pg_resetwal", f"--next-oid={FIRST_NORMAL_OID}", "-D", str(instance.layout.staging_dir)]
    result = await run_program(instance.installation, command, instance.user, working_dir=instance.layout.agent_dir)
    if result.status != 0:
        raise _build_error("could not set the next OID", result)


def _require_empty(layout: InstanceLayout) -> None:
    was_interrupted = path_exists(layout.incomplete_marker) and layout.incomplete_marker.read_bytes() == _INITDB_MARKER
    if not was_interrupted and not is_empty(layout.data_dir):
        raise ConfigurationError(
            f"postgres.data_dir = {str(layout.data_dir)!r} is not empty: a new cluster requires an empty "
            "directory; choose another directory or move its contents"
        )


def _build_error(message: str, result: ProgramResult) -> HoldfastError:
    error = classify_log_error(result.combined_output)
    if error is not None and not isinstance(error, PostgresError):
        return type(error)(f"{message}: {error}")
    return PostgresError(f"{message}: {result.last_error}")


def _quote_literal(text: str) -> str:
    escaped = text.replace("'", "''")
    return f"'{escaped}'" if "\\" not in text else "E'" + escaped.replace("\\", "\\\\") + "'"
