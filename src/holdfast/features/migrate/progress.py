"""The progress of a migration, which exists only in its procedure's record in the DCS.

Each transaction's ID is recorded before its statements run. After an interruption, the commit status of these IDs
shows how far the database has come, even if an asynchronous failover has lost some of them.
"""

import secrets
from dataclasses import asdict, dataclass, replace
from typing import Final

import psycopg

from holdfast.accounting.operations import find_outcome
from holdfast.api.client import ClusterClient
from holdfast.api.procedure.runner import Procedure
from holdfast.core.model.errors import HoldfastError
from holdfast.core.model.json_record import get_adapter
from holdfast.features.migrate.session import MigrationSession
from holdfast.features.migrate.timeouts import MIGRATION_MAX_RETRY_DELAY_S, MIGRATION_RECONNECT_TIMEOUT_S
from holdfast.features.migrate.types import MigrationError, Milestone
from holdfast.system.waiting import Wait

_KEPT_ENTRIES: Final = 32
_TIMELINE: Final = "SELECT left(pg_walfile_name(pg_current_wal_lsn()), 8) WHERE NOT pg_is_in_recovery()"
_HOLDER: Final = "SELECT pid FROM pg_locks WHERE locktype = 'advisory' AND (classid::int8 << 32 | objid::int8) = %s"
_HINT: Final = "Compare the database with the file, run `holdfast migrate abort`, and put the rest in a new file"


@dataclass(frozen=True, slots=True)
class Position:
    """A point in a file."""

    done: int = 0
    """The number of complete transactions."""
    checksum: str = ""
    """Of those transactions."""
    started: str = ""
    """The checksum of the next statement, if it is not atomic and has begun."""
    batch: tuple[str, str] | None = None
    """The last key of the latest batch and of all batches, each as a list of SQL literals."""
    validations: tuple[str, ...] = ()
    """The statements that validate the foreign keys which the latest transaction has created again."""
    has_changed_settings: bool = False
    """True if code has changed a setting, which a new session would lack."""
    has_temporary_objects: bool = False


@dataclass(frozen=True, slots=True)
class _Entry:
    """A position that is reached if the previous one is, and ``xid``, if any, has committed."""

    position: Position
    xid: int | None = None
    timeline: int = 0


class MigrationProgress:
    """The recorded positions of one migration."""

    def __init__(self, cluster: ClusterClient, procedure: Procedure, session: MigrationSession) -> None:
        self._cluster = cluster
        self._procedure = procedure
        self._session = session
        self._lock_key: int = procedure.data.get("lock_key") or secrets.randbits(62)
        stored = procedure.data.get("entries", [{"position": {}}])
        self._entries: list[_Entry] = [get_adapter(_Entry).validate_python(entry) for entry in stored]
        self._pending: _Entry | None = None
        self._timeline = 0

    @property
    def position(self) -> Position:
        return self._entries[-1].position

    async def lock(self) -> None:
        """Wait for the end of the migration's previous session, which may still commit. Raises `MigrationError`."""
        session = self._session
        wait = Wait.fixed(session.limits.lock_wait_s)
        holders = None
        # A statement that waits has a snapshot, for which a concurrent index build of that session would wait.
        while await session.fetch("SELECT pg_catalog.pg_try_advisory_lock(%s::bigint)", [self._lock_key]) == [(False,)]:
            previous = holders
            holders = await session.read_catalog(_HOLDER, [self._lock_key])
            for (pid,) in holders:
                cause = f"process {pid} of the interrupted command is still running"
                if wait.has_expired():
                    raise MigrationError(f"cannot continue: {cause}. Wait, or end it with pg_terminate_backend")
                if holders != previous:
                    session.report(f"waiting: {cause}")
            await wait.pause()

    async def recover(self) -> None:
        """Set `position` to what the database contains. Raises `MigrationError` if that is unknown."""
        if not self._procedure.dry_run:
            await self.lock()
        rows = await self._session.read_catalog(_TIMELINE)
        if not rows:
            raise MigrationError("cannot migrate: the server is a standby. Connect to a proxy's read-write port")
        self._timeline = int(rows[0][0], 16)
        if not self._entries:
            raise MigrationError(f"cannot continue: the cluster was restored to a point within the migration. {_HINT}")
        entries = [*self._entries, *filter(None, [self._pending])]
        for index in reversed(range(len(entries))):
            if entries[index].xid is None:
                continue
            if await self._is_present(entries[index]):
                break
            del entries[index:]
        if not entries:
            raise MigrationError(f"cannot continue: a failover has lost more transactions than are recorded. {_HINT}")
        self._entries = entries
        self._pending = None

    async def _is_present(self, entry: _Entry) -> bool:
        assert entry.xid is not None
        try:
            ((status,),) = await self._session.read_catalog("SELECT pg_xact_status(%s::text::xid8)", [entry.xid])
        except psycopg.errors.InvalidParameterValue:  # the ID is in the future
            return False
        if status in ("aborted", "in progress"):
            return False
        if status is None and self._procedure.record.is_waiting:  # it had committed, long ago
            return True
        if status == "committed" and entry.timeline == self._timeline:
            return True
        cause = "its status is no longer stored"
        wait = Wait(MIGRATION_RECONNECT_TIMEOUT_S, poll_s=MIGRATION_MAX_RETRY_DELAY_S)
        while status is not None and not wait.has_expired():  # the new primary may have reused the ID
            try:
                result = await find_outcome(self._cluster, entry.xid, entry.timeline)
            except HoldfastError as error:
                cause = str(error)
            else:
                if result.is_present is not None and result.outcome != "in progress":
                    return result.is_present
                cause = result.reason
            await wait.pause()
        raise MigrationError(f"cannot continue: the outcome of transaction {entry.xid} is unknown: {cause}. {_HINT}")

    async def read_milestones(self, reached: Milestone) -> dict[str, int]:
        """Return the recorded milestones, with the current LSN for ``reached`` unless it has one."""
        ((lsn,),) = await self._session.read_catalog("SELECT (pg_current_wal_insert_lsn() - '0/0')::int8")
        return {reached.value: lsn, **self._procedure.data.get("milestones", {})}

    async def record_expanded(self) -> None:
        """Record the position at which a cluster that is restored to this point continues."""
        if "expanded" not in self._procedure.data:
            milestones = await self.read_milestones(Milestone.EXPANDED)
            await self._procedure.save(milestones=milestones, expanded=asdict(self.position))

    async def record_contracting(self) -> None:
        """Record that the database is about to leave the position of `record_expanded`, if it is there."""
        data = self._procedure.data
        if "expanded" in data and Milestone.CONTRACTING not in data["milestones"]:
            await self._procedure.save(milestones=await self.read_milestones(Milestone.CONTRACTING))

    async def register(self, position: Position) -> None:
        """Record that the commit of the session's open transaction leads to ``position``."""
        ((xid, pid),) = await self._session.fetch("SELECT pg_catalog.pg_current_xact_id(), pg_catalog.pg_backend_pid()")
        if pid != self._session.pid:
            raise psycopg.OperationalError("a connection pool has replaced the server connection")
        await self._session.confirm_commit()  # otherwise the ID could be assigned again after a crash
        self._pending = _Entry(position, int(xid), self._timeline)
        await self._save()

    async def amend(self, position: Position) -> None:
        """Correct the position of the open transaction."""
        if self._pending is not None and self._pending.position != position:
            self._pending = replace(self._pending, position=position)
            await self._save()

    def confirm(self) -> None:
        """Note that the registered transaction has committed."""
        assert self._pending is not None
        self._append(self._pending)

    async def record(self, position: Position) -> None:
        """Record a position that was reached without a commit."""
        self._append(_Entry(position))
        await self._save()

    def _append(self, entry: _Entry) -> None:
        self._pending = None
        self._entries.append(entry)
        commits = [index for index, kept in enumerate(self._entries) if kept.xid is not None]
        if len(commits) > _KEPT_ENTRIES:
            del self._entries[: commits[-_KEPT_ENTRIES]]

    async def _save(self) -> None:
        entries = [asdict(entry) for entry in (*self._entries, self._pending) if entry is not None]
        await self._procedure.save(lock_key=self._lock_key, entries=entries)
