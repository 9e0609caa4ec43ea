"""Test restores, which prove that a backup and the WAL after it can be used."""

from __future__ import annotations

import random
import time
from collections.abc import Sequence
from pathlib import Path

import psycopg
from psycopg import sql

from holdfast.backup.archived_wal import StageCallback
from holdfast.backup.planning import (
    Archive,
    RestoreTarget,
    build_unreachable_error,
    choose_backup,
    describe_end,
)
from holdfast.backup.recovery import Recovery, open_recovery
from holdfast.backup.repository import Repository
from holdfast.backup.types import BackupRecord, VerificationRecord
from holdfast.model.errors import BackupError, PostgresError
from holdfast.model.lsn import Lsn
from holdfast.model.session_options import build_options
from holdfast.postgres.installation import Installation
from holdfast.postgres.isolated_server import IsolatedServer
from holdfast.postgres.programs import run_executable
from holdfast.system.account import OsUser

_MAX_REPORTED_CHARACTERS = 500
_QUERY_ROLE = "holdfast_verification"


async def verify_backup(
    repository: Repository,
    backup: BackupRecord,
    installation: Installation,
    scratch_dir: Path,
    progress: StageCallback,
    *,
    user: OsUser | None,
    queries: Sequence[tuple[str, str]] = (),
) -> VerificationRecord:
    """Restore a physical backup to a random point before the next one, check the result, and return the record.

    The caller stores the record. ``user`` runs the server. ``scratch_dir`` is emptied first and removed afterwards.
    ``queries`` are pairs of a database and a query, which must return true. Raises `HostEnvironmentError` if this host
    cannot run the test, which says nothing about the backup.
    """
    started_s, error = time.monotonic(), None
    try:
        async with open_recovery(repository, installation, user, scratch_dir, progress) as recovery:
            plan = await recovery.plan(_choose_target(recovery.wal.archive, backup), backup.label)
            await recovery.restore_files(plan)
            await recovery.replay(plan)
            progress("Checking the data", 0)
            await _check_heartbeat(recovery)
            if queries:
                await _create_query_role(recovery.server)
            for database, query in queries:
                await _check_query(recovery.server, database, query)
            await _check_structures(recovery.server)
            progress("Checking the data", 0.7)
            await recovery.server.shut_down()
            await _check_checksums(recovery.server)
    except (BackupError, PostgresError) as failure:
        await repository.require_present()  # an outage says nothing about the backup
        error = str(failure)
    duration_ms = round((time.monotonic() - started_s) * 1000)
    return VerificationRecord(backup.label, round(time.time() * 1000), duration_ms, error)


def _choose_target(archive: Archive, backup: BackupRecord) -> RestoreTarget:
    """Return a random LSN. Raises `BackupError` if the newest backup does not lead to the end of the archive."""
    _, window = choose_backup(archive, RestoreTarget(lsn=backup.stop_lsn), backup.label)
    later = [other.stop_lsn for other in archive.usable_backups if other.stop_lsn > backup.stop_lsn]
    # A hole beyond the mark is a segment that the archiver is still sending.
    if not later and window.missing_segment and archive.mark and window.end_lsn < archive.mark.archived_lsn:
        raise build_unreachable_error(archive, RestoreTarget(), describe_end(window))
    return RestoreTarget(lsn=Lsn(random.randint(backup.stop_lsn, min([window.end_lsn, *later]))))


async def _check_heartbeat(recovery: Recovery) -> None:
    if await recovery.read_heartbeat() is None:
        raise BackupError("the restored table holdfast.heartbeat is missing, empty or unreadable. Take a new backup")


async def _create_query_role(server: IsolatedServer) -> None:
    """Create a role without superuser rights, because a query can run the functions of a table's owner."""
    try:
        await (await server.connect()).execute(f"CREATE ROLE {_QUERY_ROLE} LOGIN BYPASSRLS IN ROLE pg_read_all_data")
        cursor = await (await server.connect()).execute("SELECT datname FROM pg_database WHERE datconnlimit <> -2")
        for (database,) in await cursor.fetchall():
            statement = "GRANT CONNECT ON DATABASE {} TO {}"
            await cursor.execute(sql.SQL(statement).format(sql.Identifier(database), sql.Identifier(_QUERY_ROLE)))
    except psycopg.Error as error:
        raise BackupError(f"could not create role {_QUERY_ROLE} in the restored server: {error}") from error


async def _check_query(server: IsolatedServer, database: str, query: str) -> None:
    try:
        session = await server.connect(database, _QUERY_ROLE)
        await session.execute("SET search_path = public")
        cursor = await session.execute(query.encode())
        row = await cursor.fetchone()
    except psycopg.Error as error:
        raise BackupError(f"the query {query!r} failed in the restored database {database}: {error}") from error
    if row is None or row[0] is not True:
        raise BackupError(f"the query {query!r} did not return true in the restored database {database}")


async def _check_structures(server: IsolatedServer) -> None:
    """Check tables and B-tree indexes, if the installation includes pg_amcheck and its extension."""
    session = await server.connect()
    available = await (
        await session.execute("SELECT 1 FROM pg_catalog.pg_available_extensions WHERE name = 'amcheck'")
    ).fetchone()
    if available and (server.installation.bin_dir / "pg_amcheck").exists():
        address = ["--host", str(server.socket_dir), "--port", str(server.port), "--username", "postgres"]
        await _run_check(server, ["pg_amcheck", *address, "--all", "--install-missing"])


async def _check_checksums(server: IsolatedServer) -> None:
    await _run_check(server, ["pg_checksums", "--check", "-D", str(server.data_dir)], "data checksums are not enabled")


async def _run_check(server: IsolatedServer, command: list[str], harmless_error: str | None = None) -> None:
    program, options = server.installation.get_program_path(command[0]), build_options(major=server.installation.major)
    result = await run_executable([program, *command[1:]], server.user, variables={"PGOPTIONS": options})
    if result.status != 0 and not (harmless_error and harmless_error in result.stderr):
        detail = " ".join(f"{result.stderr} {result.stdout}".split())[:_MAX_REPORTED_CHARACTERS]
        raise BackupError(f"{command[0]} found damage in the restored data: {detail}. Check the primary for it too")
