"""The replication slots with which every node retains WAL until the primary has archived it."""

from dataclasses import dataclass

from holdfast.core.model.lsn import Lsn
from holdfast.postgres.instance import Instance
from holdfast.postgres.layout import InstanceLayout
from holdfast.postgres.session import SuperuserSession
from holdfast.postgres.wal.retention import ARCHIVE_SLOTS
from holdfast.system.file_status import is_regular_file, is_symlink
from holdfast.system.files import make_directory, write_durably

SESSION = "archive"
MAX_RETAINED_BYTES = 4 * 1024**3
"""Applies if ``max_slot_wal_keep_size`` is unlimited, because an outage would otherwise fill every node's disk."""

_SLOT_QUERY = """
SELECT CASE WHEN wal_status <> 'lost' AND restart_lsn <= end_lsn THEN restart_lsn::text END,
       CASE WHEN current_setting('max_slot_wal_keep_size') <> '-1' THEN '0/0' ELSE end_lsn END::text
  FROM pg_replication_slots,
       (SELECT CASE WHEN pg_is_in_recovery() THEN pg_last_wal_replay_lsn() ELSE pg_current_wal_flush_lsn() END)
         AS server (end_lsn)
 WHERE slot_name = %s
"""
_DROP_QUERY = "SELECT pg_drop_replication_slot(slot_name) FROM pg_replication_slots WHERE slot_name = %s"
# The server limits the target to its own position, and fails if the result lies before the slot.
_ADVANCE_QUERY = """
SELECT pg_replication_slot_advance(slot_name, %s::pg_lsn) FROM pg_replication_slots
 WHERE slot_name = %s
   AND restart_lsn < CASE WHEN pg_is_in_recovery() THEN pg_last_wal_replay_lsn() ELSE pg_current_wal_flush_lsn() END
"""


@dataclass(frozen=True, slots=True)
class RetentionSlot:
    """A physical slot without a consumer. Every method raises `PostgresError`."""

    instance: Instance
    name: str

    async def retain(self, lsn: Lsn | None) -> Lsn:
        """Release the WAL before ``lsn``, and return the slot's previous position.

        The slot starts again at the last checkpoint if it is missing, if ``max_slot_wal_keep_size`` has invalidated it,
        or if a rewind has left it beyond the end of WAL.
        """
        session = self.instance.get_session(SESSION)
        rows = await session.fetch(_SLOT_QUERY, (self.name,))
        if not rows or rows[0][0] is None:
            await self.drop(session)
            rows = await session.fetch("SELECT (pg_create_physical_replication_slot(%s, true)).lsn::text", (self.name,))
        elif (limit_lsn := Lsn.parse(rows[0][1]) - MAX_RETAINED_BYTES) > (lsn or 0):
            lsn = Lsn(limit_lsn)
        restart_lsn = Lsn.parse(rows[0][0])
        if lsn is not None and lsn > restart_lsn:
            await session.fetch(_ADVANCE_QUERY, (str(lsn), self.name))
        return restart_lsn

    async def drop(self, session: SuperuserSession) -> None:
        await session.fetch(_DROP_QUERY, (self.name,))


def read_slot_states(layout: InstanceLayout) -> dict[str, bytes]:
    """Return the state files of a stopped server's retention slots, by slot name. Raises `OSError`."""
    paths = {name: layout.data_dir / "pg_replslot" / name / "state" for name in ARCHIVE_SLOTS}
    return {name: path.read_bytes() for name, path in paths.items() if is_regular_file(path) and not is_symlink(path)}


def write_slot_states(layout: InstanceLayout, states: dict[str, bytes]) -> None:
    """Put the slots back after pg_rewind, which removes all slots but copies the source's unarchived WAL.

    A new slot could not retain that WAL, because it starts at the last checkpoint. Raises `OSError`.
    """
    for name, state in states.items():
        directory = layout.data_dir / "pg_replslot" / name
        make_directory(directory, layout.owner)
        write_durably(directory / "state", state, layout.owner)
