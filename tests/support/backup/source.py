"""A real primary and its repository, without an agent."""

import asyncio
import math
import os
import time
from collections.abc import AsyncIterator
from contextlib import AbstractAsyncContextManager, asynccontextmanager
from dataclasses import dataclass
from typing import Any

from holdfast.core.model.archive import ArchiveState
from holdfast.core.model.lsn import Lsn
from holdfast.core.model.secret import Secret
from holdfast.features.backup.planning import RestoreTarget
from holdfast.features.backup.recovery import Recovery, open_recovery
from holdfast.features.backup.repository import Repository, create_repository
from holdfast.features.backup.restore import describe_plan
from holdfast.features.backup.settings import BackupSettings
from holdfast.features.backup.types import BackupKind, BackupRecord, BackupSource, ClusterIdentity
from holdfast.postgres.installation import ENVIRONMENT_VARIABLE
from holdfast.postgres.server import Server
from holdfast.postgres.wal.timelines import format_segment_name, parse_segment_number, read_history
from holdfast.system.account import OsUser
from holdfast_lab.drill.server_user import build_holdfast_command
from holdfast_lab.sandbox.connection import remove_check
from tests.support.postgres.lab import PASSWORD, Lab


def ignore(*_: object) -> None: ...


@dataclass
class Source:
    """A primary whose WAL the test archives by hand."""

    lab: Lab
    server: Server
    repository: Repository
    timeline: int = 1
    archived_lsn: int = 0

    @classmethod
    async def start(cls, lab: Lab, **backup: Any) -> Source:
        server = await lab.primary()
        (lab.root / "repository").mkdir()
        segment_bytes = lab.settings_of("a").wal_segment_mib * 1024**2
        identifier = str(server.instance.layout.read_system_identifier())
        cluster = ClusterIdentity("main", "0a", identifier, lab.installation.major, segment_bytes)
        settings = BackupSettings(repository=str(lab.root / "repository"), **backup)
        source = cls(lab, server, await create_repository(settings, cluster, describe(server), lab.root / "engine"))
        await source.query("CREATE TABLE t (n int); INSERT INTO holdfast.heartbeat VALUES (1, 1, now()); SELECT 1")
        return source

    @property
    def segment_bytes(self) -> int:
        return self.repository.record.cluster.wal_segment_bytes

    async def query(self, sql: str) -> Any:
        async with await self.lab.connect(self.server.instance.node) as connection:
            cursor = await connection.execute(sql.encode())
            row = await cursor.fetchone() if cursor.description else None
        return row and row[0]

    async def insert(self, number: int) -> int:
        return int(await self.query(f"INSERT INTO t VALUES ({number}) RETURNING pg_current_xact_id()::text"))

    async def back_up(self, kind: BackupKind = BackupKind.FULL) -> BackupRecord:
        backup = await self.repository.engine.backup(describe(self.server), kind, ignore)
        self.archived_lsn = self.archived_lsn or backup.start_lsn
        await self.archive()
        await self.repository.add_backup(backup)
        return backup

    async def wait_until_after(self, backup: BackupRecord) -> None:
        """Wait until the recorded end of ``backup``, which is rounded up to a second, has passed."""
        await self.query(f"SELECT pg_sleep_until(to_timestamp({backup.finished_ms / 1000}))")

    async def archive(self) -> None:
        now_ms, size = math.ceil(time.time() * 1000), self.segment_bytes
        last = parse_segment_number(await self.query("SELECT pg_walfile_name(pg_switch_wal() - 1)"), size)
        for number in range(self.archived_lsn // size, last + 1):
            name = format_segment_name(self.timeline, number * size, size)
            await self.repository.engine.push_wal(self.server.instance.layout.wal_dir / name)
        self.archived_lsn = (last + 1) * size
        await self.repository.write_archive_state(ArchiveState(self.timeline, Lsn(self.archived_lsn), now_ms))

    def open(self, repository: Repository | None = None) -> AbstractAsyncContextManager[Recovery]:
        user, work_dir = self.server.instance.user, self.lab.root / "work dir%"
        return open_recovery(repository or self.repository, self.lab.installation, user, work_dir, ignore)

    async def restore(self, target: RestoreTarget) -> list[int]:
        async with self.open() as recovery:
            plan = await recovery.plan(target)
            await describe_plan(self.repository, target, plan, restores_configuration=True)
            await recovery.restore_files(plan)
            position = await recovery.replay(plan)
            history = read_history(recovery.server.data_dir / "pg_wal", position.timeline)
            assert history is not None
            assert (history[-1].timeline, history[-1].switch_lsn) == (position.end.timeline, position.end.lsn)
            cursor = await remove_check(await recovery.server.connect()).execute("SELECT n FROM public.t ORDER BY n")
            return [n for (n,) in await cursor.fetchall()]


def describe(server: Server) -> BackupSource:
    instance = server.instance
    layout = instance.layout
    return BackupSource(
        layout.data_dir, layout.socket_dir, instance.settings.port, Secret(PASSWORD), instance.installation.major
    )


@asynccontextmanager
async def start_restore(
    lab: Lab, *arguments: object, user: OsUser | None = None
) -> AsyncIterator[asyncio.subprocess.Process]:
    """Yield a running ``holdfast restore`` whose standard output is a pipe."""
    environment = {**os.environ, ENVIRONMENT_VARIABLE: str(lab.installation.bin_dir), "TMPDIR": str(lab.root)}
    command = [*build_holdfast_command(user), "restore", *map(str, arguments)]
    process = await asyncio.create_subprocess_exec(*command, stdout=asyncio.subprocess.PIPE, env=environment)
    try:
        yield process
    finally:
        if process.returncode is None:
            process.terminate()
        await process.wait()
