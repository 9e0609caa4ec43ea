"""Periodic repairs on a running server that keep it usable for the next failover, rewind or clone."""

import contextlib
import os
import signal
from functools import partial
from pathlib import Path

from holdfast.core.model.errors import PostgresError
from holdfast.core.model.findings import Finding, Severity
from holdfast.postgres import operator_files, quorum_lsn, replication, schema
from holdfast.postgres.config import BARRIER, HbaState
from holdfast.postgres.epochs import restore_epoch_records
from holdfast.postgres.instance import Instance
from holdfast.postgres.overrides import find_masked_parameters
from holdfast.postgres.owner_login import ABANDONED_LOGINS_QUERY, drop_login
from holdfast.postgres.process import PidFile
from holdfast.postgres.tablespaces import format_missing_hint, list_missing_tablespaces
from holdfast.postgres.volumes import record_volumes
from holdfast.postgres.wal.retention import AGENT_SLOTS
from holdfast.postgres.wal.timelines import is_placeholder
from holdfast.system import pacing
from holdfast.system.file_status import path_exists
from holdfast.system.files import write_atomically

_IS_NODE_MISSING_QUERY = r"""
SELECT NOT pg_is_in_recovery() AND EXISTS (
    SELECT FROM pg_replication_slots WHERE slot_name LIKE 'holdfast\_%%' AND slot_name <> ALL(%s) AND NOT active)
"""
_SEGMENT_NAME_LENGTH = 24
_ARCHIVER_QUERY = """
SELECT archived_count, failed_count, coalesce(last_failed_wal, ''), pid, current_setting('archive_mode') = 'on'
  FROM pg_stat_get_activity(NULL), pg_stat_archiver
 WHERE backend_type = 'archiver' AND current_setting('archive_mode') <> 'off'
"""


class ServerRepairs:
    """Repairs of one server. Every method may raise PostgresError and OSError."""

    def __init__(self, instance: Instance) -> None:
        self._instance = instance
        self.slot_nodes: tuple[str, ...] = ()
        """The nodes for which replication slots were last requested."""
        self._hba_state = HbaState.UNCHANGED
        self._stopping_pid: int | None = None
        self._prepared_postmaster: object = None
        self._failed_count = 0
        self._postponed: dict[str, int] = {}
        """Files that the archiver failed on, with its count of archived files at that time."""
        self._retried: set[str] = set()

    async def restore_objects(self) -> list[str]:
        """Repair Holdfast's database objects on a writable primary, and describe what was repaired."""
        session = self._instance.get_session("objects", settings=schema.NO_LOCK_WAIT)
        return await schema.restore_objects(session) or await restore_epoch_records(self._instance)

    async def drop_abandoned_logins(self) -> None:
        """Drop the owner logins that a crash or a failover has left on a writable primary."""
        session = self._instance.get_session("objects", settings=schema.NO_LOCK_WAIT)
        names = await session.fetch(ABANDONED_LOGINS_QUERY)
        failures = [await drop_login(self._instance.build_superuser_conninfo(), name) for (name,) in names]
        if any(failures):
            raise PostgresError("; ".join(filter(None, failures)))

    async def open_primary_sessions(self) -> None:
        """Log in the sessions that a new primary needs for its first commits, once for each postmaster.

        They survive a promotion, after which clients would wait for these logins.
        """
        instance = self._instance
        if not instance.running or instance.require_postmaster() is self._prepared_postmaster:
            return
        self._prepared_postmaster = instance.require_postmaster()
        sessions = (
            instance.get_session("work"),
            instance.get_session("heartbeat", settings=schema.NO_LOCK_WAIT),
            instance.get_session("confirm", synchronous_commit="on", settings=schema.NO_LOCK_WAIT),
            instance.get_session("objects", settings=schema.NO_LOCK_WAIT),
            instance.get_session(quorum_lsn.SESSION),
            instance.get_session("load"),  # for the memory limit of a query that has crashed the previous primary
        )
        for session in sessions:
            await session.fetch("SELECT")

    async def restore_slots(self) -> None:
        """Recreate dropped replication slots on a primary at the barrier. Standbys need them to reconnect."""
        instance = self._instance
        is_primary = instance.running and instance.primary_history is not None
        if is_primary and instance.runtime.synchronous_names == BARRIER and self.slot_nodes:
            await replication.ensure_slots(instance, self.slot_nodes)

    async def check_parameters(self) -> list[Finding]:
        return await find_masked_parameters(self._instance)

    async def check_tablespaces(self) -> list[Finding]:
        """Return an alarm for each tablespace whose files have disappeared under the running server."""
        instance = self._instance
        if not instance.running:
            return []
        major = instance.installation.major
        missing = await instance.disk.call("files", partial(list_missing_tablespaces, instance.layout, major), None)
        hint = format_missing_hint(instance.node, major)
        messages = [f'tablespace directory "{path}" is missing or empty' for path in missing]
        return [Finding("tablespace_missing", Severity.ALARM, message, hint=hint) for message in messages]

    async def check_hba(self) -> bool:
        """Restore the rules that the agents and standbys need; return whether the operator has edited pg_hba.conf.

        Two consecutive checks must find a difference, because the agent changes the rules before it writes them.
        """
        instance = self._instance
        state = HbaState.UNCHANGED
        if instance.running:
            state = await instance.disk.call("hba", instance.configuration.inspect_hba, None)
        previous = self._hba_state
        self._hba_state = state
        if previous is not state:
            pacing.resume()
        if previous is state is HbaState.MANAGED_RULES_CHANGED:
            await instance.restore_managed_hba()
        return HbaState.UNCHANGED not in (previous, state)

    async def check_shutdown(self) -> None:
        """Detect a smart shutdown: the only mode in which a stopping server still answers an established session."""
        instance = self._instance
        pid_file = await instance.disk.call("shutdown", partial(PidFile.read, instance.layout.data_dir), None)
        if pid_file is not None and pid_file.status == "stopping":
            pacing.resume()
            previous = self._stopping_pid
            self._stopping_pid = pid_file.pid
            instance.smart_shutdown_pid = pid_file.pid if previous == pid_file.pid else None

    async def check_files(self) -> list[Path]:
        """Record the server's directories, and return the files in them that the server cannot read.

        On a primary these files are set aside while any node is not streaming, since it may need a rewind or a clone.
        """
        instance = self._instance
        layout = self._instance.layout
        if not instance.running:
            return []

        def scan() -> tuple[list[Path], bool]:
            record_volumes(layout)
            unreadable = operator_files.find_unreadable(layout, instance.installation.major)
            return unreadable, any(layout.set_aside_dir.glob("*"))

        unreadable, is_any_aside = await instance.disk.call("files", scan, None)
        if unreadable or is_any_aside:
            ((is_needed,),) = await instance.get_session("maintenance").fetch(
                _IS_NODE_MISSING_QUERY, (list(AGENT_SLOTS),)
            )
            set_aside = partial(operator_files.set_aside, layout, unreadable)
            restore = partial(operator_files.restore_set_aside, layout, replace=False)
            await instance.disk.call("files", set_aside if is_needed else restore, None)
        return unreadable

    async def unblock_archiver(self) -> str | None:
        """Keep a placeholder history file, or a former primary's segment, from stopping the archiver.

        The archive may already have a file of that name, and a correct ``archive_command`` refuses to overwrite it. An
        outage looks the same, so the file is tried again after another one was archived. Returns the name of a segment
        that is given up because it was refused again.
        """
        instance = self._instance
        skipped = None
        rows = await instance.get_session("maintenance").fetch(_ARCHIVER_QUERY)
        for archived_count, failed_count, name, pid, is_only_archiver in rows:
            timeline = instance.primary_history[0] if instance.primary_history and is_only_archiver else 0
            is_inherited = len(name) == _SEGMENT_NAME_LENGTH and int(name[:8], 16) < timeline
            failed = (
                name if failed_count != self._failed_count and (is_inherited or name.endswith(".history")) else None
            )
            was_retried = is_inherited and failed in self._retried
            if await instance.disk.call("archiver", partial(self._requeue, failed, archived_count), None):
                with contextlib.suppress(ProcessLookupError):
                    os.kill(pid, signal.SIGUSR1)  # after three failures it would sleep for a minute
                skipped = failed if was_retried else None
            self._failed_count = failed_count
        return skipped

    def _requeue(self, failed: str | None, archived_count: int) -> bool:
        """Update the archiver's queue, and return whether it changed."""
        wal_dir = self._instance.layout.wal_dir
        due = [name for name, count in self._postponed.items() if count != archived_count]
        for name in due:
            if path_exists(wal_dir / name) and not path_exists(wal_dir / "archive_status" / f"{name}.done"):
                write_atomically(wal_dir / "archive_status" / f"{name}.ready", b"", self._instance.user)
            del self._postponed[name]
            self._retried.add(name)
        if failed is None or failed in due or not path_exists(ready := wal_dir / "archive_status" / f"{failed}.ready"):
            return bool(due)
        if failed.endswith(".history") and not is_placeholder(wal_dir, int(failed[:8], 16)):
            return bool(due)
        if failed in self._retried:
            ready.rename(ready.with_suffix(".done"))
        else:
            ready.unlink()
            self._postponed[failed] = archived_count
        return True
