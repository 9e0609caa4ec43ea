"""Checks of what a server needs after a failover: logins at other servers, its own files and its libraries."""

import asyncio
import os
import stat
import time
from collections.abc import Awaitable, Callable, Collection
from contextlib import aclosing, suppress
from functools import lru_cache, partial
from pathlib import Path
from typing import Any, Final

import psycopg

from holdfast.core.config.settings import PostgresSettings
from holdfast.core.config.timeouts import RehearsalTimeouts
from holdfast.core.model.errors import ConfigurationError, PostgresError
from holdfast.core.model.server_profile import ServerProfile, build_profile, list_preloaded
from holdfast.postgres.admin import new_admin_session
from holdfast.postgres.config import REPLICATION_ROLE, get_slot_name, read_secret
from holdfast.postgres.config_files import ConfigReader, ServerFiles
from holdfast.postgres.instance import Instance
from holdfast.postgres.operator_files import has_access
from holdfast.postgres.process import Postmaster
from holdfast.postgres.role_repair import SUPERUSER, password_matches
from holdfast.postgres.session import DATABASE, connect, format_error
from holdfast.postgres.tls import build_verification_options
from holdfast.postgres.wal.retention import REWIND_SLOT
from holdfast.system.security.file_cache import read_version

_SPARE_WAL_SENDERS: Final = 4
"""Free WAL senders without which none is used: a clone needs two, and other nodes rehearse too."""
_FREE_WAL_SENDERS_QUERY: Final = (
    "SELECT current_setting('max_wal_senders')::int - count(*) FROM pg_stat_get_wal_senders()"
)
_SLOTS_QUERY: Final = """
SELECT current_setting('max_replication_slots')::int, count(*)
  FROM pg_replication_slots WHERE NOT temporary AND slot_name <> ALL (%s)
"""
_USED_LIBRARIES_QUERY: Final = r"""
SELECT DISTINCT name FROM pg_proc, regexp_replace(probin, '^\$libdir/|\.so$', '', 'g') AS name WHERE name = ANY (%s)
"""
_PROGRAMS: Final = ("postgres", "pg_controldata", "pg_waldump", "pg_rewind", "pg_basebackup")
_SYSTEM_FILES: Final = (Path("/etc/ld.so.cache"), Path("/usr/lib/locale"))
"""These change when a shared library or a locale is installed or removed."""

_password_matches = lru_cache(maxsize=4)(password_matches)


async def log_in(host: str, port: int, password_file: Path, ca_file: Path | None, *, replicates: bool) -> None:
    """Log in as pg_rewind and the health checks do and, with ``replicates``, also as a standby or a clone does.

    Raises `PostgresError` or `ConfigurationError`. The caller sets the timeout.
    """
    options: dict[str, Any] = {
        "host": host,
        "port": port,
        "user": REPLICATION_ROLE,
        "password": read_secret(password_file, "replication_password_file"),
        "dbname": DATABASE,
        "application_name": "holdfast_probe",
        "gssencmode": "disable",
        "close_on_cancel": True,
        **build_verification_options(ca_file),
    }
    try:
        async with await connect(**options) as connection:
            if not replicates:
                return
            major = connection.info.server_version // 10000
            cursor = await connection.execute(_FREE_WAL_SENDERS_QUERY)
            ((free,),) = await cursor.fetchall()
        if free >= _SPARE_WAL_SENDERS:
            walsender = await connect(major=major, replication="true", **options)
            await walsender.close()
    except psycopg.Error as error:
        raise PostgresError(format_error(error).removeprefix("connection failed: ")) from error


class ServerInspector:
    """Checks of the running local server, which raise `HoldfastError` or `OSError`.

    ``try_start`` makes a trial start with the given settings; see `check_configuration`.
    """

    def __init__(self, instance: Instance, try_start: Callable[[PostgresSettings], Awaitable[None]]) -> None:
        self._instance = instance
        self._try_start = try_start
        self._library_dir: tuple[Postmaster, Path] | None = None
        self._parsed: tuple[object, ServerFiles, dict[Path, object]] = None, ServerFiles(), {}
        self._profile_lock = asyncio.Lock()
        self._tried_inputs: object = None
        self._trial_error: ConfigurationError | None = None
        self._retry_at_s = 0.0

    async def check_start(self, settings: PostgresSettings) -> None:
        """Check that the server would start with ``settings``. A trial start is made only if a file has changed."""
        instance = self._instance
        inspect = partial(self._inspect_files, await self._find_library_dir())
        changes = await instance.disk.call("start rehearsal", inspect, None)
        if not changes and settings == instance.settings:
            return  # the server has started from these files, and each change of its settings had a trial
        inputs = changes, settings, instance.configuration.cluster_config
        if inputs != self._tried_inputs or (self._trial_error and time.monotonic() >= self._retry_at_s):
            try:
                await self._try_start(settings)
                self._trial_error = None
            except ConfigurationError as error:
                self._trial_error = error
            self._tried_inputs = inputs
            self._retry_at_s = time.monotonic() + RehearsalTimeouts.interval_ms / 1000
        if self._trial_error is not None:
            raise self._trial_error.with_traceback(None)

    async def check_passwords(self) -> None:
        """Check the password files against the roles. A promoted node would impose its files on the cluster."""
        names = {SUPERUSER: "superuser_password_file", REPLICATION_ROLE: "replication_password_file"}
        query = "SELECT rolname, coalesce(rolpassword, '') FROM pg_authid WHERE rolname IN (%s, %s)"
        for role, stored in await self._instance.get_session("configuration").fetch(query, tuple(names)):
            setting = f"postgres.{names[role]}"
            path = getattr(self._instance.settings, names[role])
            if not await asyncio.to_thread(_password_matches, stored, read_secret(path, setting)):
                raise ConfigurationError(
                    f'{setting} ({path}) does not contain the password of role "{role}"', setting=setting
                )

    async def check_slots(self, standbys: Collection[str]) -> None:
        """Check that the server could create a primary's slots. PostgreSQL itself compares only ``max_wal_senders``."""
        names = [REWIND_SLOT, *map(get_slot_name, standbys)]
        ((limit, others),) = await self._instance.get_session("configuration").fetch(_SLOTS_QUERY, (names,))
        needed = len(names) + others
        if limit < needed:
            raise ConfigurationError(f"max_replication_slots is {limit}, but {needed} slots would be needed")

    async def read_profile(self, key: bytes) -> ServerProfile:
        """Return the configuration without isolation, a canary's parameters and the agent's own rules."""
        instance = self._instance
        library_dir = await self._find_library_dir()

        def read() -> ServerProfile:
            version = instance.configuration.cluster_config.version
            files, _ = self._read_files()
            parameters = files.effective | instance.configuration.tls.parameters
            requires_tls = instance.settings.tls is not None and instance.settings.require_tls
            hba = (*(["hostnossl all all all reject"] if requires_tls else []), *files.hba)
            libraries = [name.removesuffix(".so") for name in os.listdir(library_dir) if name.endswith(".so")]
            manual_hba = []
            with suppress(OSError):  # reported as upkeep_failed
                manual_hba = instance.configuration.list_manual_hba()
            return build_profile(version, hba, files.ident, parameters, libraries, key, manual_hba)

        async with self._profile_lock:
            return await instance.disk.call("profile", read, None)

    async def find_used_libraries(self, names: Collection[str]) -> list[str]:
        """Return those of the libraries ``names`` that implement a function in some database."""
        query = "SELECT datname FROM pg_database WHERE datallowconn AND datconnlimit <> -2"
        used: set[str] = set()
        for (database,) in await self._instance.get_session("configuration").fetch(query):
            async with aclosing(new_admin_session(self._instance, database)) as session:
                used.update(name for (name,) in await session.fetch(_USED_LIBRARIES_QUERY, (list(names),)))
        return sorted(used)

    async def _find_library_dir(self) -> Path:
        started = self._instance.require_postmaster()
        if self._library_dir is None or self._library_dir[0] is not started:
            query = "SELECT setting FROM pg_config() WHERE name = 'PKGLIBDIR'"
            ((directory,),) = await self._instance.get_session("configuration").fetch(query)
            self._library_dir = started, Path(directory)
        return self._library_dir[1]

    def _read_files(self) -> tuple[ServerFiles, list[Path]]:
        """Return the configuration, and the files from which it was read. It is parsed again only after a change."""
        writer = self._instance.configuration
        parameters = writer.cluster_config.parameters | writer.node_parameters
        hba = (*writer.cluster_config.hba, *self._instance.settings.hba)
        inputs, files, versions = self._parsed
        if inputs == (parameters, hba) and all(read_version(path) == known for path, known in versions.items()):
            return files, list(versions)
        data_dir = self._instance.layout.data_dir
        versions = {data_dir / name: read_version(data_dir / name) for name in ("postgresql.conf", "pg_ident.conf")}

        def record(path: Path) -> bool:
            versions[path] = read_version(path)
            return True

        files = ConfigReader(data_dir, record).read(parameters, hba)
        self._parsed = (parameters, hba), files, versions
        return files, list(versions)

    def _inspect_files(self, library_dir: Path) -> dict[Path, object]:
        """Check what a trial start cannot show. Return the versions of its inputs that are newer than the server."""
        instance = self._instance
        data_dir = instance.layout.data_dir
        instance.check_startable()
        mode = stat.S_IMODE(data_dir.stat().st_mode)
        if mode & 0o027 and not mode & stat.S_ISGID:  # `revoke_group_access` corrects the latter
            raise ConfigurationError(f'data directory "{data_dir}" has invalid permissions {mode:04o}: use 0700')
        programs = [instance.installation.bin_dir / name for name in _PROGRAMS]
        for program in programs:
            if not os.access(program, os.X_OK):
                raise ConfigurationError(f"{program} is missing or not executable")
        files, paths = self._read_files()
        for path in paths:
            if not has_access(instance.layout, path, os.R_OK):
                raise ConfigurationError(f'could not open file "{path}": Permission denied')
        parameters = files.effective
        paths += [data_dir / v for n, v in parameters.items() if v and n.startswith("ssl_") and n.endswith("_file")]
        if "ssl" in parameters:
            paths += [data_dir / "server.crt", data_dir / "server.key"]
        paths += [library_dir / f"{name}.so" for name in list_preloaded(parameters)]
        paths += [library_dir, *programs, *filter(os.path.exists, _SYSTEM_FILES)]
        *_, started_ns = read_version(data_dir / "postmaster.opts") or (0,)
        versions = {path: read_version(path) for path in paths}
        return {path: version for path, version in versions.items() if version is None or version[-1] >= started_ns}
