"""The slots that retain WAL for the archive, and the logical slots in a data directory."""

import struct
from pathlib import Path

import pytest

from holdfast.core.model.lsn import Lsn
from holdfast.postgres.archive_slots import MAX_RETAINED_BYTES, RetentionSlot, read_slot_states, write_slot_states
from holdfast.postgres.layout import InstanceLayout
from holdfast.postgres.logical_slots import MARKER_FILE, SlotLister, is_logical, list_marked
from holdfast.postgres.wal.retention import ARCHIVE_COMMAND_SLOT, ARCHIVE_SLOT
from tests.support.postgres.files import write_tree
from tests.support.postgres.scripted import Rows, ScriptedServer

AHEAD = str(Lsn(MAX_RETAINED_BYTES + 0x30))


@pytest.mark.parametrize(
    ("rows", "archived", "previous", "advanced"),
    [
        ([("0/10", "0/0")], 0x20, 0x10, "0/20"),
        ([("0/10", "0/0")], 0x10, 0x10, None),
        ([("0/10", "0/0")], None, 0x10, None),
        ([("0/10", AHEAD)], None, 0x10, "0/30"),
        ([("0/10", AHEAD)], 0x20, 0x10, "0/30"),
        ([("0/10", AHEAD)], 0x40, 0x10, "0/40"),
        ([(None, "0/0")], 0x20, 0x18, "0/20"),
        ([], None, 0x18, None),
    ],
)
async def test_slot_advances_to_the_archived_position_or_the_limit_and_is_replaced_if_unusable(
    server: ScriptedServer, rows: Rows, archived: Lsn | None, previous: int, advanced: str | None
) -> None:
    server.answers = {"max_slot_wal_keep_size": rows, "pg_create_physical": [("0/18",)]}
    assert await RetentionSlot(server.instance, "slot").retain(archived and Lsn(archived)) == previous
    assert server.take("pg_replication_slot_advance") == ([(advanced, "slot")] if advanced else [])


def test_only_the_states_of_archive_slots_are_carried_over(layout: InstanceLayout) -> None:
    write_slot_states(layout, {ARCHIVE_SLOT: b"state", "other": b"other"})
    write_tree(layout.data_dir, {f"pg_replslot/{ARCHIVE_COMMAND_SLOT}/state": Path("../other/state")})
    assert read_slot_states(layout) == {ARCHIVE_SLOT: b"state"}


async def test_persistent_logical_slots_are_listed_unless_a_state_is_damaged(server: ScriptedServer) -> None:
    instance = server.instance
    slots = {"a.tmp": (5, 0), "b": (1, 0), "c": (5, 0), "ephemeral": (5, 1), "physical": (0, 0)}
    states = {f"{name}/state": struct.pack("=80xII", *fields) for name, fields in slots.items()}
    write_tree(instance.layout.data_dir / "pg_replslot", {**states, f"c/{MARKER_FILE}": "", "dropped/": "", "file": ""})
    lister = SlotLister(instance)
    assert (await lister.list_names(), list_marked(instance.layout)) == (["b", "c"], ["c"])
    assert len(await lister.list_not_ready("n2")) == 2
    write_tree(instance.layout.data_dir, {"pg_replslot/c/state": bytes(87)})
    (reason,) = await lister.list_not_ready("n2")
    assert "c/state" in reason
    for instance.startup_settings in (None, {"wal_level": "replica"}, {"wal_level": "logical"}):
        assert is_logical(instance) is (instance.startup_settings == {"wal_level": "logical"})
