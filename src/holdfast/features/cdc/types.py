"""Logical slots as the servers, the agents and the DCS describe them."""

import re
from dataclasses import dataclass, field
from typing import Annotated, Final

from pydantic import StringConstraints

from holdfast.core.model.json_record import JsonRecord, StrictRecord
from holdfast.core.model.lsn import Lsn, WalPosition

LOGICAL_SLOTS_DCS_KEY: Final = "logical-slots"
SLOTS_PATH: Final = "/slots"
SYNC_PATH: Final = "/slots/sync"
SLOT_REPORT_TIMEOUT_MS: Final = 5000
"""Timeout of a request for a `SlotsReport`, and the age at which a standby's report is no longer trusted."""
SlotName = Annotated[str, StringConstraints(pattern=r"^[a-z0-9_]{1,63}$")]
TABLE_SYNC_NAME: Final = re.compile(r"pg_\d+_sync_\d+_\d+")


@dataclass(frozen=True, slots=True)
class SlotMarker(JsonRecord):
    """The agent's file in a slot's directory, which PostgreSQL deletes together with the slot."""

    slot_id: WalPosition
    """Position at which a primary first saw the slot. A slot that is recreated under the same name gets another."""
    epoch: int
    """Epoch in which ``is_ready`` was determined."""
    is_ready: bool
    """True if the slot may be offered to its consumer when this server is promoted."""
    is_unprotected: bool = False
    """True if the last consumer could receive commits that no standby had."""
    is_unrecorded: bool = False
    """True until the primary has stored the slot in the `SlotRegistry`."""


@dataclass(frozen=True, slots=True)
class Slot:
    """A logical slot (manual, "pg_replication_slots"), with the walsender that streams from it."""

    name: SlotName
    database: str
    plugin: str
    confirmed_lsn: Lsn
    restart_lsn: Lsn | None
    catalog_xmin: int | None
    two_phase: bool = False
    is_temporary: bool = False
    is_invalidated: bool = False
    walsender_pid: int | None = None
    reply_time: str | None = None
    """Time of the consumer's last message, on the consumer's clock; only used to detect changes."""
    is_walsender_waiting: bool = False
    marker: SlotMarker | None = None

    @property
    def is_table_sync(self) -> bool:
        """True for the slot that a subscriber keeps while it copies one table."""
        return TABLE_SYNC_NAME.fullmatch(self.name) is not None

    @property
    def is_unprotected(self) -> bool:
        return self.marker is not None and self.marker.is_unprotected

    @property
    def slot_id(self) -> WalPosition | None:
        return None if self.marker is None else self.marker.slot_id


@dataclass(frozen=True, slots=True)
class SlotFiles:
    """A slot's state file, and the saved snapshot from which its decoding starts, in hexadecimal."""

    state: str
    restart_lsn: Lsn
    """At or before the ``restart_lsn`` in the state file."""
    snapshots: dict[Annotated[str, StringConstraints(pattern=r"^[0-9A-F]+-[0-9A-F]+\.snap$")], str]


@dataclass(frozen=True, slots=True)
class SyncRequest(JsonRecord):
    """A standby's report to the primary's agent."""

    node: str
    problems: dict[SlotName, str | None] = field(default_factory=dict)
    """The reason why each copy is not ready; None if it is."""
    slot_ids: dict[SlotName, WalPosition] = field(default_factory=dict)
    wanted_files: tuple[SlotName, ...] = ()
    needs_snapshot: bool = False
    """True while the creation of a slot waits for a record of the running transactions."""
    wants_restart: bool = False
    unrecorded_slots: dict[SlotName, WalPosition | None] = field(default_factory=dict)
    """The slots, with their IDs, that the node had as the primary and did not store in the `SlotRegistry`."""


@dataclass(frozen=True, slots=True)
class SyncResponse(JsonRecord):
    """The slots that a standby is to copy."""

    epoch: int
    slots: tuple[Slot, ...]
    quorum_lsn: Lsn
    feedback_xmin: int | None
    """The ``catalog_xmin`` of the standby's physical slot, which ``hot_standby_feedback`` sets."""
    files: dict[SlotName, SlotFiles] = field(default_factory=dict)
    restart_blocker: str | None = "no restart was requested"


@dataclass(frozen=True, slots=True)
class SlotGap:
    """A slot that ceased to be usable although no client dropped it, or whose consumer can have skipped commits."""

    name: str
    epoch: int
    reason: str


@dataclass(frozen=True, slots=True)
class SlotRegistry(StrictRecord):
    """The DCS record of the slots that existed at ``position``, from which a new primary learns what it lacks."""

    position: WalPosition = field(default_factory=lambda: WalPosition(0, Lsn(0)))
    slot_ids: dict[str, WalPosition] = field(default_factory=dict)
    gaps: tuple[SlotGap, ...] = ()


@dataclass(frozen=True, slots=True)
class SlotStatus:
    """One slot of the primary, for the operator."""

    name: str
    database: str
    plugin: str
    state: str
    """``streaming``, ``inactive``, ``stalled`` or ``invalidated``."""
    stall_reason: str | None
    confirmed_lsn: Lsn
    lag_bytes: int
    retained_bytes: int
    ready_on: tuple[str, ...]
    not_ready_on: dict[str, str]
    """The reason, for each other promotable standby."""


@dataclass(frozen=True, slots=True)
class SlotsReport(JsonRecord):
    """The response to ``GET /slots``."""

    primary: str
    is_logical: bool
    """True if ``wal_level`` is ``logical``."""
    is_async: bool
    slots: tuple[SlotStatus, ...]
    gaps: tuple[SlotGap, ...]

    def list_not_ready(self, node: str | None = None) -> list[str]:
        """Describe each slot that the promotion of ``node``, or of any standby, would lose."""
        return [
            f'slot "{slot.name}" is not ready on {standby}: {problem}'
            for slot in self.slots
            for standby, problem in slot.not_ready_on.items()
            if node in (None, standby)
        ]
