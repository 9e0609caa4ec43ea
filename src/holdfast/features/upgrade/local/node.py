"""The checks and the conversion of one node in an in-place upgrade (PostgreSQL manual, "pg_upgrade")."""

import asyncio
import stat
import time
from collections.abc import Mapping
from dataclasses import dataclass, field
from pathlib import Path
from typing import Final

import psycopg
from psycopg.conninfo import make_conninfo

from holdfast.core.config.settings import NodeSettings
from holdfast.core.model.errors import PostgresError
from holdfast.core.model.lsn import Lsn, WalPosition
from holdfast.core.model.quoting import quote_literal
from holdfast.features.backup.settings import BackupSettings
from holdfast.features.upgrade import rules
from holdfast.features.upgrade.inspection import CopySource
from holdfast.features.upgrade.local import checks, package
from holdfast.features.upgrade.local.directories import BINARY_UPGRADE_OPTION, FINAL_WAL_DIR, UpgradeDirectories
from holdfast.features.upgrade.local.types import Converted, FinalWal, Stage, StageRecord, UpgradeCheck
from holdfast.features.upgrade.node import Workspace, build_passive_settings
from holdfast.features.upgrade.types import DatabaseFacts, Refusal, ServerFacts
from holdfast.features.upgrade.untrusted_code import UNTRUSTED_CODE
from holdfast.postgres.archive_slots import read_slot_states
from holdfast.postgres.installation import Installation
from holdfast.postgres.instance import Instance
from holdfast.postgres.inventory import bind_fetch
from holdfast.postgres.layout import read_system_identifier
from holdfast.postgres.operator_files import copy_entry
from holdfast.postgres.session import format_error
from holdfast.postgres.wal.control_file import ControlFile, WalEndFinder, read_control
from holdfast.postgres.wal.retention import ARCHIVE_SLOT, SECOND_ARCHIVE_SLOT
from holdfast.postgres.wal.timelines import UPGRADE_REASON, format_history_name, format_segment_name, write_placeholders
from holdfast.system.file_status import find_paths, path_exists
from holdfast.system.files import make_directory, sync_directory, write_atomically
from holdfast.system.threads import run_in_thread

_TLS_PATHS: Final = (
    "ssl_cert_file",
    "ssl_key_file",
    "ssl_ca_file",
    "ssl_crl_file",
    "ssl_crl_dir",
    "ssl_dh_params_file",
)
_RECORDED_SETTINGS: Final = ("ssl", "huge_pages", "archive_mode", *_TLS_PATHS)
_SMALL_MEMORY: Final = {"shared_buffers": "128MB", "huge_pages": "off"}
_DURABLE: Final = {"fsync": "on", "full_page_writes": "on"}
_OLD_SETTINGS: Final = {
    "ssl": "off",
    "logging_collector": "off",
    "synchronous_standby_names": "",
    "session_preload_libraries": "",
    "archive_command": "",
    "jit": "off",
}
"""For the starts of the old version. Its WAL is kept for the archive, in case that it serves again."""
_LOG_LINES: Final = 5


@dataclass(slots=True)
class _Inspection:
    server: ServerFacts
    is_primary: bool
    schema: str = ""
    databases: list[DatabaseFacts] = field(default_factory=list)
    workload: checks.Workload = field(default_factory=checks.Workload)
    refusals: list[Refusal] = field(default_factory=list)
    notices: list[str] = field(default_factory=list)


class NodeUpgrade:
    """The upgrade of one node from ``old`` to ``new``. All state is in `directories`.

    Calls must not overlap. They raise `HoldfastError` and `OSError`. If one other than `check` fails or is cancelled,
    `UpgradeDirectories.revert` must follow.
    """

    def __init__(self, settings: NodeSettings, old: Installation, new: Installation) -> None:
        self._settings = settings
        self._old = old
        self._new = new
        self._instance = Instance(
            settings.postgres, settings.node.name, old, settings.timeouts, settings.node.state_dir
        )
        self._layout = self._instance.layout
        self._user = self._instance.user
        self.directories = UpgradeDirectories(self._layout)
        self._workspace = Workspace(new, self._user, self.directories.work_dir)

    async def check(self) -> UpgradeCheck:
        """Inspect the running server, and try the new version beside it. A primary upgrades a copy of its schema."""
        found = await self._inspect()
        trial = Workspace(self._new, self._user, self.directories.trial_dir)
        await self.directories.discard_trial()
        host_refusals = await run_in_thread(self._check_host, found)
        found.refusals += host_refusals
        downtime_s = None
        try:
            if not host_refusals:
                downtime_s = await self._rehearse(trial, found)
        except PostgresError as error:
            found.refusals.append(Refusal(f"a trial of version {self._new.major} has failed", str(error)))
        finally:
            await asyncio.shield(self.directories.discard_trial())
        refusals = tuple(dict.fromkeys(found.refusals))
        return UpgradeCheck(refusals, tuple(found.notices), None if refusals else downtime_s, found.server.size_bytes)

    def _build_dsn(self, database: str = "postgres") -> str:
        return make_conninfo(self._instance.build_superuser_conninfo(), dbname=database)

    async def _inspect(self) -> _Inspection:
        async with CopySource.open(self._build_dsn()) as source:
            ((is_standby,),) = await source.fetch("SELECT pg_is_in_recovery()")
            found = _Inspection(await source.read_server(), not is_standby)
            found.refusals += [Refusal(*row) for row in await source.fetch(checks.ARCHIVE_FAILURE)]
            found.notices += [notice for (notice,) in await source.fetch(checks.SLOT_NOTICES)]
            if found.is_primary:
                found.refusals += rules.check_convertible(found.server)
                found.schema = await source.dump_roles()
        if found.is_primary and found.server.settings["archive_mode"] != "off":
            found.notices.append(
                "the system identifier changes: after the upgrade, prepare the archive of archive_command for the new "
                "version, and take a base backup for it"
            )
        for name in found.server.databases:
            async with CopySource.open(self._build_dsn(name)) as source:
                database = await source.read_database()
                found.databases.append(database)
                await found.workload.add_database(source.fetch)
                for problem, fix in await source.fetch(checks.LOST_STATE):
                    found.refusals.append(Refusal(f"in database {name}, {problem}", fix))
                if found.is_primary:
                    script, refusals = await source.dump_schema()
                    found.schema += script
                    found.refusals += [*refusals, *rules.check_database(database, allow_materialized_views=True)]
                    found.notices += rules.describe_text_search(database)
        return found

    def _check_host(self, found: _Inspection) -> list[Refusal]:
        if not self.directories.read_stage().is_reversible:
            fix = f"run `holdfast upgrade major --in-place --to {self._old.major}`"
            return [Refusal("the previous upgrade has not removed its files", fix)]
        found.workload.add_transaction_status(self._layout.data_dir)
        return [
            *checks.check_programs(self._old, self._new, self._settings.get(BackupSettings), found.server.settings),
            *checks.check_directories(self.directories, self._new.major, found.workload, found.server.settings),
        ]

    async def _rehearse(self, trial: Workspace, found: _Inspection) -> float | None:
        """Add the refusals that only the new version's programs show, and return a primary's downtime in seconds."""
        server = found.server
        parameters = _list_parameters(server)
        await run_in_thread(make_directory, trial.work_dir, self._user)
        await trial.initialize(self._new, trial.new_dir, server)
        installation = await trial.inspect_installation(server, found.databases)
        found.refusals += rules.check_installation(found.databases, installation)
        await run_in_thread(trial.configure, trial.new_dir, parameters)
        found.refusals += await self._check_libraries_and_parameters(trial, found)
        if found.refusals:
            return None
        began_s = time.monotonic()
        if found.is_primary:
            await trial.initialize(self._old, trial.old_dir, server)
            await run_in_thread(trial.configure, trial.old_dir, parameters)
            await trial.restore_schema(self._old, server, found.schema)
            began_s = time.monotonic()
            await trial.convert(self._old, server, parameters)
        await self._try_start(trial, server.settings, _SMALL_MEMORY)
        return found.workload.estimate_downtime_s(time.monotonic() - began_s) if found.is_primary else None

    async def _check_libraries_and_parameters(self, trial: Workspace, found: _Inspection) -> list[Refusal]:
        refusals = []
        async with trial.run_server(self._new, trial.new_dir) as server:
            session = await server.connect(user=found.server.bootstrap_superuser)
            # Like pg_upgrade, load a library before those whose names extend its name.
            for library in sorted(found.workload.libraries, key=lambda name: (len(name), name)):
                try:
                    await session.execute(f"LOAD {quote_literal(library)}".encode())
                except psycopg.DatabaseError as error:
                    problem = f"version {self._new.major} cannot load library {library} ({format_error(error)})"
                    refusals.append(Refusal(problem, "install it on every node"))
            for name, (_, file) in found.server.configured.items():
                # Unlike pg_settings, this function knows the former names that are still accepted.
                cursor = await session.execute("SELECT current_setting(%s, true)", (name,))
                if "." not in name and await cursor.fetchall() == [(None,)]:
                    place = "`holdfast config` or postgres.parameters" if file == "holdfast.conf" else file
                    problem = f"parameter {name} does not exist in version {self._new.major}"
                    refusals.append(Refusal(problem, f"remove it from {place}"))
        return refusals

    async def _try_start(self, workspace: Workspace, live: Mapping[str, str], overrides: Mapping[str, str]) -> None:
        """Start and stop the new version with the node's configuration files. Nothing opens a user's relation."""
        data_dir = self._layout.data_dir
        settings = {name: str(data_dir / live[name]) for name in _TLS_PATHS if live[name]}
        settings |= {name: live[name] for name in ("ssl", "huge_pages")}
        settings |= {
            "config_file": str(data_dir / "postgresql.conf"),
            "hba_file": str(data_dir / "pg_hba.conf"),
            "ident_file": str(data_dir / "pg_ident.conf"),
            "external_pid_file": str(workspace.work_dir / "trial.pid"),
        }
        await run_in_thread(self._copy_auto_conf, workspace.new_dir)
        async with workspace.open_server(self._new, workspace.new_dir) as server:
            server.spawn({**settings, **build_passive_settings(self._new), **overrides}, [BINARY_UPGRADE_OPTION])
            try:
                await server.wait_until_ready()
                await server.shut_down()
            except PostgresError as error:
                lines = (await run_in_thread(server.read_log)).splitlines()
                detail = "".join(f"\n    {line}" for line in lines[-_LOG_LINES:])
                raise PostgresError(f"{self._new} does not start with this node's configuration:{detail}") from error

    def _copy_auto_conf(self, new_dir: Path) -> None:
        path = self._layout.data_dir / "postgresql.auto.conf"
        write_atomically(new_dir / path.name, path.read_bytes() if path_exists(path) else b"", self._user)

    async def prepare(self) -> None:
        """On the running primary, create an empty cluster of the new version, with a new system identifier."""
        workspace = self._workspace
        async with CopySource.open(self._build_dsn()) as source:
            server = await source.read_server()
        await self.directories.revert()
        await run_in_thread(make_directory, workspace.work_dir, self._user)
        has_group_access = int(server.settings["data_directory_mode"], 8) & stat.S_IRGRP
        options = ["--allow-group-access"] if has_group_access else []
        await workspace.initialize(self._new, workspace.new_dir, server, *options)
        await run_in_thread(workspace.configure, workspace.new_dir, _list_parameters(server))
        settings = {name: server.settings[name] for name in _RECORDED_SETTINGS}
        progress = StageRecord(Stage.PREPARED, self._old.major, self._new.major, server.bootstrap_superuser, settings)
        await run_in_thread(self.directories.write_progress, progress)

    async def convert(self, timeline: int) -> Converted:
        """Run pg_upgrade on the cleanly stopped primary, and continue its WAL on ``timeline``."""
        directories = self.directories
        workspace = self._workspace
        data_dir = self._layout.data_dir
        progress = await run_in_thread(directories.read_progress)
        if progress.converted is not None and progress.converted.timeline == timeline:
            return progress.converted
        if (progress.stage, progress.new_major) != (Stage.PREPARED, self._new.major):
            raise PostgresError(f"{workspace.new_dir} holds no empty cluster of version {self._new.major}")
        identifier, control = await self._read_stopped("shut down")
        if timeline <= control.timeline:
            raise PostgresError(f"timeline {timeline} does not follow the server's timeline {control.timeline}")
        waiting = await run_in_thread(find_paths, self._layout.wal_dir, "archive_status/*.ready")
        if waiting and progress.settings["archive_mode"] != "off":
            raise PostgresError(f"archive_command has not archived {waiting[0].stem}: see the server log")
        old_end = await WalEndFinder(self._old, data_dir, self._user).find_end()
        relations = await run_in_thread(package.list_relations, data_dir, self._old.major)
        await run_in_thread(directories.begin_conversion, self._old.major, self._new.major)
        settings = await run_in_thread(self._build_old_settings, progress)
        switched = WalPosition(old_end.timeline, await self._check_stopped_primary(settings))
        final_wal = await run_in_thread(self._describe_final_wal, switched)
        if final_wal.repositories:
            await run_in_thread(self._copy_final_segments, control, switched)
        await workspace.run_pg_upgrade(self._old, data_dir, progress.superuser, settings)
        segment = f"{timeline:08X}{0:016X}"  # a minimum: the WAL continues in the next unused segment
        await workspace.run(self._new, ["pg_resetwal", f"--next-wal-file={segment}", "-D", str(workspace.new_dir)])
        await run_in_thread(self._write_history, final_wal.history, old_end, timeline)
        # This also replaces the wal_level of pg_resetwal in the control file, with which no standby would start.
        await self._try_start(workspace, progress.settings, _DURABLE)
        end = await WalEndFinder(self._new, workspace.new_dir, self._user).find_end()
        converted = Converted(
            system_identifier=str(await run_in_thread(read_system_identifier, workspace.new_dir)),
            major=self._new.major,
            timeline=end.timeline,
            end_lsn=end.lsn,
            old_system_identifier=identifier,
            old_major=self._old.major,
            old_timeline=control.timeline,
            old_checkpoint=control.checkpoint,
        )
        await run_in_thread(package.write_package, directories, converted, final_wal, relations)
        await run_in_thread(directories.end_conversion, converted, final_wal)
        return converted

    async def _read_stopped(self, state: str) -> tuple[str, ControlFile]:
        """Return the system identifier and the control file, which must have ``state``."""
        await run_in_thread(self.directories.require_stopped)
        control = await read_control(self._old, self._layout.data_dir, self._user)
        if control.state != state:
            raise PostgresError(f'the server in {self._layout.data_dir} is "{control.state}" instead of "{state}"')
        return str(await run_in_thread(self._layout.read_system_identifier)), control

    def _build_old_settings(self, progress: StageRecord) -> dict[str, str]:
        hba_file = self.directories.work_dir / "hba.conf"
        write_atomically(hba_file, "local all all trust\n", self._user)  # only the server's user can reach the socket
        settings = {**_OLD_SETTINGS, **_SMALL_MEMORY, **_DURABLE, **build_passive_settings(self._old)}
        settings |= {"hba_file": str(hba_file), "archive_mode": progress.settings["archive_mode"]}
        return settings | ({"archive_library": ""} if self._old.major >= 15 else {})

    async def _check_stopped_primary(self, settings: Mapping[str, str]) -> Lsn:
        """Repeat the checks that pg_upgrade lacks, now that no client can create an object.

        Then complete the last WAL segment, so that it can be archived, and return the end of its records.
        """
        async with self._workspace.open_server(self._old, self._layout.data_dir) as server:
            server.spawn(settings, [BINARY_UPGRADE_OPTION])
            try:
                await server.wait_until_ready()
                databases = await bind_fetch(await server.connect())(
                    "SELECT datname FROM pg_database WHERE datallowconn"
                )
                for (database,) in databases:
                    async with await server.connect(database) as session:
                        fetch = bind_fetch(session)
                        if rows := await fetch(checks.LOST_STATE) or await fetch(UNTRUSTED_CODE):
                            raise PostgresError(f"in database {database}, {Refusal(*rows[0])}")
                ((lsn,),) = await bind_fetch(await server.connect())("SELECT pg_switch_wal()::text")
                return Lsn.parse(lsn)
            except psycopg.Error as error:
                raise PostgresError(f"could not check the stopped primary: {format_error(error)}") from error
            finally:
                # Leaving the context kills the server, so a cancellation must wait for the shutdown.
                stopping = asyncio.ensure_future(self.directories.stop_old_server())
                try:
                    await asyncio.shield(stopping)
                finally:
                    await asyncio.wait([stopping])

    def _describe_final_wal(self, end: WalPosition) -> FinalWal:
        history_file = self._layout.wal_dir / format_history_name(end.timeline)
        history = history_file.read_text(errors="replace") if end.timeline > 1 else ""
        slots = read_slot_states(self._layout)
        repositories = tuple(n for n, slot in enumerate((ARCHIVE_SLOT, SECOND_ARCHIVE_SLOT), 1) if slot in slots)
        return FinalWal(end, history, round(time.time() * 1000), repositories)

    def _copy_final_segments(self, stopped: ControlFile, end: WalPosition) -> None:
        target = self.directories.work_dir / FINAL_WAL_DIR
        make_directory(target, self._user)
        size_bytes = stopped.segment_bytes
        for lsn in range(stopped.checkpoint - stopped.checkpoint % size_bytes, end.lsn, size_bytes):
            name = format_segment_name(end.timeline, lsn, size_bytes)
            copy_entry(self._layout.wal_dir / name, target / name)
        sync_directory(target)

    def _write_history(self, parent: str, old_end: WalPosition, timeline: int) -> None:
        """Make the old timelines the ancestors of ``timeline``, so that positions in them remain comparable."""
        wal_dir = self.directories.new_dir / "pg_wal"
        entry = f"{old_end.timeline}\t{old_end.lsn}\t{UPGRADE_REASON}\n"
        write_atomically(wal_dir / format_history_name(timeline), f"{parent}\n{entry}" if parent else entry, self._user)
        write_placeholders(wal_dir, timeline + 1, self._user, archived=False)

    async def build_standby(self, converted: Converted) -> None:
        """Build the new directory of a cleanly stopped standby, from the package that it has received."""
        directories = self.directories
        progress = await run_in_thread(directories.read_progress)
        if progress.converted == converted:
            return
        if progress.stage is not Stage.NONE:
            raise PostgresError(f"{directories.work_dir} holds the files of another attempt to upgrade")
        identifier, control = await self._read_stopped("shut down in recovery")
        # The last restartpoint has synced all changes up to this record, after which the primary has sent no WAL.
        expected = (converted.old_system_identifier, converted.old_timeline, converted.old_checkpoint)
        if (identifier, control.newest_timeline, control.checkpoint) != expected:
            raise PostgresError(
                f"the standby has stopped at checkpoint {control.checkpoint} on timeline {control.newest_timeline}, "
                f"but the primary at {converted.old_checkpoint} on timeline {converted.old_timeline}"
            )
        await run_in_thread(directories.begin_conversion, self._old.major, converted.major)
        final_wal = await run_in_thread(package.unpack, directories, converted)
        await run_in_thread(directories.end_conversion, converted, final_wal)


def _list_parameters(server: ServerFacts) -> dict[str, str]:
    return {name: value for name, (value, _) in server.configured.items()}
