"""SQL and file access to the logical slots of one server. Functions raise `PostgresError` and `OSError`."""

import contextlib
import shutil
from collections.abc import Mapping
from dataclasses import replace
from functools import partial
from typing import Final

from holdfast.core.model.errors import StoredStateError
from holdfast.core.model.lsn import Lsn, WalPosition
from holdfast.core.model.replication_progress import RELAYED_LOCK_KEY
from holdfast.features.cdc.types import TABLE_SYNC_NAME, Slot, SlotFiles, SlotMarker
from holdfast.postgres.config import get_slot_node
from holdfast.postgres.instance import Instance
from holdfast.postgres.layout import InstanceLayout
from holdfast.postgres.logical_slots import MARKER_FILE, list_marked, list_persistent
from holdfast.postgres.session import SuperuserSession
from holdfast.system.file_status import path_exists
from holdfast.system.files import make_directory, sync_directory, write_durably

_SLOTS_QUERY: Final = """
SELECT s.slot_name, s.database, s.plugin, s.confirmed_flush_lsn::text, s.restart_lsn::text,
       s.catalog_xmin::text::bigint, s.two_phase, s.temporary, s.wal_status IS NOT DISTINCT FROM 'lost',
       w.pid, w.reply_time::text, coalesce(a.wait_event_type IN ('Client', 'Activity'), false)
  FROM pg_replication_slots s
  LEFT JOIN pg_stat_get_wal_senders() w ON w.pid = s.active_pid
  LEFT JOIN pg_stat_get_activity(NULL) a ON a.pid = w.pid
 WHERE s.slot_type = 'logical' AND s.confirmed_flush_lsn IS NOT NULL AND s.database IS NOT NULL ORDER BY 1
"""
"""A slot has no confirmed position until its creation is complete."""
_FEEDBACK_QUERY: Final = r"""
SELECT slot_name, catalog_xmin::text::bigint FROM pg_replication_slots
 WHERE slot_type = 'physical' AND slot_name LIKE 'holdfast\_%'
"""
_RELAYED_QUERY: Final = f"""
SELECT pid FROM pg_locks WHERE locktype = 'advisory' AND (classid::int8 << 32 | objid::int8) = {RELAYED_LOCK_KEY}
"""
_ACTIVE_QUERY: Final = "SELECT active_pid FROM pg_replication_slots WHERE active"
_DECODED_QUERY: Final = "SELECT slot_name, total_txns FROM pg_stat_replication_slots"
_CAPACITY_QUERY: Final = """
SELECT current_setting('max_replication_slots')::int - (SELECT count(*) FROM pg_replication_slots WHERE NOT temporary),
       EXISTS (SELECT FROM pg_settings WHERE name IN ('wal_level', 'max_replication_slots') AND pending_restart),
       (SELECT setting::bigint FROM pg_settings WHERE name = 'wal_segment_size')
"""
_SNAPSHOT_QUERY: Final = r"""
SELECT name, encode(pg_read_binary_file('pg_logical/snapshots/' || name), 'hex')
  FROM (SELECT name, CASE WHEN name ~ '^[0-9A-F]+-[0-9A-F]+\.snap$' THEN replace(left(name, -5), '-', '/')::pg_lsn END
          FROM pg_ls_dir('pg_logical/snapshots') name) AS files (name, lsn)
 WHERE lsn BETWEEN %s::pg_lsn AND %s::pg_lsn
"""
_STATE_QUERY: Final = """
SELECT encode(pg_read_binary_file('pg_replslot/' || slot_name || '/state'), 'hex'), restart_lsn::text
  FROM pg_replication_slots WHERE slot_name = %s AND restart_lsn IS NOT NULL
"""
_RELEASE_QUERY: Final = """
SELECT pg_terminate_backend(active_pid, 300) FROM pg_replication_slots
 WHERE slot_name = %s AND active_pid <> pg_backend_pid()
"""


def count_ready(layout: InstanceLayout) -> int:
    """Count the slots that are marked as ready. The call blocks. Raises `OSError` and `StoredStateError`."""
    paths = (layout.data_dir / "pg_replslot" / name / MARKER_FILE for name in list_marked(layout))
    return sum(SlotMarker.from_json(path.read_bytes()).is_ready for path in paths)


def read_unrecorded(layout: InstanceLayout) -> dict[str, WalPosition | None]:
    """Return the ID, if any, of each slot of a stopped primary that the DCS may lack. The call blocks."""
    slot_ids: dict[str, WalPosition | None] = {}
    for name in list_persistent(layout):
        try:
            marker = SlotMarker.from_json((layout.data_dir / "pg_replslot" / name / MARKER_FILE).read_bytes())
        except FileNotFoundError, StoredStateError:
            if not TABLE_SYNC_NAME.fullmatch(name):
                slot_ids[name] = None
        else:
            if marker.is_unrecorded:
                slot_ids[name] = marker.slot_id
    return slot_ids


def has_segment(layout: InstanceLayout, lsn: int, segment_bytes: int) -> bool:
    """Return whether ``pg_wal`` has the segment that contains ``lsn``."""
    return any(layout.wal_dir.glob(f"{'?' * 8}{lsn >> 32:08X}{(lsn & 0xFFFFFFFF) // segment_bytes:08X}"))


class SlotStore:
    """The logical slots of one server, with their markers."""

    def __init__(self, instance: Instance) -> None:
        self._instance = instance
        self._directory = instance.layout.data_dir / "pg_replslot"

    @property
    def session(self) -> SuperuserSession:
        return self._instance.get_session("logical slots")

    async def list_slots(self, purpose: str = "") -> dict[str, Slot]:
        """Return the slots by name. Concurrent callers must differ in ``purpose``."""
        slots = [
            Slot(name, database, plugin, Lsn.parse(confirmed), restart and Lsn.parse(restart), *rest)
            for name, database, plugin, confirmed, restart, *rest in await self.session.fetch(_SLOTS_QUERY)
        ]
        if not slots:
            return {}
        # The markers are read last, so that a new slot's position is never attributed to a dropped one.
        return await self._instance.run_disk_io(f"slots {purpose}", partial(self._add_markers, slots))

    def _add_markers(self, slots: list[Slot]) -> dict[str, Slot]:
        result = {slot.name: slot for slot in slots}
        for slot in slots:
            with contextlib.suppress(FileNotFoundError, StoredStateError):
                marker = SlotMarker.from_json((self._directory / slot.name / MARKER_FILE).read_bytes())
                result[slot.name] = replace(slot, marker=marker)
        return result

    async def write_marker(self, name: str, marker: SlotMarker) -> None:
        write = partial(write_durably, self._directory / name / MARKER_FILE, marker.to_json(), self._instance.user)
        await self._instance.run_disk_io(f"slot marker {name}", write)

    async def drop(self, name: str) -> None:
        """Drop a slot, after terminating the session that uses it."""
        await self.session.fetch(_RELEASE_QUERY, (name,))
        await self.session.fetch("SELECT pg_drop_replication_slot(%s)", (name,))

    async def read_feedback(self) -> dict[str, int | None]:
        """Return the ``catalog_xmin`` that each standby has reported."""
        return {get_slot_node(name): xmin for name, xmin in await self.session.fetch(_FEEDBACK_QUERY)}

    async def classify_walsenders(self, pids: set[int]) -> dict[int, bool]:
        """Return for each of ``pids`` that still uses a slot whether its client bypasses the proxies."""
        relayed = {pid for (pid,) in await self.session.fetch(_RELAYED_QUERY)}
        # The slots are read last, because a walsender that has exited lacks the lock too.
        return {pid: pid not in relayed for (pid,) in await self.session.fetch(_ACTIVE_QUERY) if pid in pids}

    async def read_decoded_counts(self) -> dict[str, int]:
        """Return the number of transactions that each slot has decoded (manual, "pg_stat_replication_slots")."""
        session = self._instance.get_session("logical slot statistics")  # a slow answer must delay nothing else
        return {name: count or 0 for name, count in await session.fetch(_DECODED_QUERY)}

    async def read_capacity(self) -> tuple[int, bool, int]:
        """Return the number of unused slots, whether a restart changes the limits, and the WAL segment size."""
        ((free, is_pending, segment_bytes),) = await self.session.fetch(_CAPACITY_QUERY)
        return free, is_pending, segment_bytes

    async def read_replay_lsn(self) -> Lsn:
        ((text,),) = await self.session.fetch("SELECT coalesce(pg_last_wal_replay_lsn(), '0/0')::text")
        return Lsn.parse(text)

    async def read_files(self, slot: Slot) -> SlotFiles | None:
        """Read the files of a copy of ``slot``, or return None if the slot has become unusable.

        Without the snapshot, decoding could become consistent only after the confirmed position, and would silently
        skip the transactions in between. The state file can be newer than ``slot``, so a range of snapshots is read.
        """
        for state, restart_lsn in await self.session.fetch(_STATE_QUERY, (slot.name,)):
            end = max(Lsn.parse(restart_lsn), slot.confirmed_lsn)
            snapshots = await self.session.fetch(_SNAPSHOT_QUERY, (str(slot.restart_lsn), str(end)))
            return SlotFiles(state, slot.restart_lsn or Lsn(0), dict(snapshots))
        return None

    def install(self, copies: Mapping[str, tuple[SlotFiles, SlotMarker]], segment_bytes: int) -> None:
        """Add slots to the stopped server, except those for which it lacks the WAL. The call blocks."""
        layout = self._instance.layout
        for name, (files, marker) in copies.items():
            if path_exists(self._directory / name) or not has_segment(layout, files.restart_lsn, segment_bytes):
                continue
            for file, content in files.snapshots.items():
                write_durably(layout.data_dir / "pg_logical/snapshots" / file, bytes.fromhex(content), layout.owner)
            staging = self._directory / f"{name}.tmp"  # PostgreSQL removes such a directory when it starts
            shutil.rmtree(staging, ignore_errors=True)
            make_directory(staging, layout.owner)
            write_durably(staging / "state", bytes.fromhex(files.state), layout.owner)
            write_durably(staging / MARKER_FILE, marker.to_json(), layout.owner)
            staging.rename(self._directory / name)
            sync_directory(self._directory)
