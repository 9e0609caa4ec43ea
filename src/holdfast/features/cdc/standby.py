"""The standby's part: it creates, advances and drops its copies of the primary's slots.

A slot that has the primary's name is never ahead of the consumer: it is either the primary's own state file, or is
copied from a temporary slot once the consumer has passed that slot.
"""

import asyncio
import zlib
from dataclasses import dataclass
from functools import partial
from typing import Final

import structlog

from holdfast.core.model.errors import PostgresError
from holdfast.core.model.lsn import WalPosition
from holdfast.features.cdc import rules
from holdfast.features.cdc.queries import SlotStore, has_segment
from holdfast.features.cdc.types import SLOT_REPORT_TIMEOUT_MS, Slot, SlotFiles, SlotMarker, SyncRequest, SyncResponse
from holdfast.postgres.admin import new_admin_session
from holdfast.postgres.instance import Instance
from holdfast.postgres.session import SuperuserSession
from holdfast.postgres.wal.retention import AGENT_SLOTS
from holdfast.system import schedule
from holdfast.system.clock import monotonic_ms
from holdfast.system.tasks import cancel_and_wait

log = structlog.get_logger(__name__)

SLOT_CREATION_TIMEOUT_MS = 30_000
"""Time that a standby waits for the consumer to reach a new copy, before it restarts to load the slot's files."""


STANDBY_DECODING_MAJOR: Final = 16
_RESERVED_SLOTS: Final = len(AGENT_SLOTS)
"""Slots that copies leave unused, because the agent needs them after a promotion."""
_IDLE_FACTOR: Final = 4
"""Ratio of pause to work. Each advance decodes all WAL from the slot's ``restart_lsn`` again."""
_SESSION_SETTINGS: Final = {"log_min_messages": "fatal"}
"""The server would log six lines for each advance. The agent reports the session's errors itself."""
_UNDEFINED_FILE: Final = "58P01"
_DROP_QUERY: Final = "SELECT pg_drop_replication_slot(%s)"
_NOT_COPIED: Final = "the standby has not copied it yet"
_RESTART_DEFERRED: Final = "the last restart did not help, so the next one waits for a few minutes"


@dataclass(slots=True)
class _Copy:
    """Progress of one copy. Each has its own session and task, so that a slow or failing one delays no other."""

    key: tuple[WalPosition | None, str]
    """The slot's ID and the name of its database."""
    session: SuperuserSession
    missing_since_ms: int
    problem: str | None = _NOT_COPIED
    task: asyncio.Task[None] | None = None
    is_failing: bool = False
    confirmed_lsn: int | None = None
    """The position beyond which the agent has not advanced the copy."""
    is_creating: bool = False
    wants_files: bool = False
    last_restart: rules.SlotRestart | None = None

    async def close(self) -> None:
        if self.task is not None:
            await cancel_and_wait(self.task)
        await self.session.close()


class StandbySlots:
    """The copies on one node. Methods raise `PostgresError` and `OSError`."""

    def __init__(self, instance: Instance) -> None:
        self._instance = instance
        self._store = SlotStore(instance)
        self._copies: dict[str, _Copy] = {}
        self._lock = asyncio.Lock()
        self._is_reload_pending = False
        self._epoch = 0
        """The epoch of the primary's last response."""
        self._staged: dict[str, tuple[SlotFiles, SlotMarker]] = {}
        """Files to install at the next start. A running server would ignore them, or overwrite them."""
        self._staged_for: tuple[str | None, int] = None, 0
        """Incarnation and WAL segment size of the data directory."""

    def build_request(self) -> SyncRequest:
        copies = self._copies
        return SyncRequest(
            self._instance.node,
            problems={name: copy.problem for name, copy in copies.items()},
            slot_ids={name: copy.key[0] for name, copy in copies.items() if copy.key[0] is not None},
            wanted_files=tuple(name for name, copy in copies.items() if copy.wants_files),
            needs_snapshot=any(copy.is_creating for copy in copies.values()),
            wants_restart=any(self._may_restart(copies[name]) for name in self._staged if name in copies),
        )

    def _may_restart(self, copy: _Copy) -> bool:
        return rules.may_restart_again(copy.last_restart, self._epoch, monotonic_ms())

    def withdraw_reports(self) -> None:
        """Report no copy as ready until it has been checked again, because the server may be rewound meanwhile."""
        for copy in self._copies.values():
            copy.problem = copy.problem or "the standby has not checked its copy since it reconnected"

    def record_restart(self) -> list[str]:
        """Return the slots for which the server restarts. If that does not help, they cause no restart for a while."""
        for name in self._staged.keys() & self._copies.keys():
            self._copies[name].last_restart = rules.SlotRestart(self._epoch, monotonic_ms())
        return list(self._staged)

    def install_staged(self) -> None:
        """Install the staged files in the stopped standby, unless it has been rewound or cloned. The call blocks."""
        staged = self._staged
        self._staged = {}
        try:
            if staged and self._instance.layout.read_incarnation() == self._staged_for[0]:
                self._store.install(staged, self._staged_for[1])
        except OSError as error:  # the standby is needed more than the copies
            log.warning("slots.install_failed", error=str(error))

    async def close(self) -> None:
        """Stop all work. Staged files are kept."""
        async with self._lock:
            while self._copies:
                await self._copies.popitem()[1].close()

    async def synchronize(self, response: SyncResponse) -> None:
        """Drop obsolete copies, and start the next step for each of the primary's slots."""
        async with self._lock:  # a promotion calls `close` from the HA loop
            await self._synchronize(response)

    async def _synchronize(self, response: SyncResponse) -> None:
        self._epoch = response.epoch
        sources = {slot.name: slot for slot in response.slots}
        for name, copy in list(self._copies.items()):
            if name not in sources or copy.key != (sources[name].slot_id, sources[name].database):
                await self._copies.pop(name).close()
        busy = {name for name, copy in self._copies.items() if copy.task is not None and not copy.task.done()}
        local = await self._drop_obsolete(sources, response.epoch, busy)
        await self._set_feedback(enabled=bool(sources))
        for name, source in sources.items():
            if name not in self._copies:
                session = new_admin_session(self._instance, source.database, settings=_SESSION_SETTINGS)
                self._copies[name] = _Copy((source.slot_id, source.database), session, monotonic_ms())
            if name in local:
                self._copies[name].wants_files = False
                self._copies[name].missing_since_ms = monotonic_ms()
        missing = await self._plan_missing([slot for name, slot in sources.items() if name not in local], response)
        for name, source in sources.items():
            copy = self._copies[name]
            if (name in local or name in missing) and name not in busy:
                finished = copy.task
                copy.task = asyncio.create_task(self._run_step(copy, source, response))
                if finished is not None:
                    finished.result()

    async def _drop_obsolete(self, sources: dict[str, Slot], epoch: int, busy: set[str]) -> set[str]:
        """Return the names of the slots that remain. ``busy`` ones are skipped, and gain those that are in use."""
        slots = await self._store.list_slots()
        replay_lsn = await self._store.read_replay_lsn() if slots else 0
        for name, slot in list(slots.items()):
            source = sources.get(name)
            copy = self._copies.get(name)
            if slot.is_temporary or name in busy:
                continue
            reason = rules.find_drop_reason(slot, source, epoch, replay_lsn)
            if source is None and self._instance.installation.major < STANDBY_DECODING_MAJOR:
                reason = "the primary does not have it"  # no client can use it here
            if source and copy and slot.confirmed_lsn > max(source.confirmed_lsn, copy.confirmed_lsn or 2**64):
                reason = "a client of the standby has advanced it"
            if reason is not None:
                log.info("slots.dropping_copy", slot=name, reason=reason)
                if copy is not None:
                    copy.problem = f"the copy was dropped because {reason}"
                    copy.confirmed_lsn = None
                try:
                    await self._store.drop(name)
                    del slots[name]
                except PostgresError:
                    busy.add(name)
        return set(slots)

    async def _set_feedback(self, *, enabled: bool) -> None:
        configuration = self._instance.configuration
        if configuration.needs_feedback != enabled or self._is_reload_pending:
            configuration.needs_feedback = enabled
            self._is_reload_pending = True
            await self._instance.apply_config()
            self._is_reload_pending = False

    async def _plan_missing(self, missing: list[Slot], response: SyncResponse) -> set[str]:
        """Stage the files of the slots that need a restart, and return the names of those to create with SQL."""
        if not missing:
            self._staged = {}
            return set()
        instance = self._instance
        staged = {}
        created = set()
        free, is_limit_pending, segment_bytes = await self._store.read_capacity()
        for index, source in enumerate(missing):
            copy = self._copies[source.name]
            files = response.files.get(source.name)
            copy.problem = copy.problem or _NOT_COPIED
            copy.confirmed_lsn = None
            if index >= free - _RESERVED_SLOTS:
                copy.problem = "too few slots are free: raise max_replication_slots"
                copy.wants_files = False
                continue
            # A new slot would not know which prepared transactions the consumer has received.
            can_create = instance.installation.major >= STANDBY_DECODING_MAJOR and not source.two_phase
            is_overdue = monotonic_ms() - copy.missing_since_ms >= SLOT_CREATION_TIMEOUT_MS
            copy.wants_files = is_overdue or not can_create
            if can_create:
                created.add(source.name)
            if files is None or not copy.wants_files or source.slot_id is None:
                continue
            find_segment = partial(has_segment, instance.layout, files.restart_lsn, segment_bytes)
            if is_limit_pending:  # the server might not start with the slot
                copy.problem = "wal_level or max_replication_slots has changed: run `holdfast restart --rolling`"
            elif not await instance.run_disk_io("slot segment", find_segment):
                copy.problem = "the standby lacks the WAL that the slot retains, until the consumer catches up"
            else:
                staged[source.name] = files, SlotMarker(source.slot_id, response.epoch, False)
                blocker = response.restart_blocker if self._may_restart(copy) else _RESTART_DEFERRED
                copy.problem = "the standby must restart to load it" + (f" ({blocker})" if blocker else "")
        incarnation = await instance.run_disk_io("slot incarnation", instance.layout.read_incarnation)
        self._staged = staged
        self._staged_for = (incarnation, segment_bytes)
        return created

    async def _run_step(self, copy: _Copy, source: Slot, response: SyncResponse) -> None:
        try:
            slots = await self._store.list_slots(source.name)
            temporary = f"holdfast_copy_{zlib.crc32(source.name.encode()):08x}"
            if source.name in slots or await self._create(copy, source, temporary, slots, response.epoch):
                if temporary in slots:
                    await copy.session.fetch(_DROP_QUERY, (temporary,))
                await self._advance(copy, source, response)
            copy.is_failing = False
        except (PostgresError, OSError) as error:
            if not copy.is_failing:
                log.warning("slots.step_failed", slot=source.name, error=str(error))
            copy.is_failing = True
            if copy.problem is not None:  # a ready copy remains usable at its position
                copy.problem = str(error)

    async def _create(self, copy: _Copy, source: Slot, name: str, slots: dict[str, Slot], epoch: int) -> bool:
        """Create the temporary slot ``name`` and, once the consumer has passed it, the copy. Return True then."""
        temporary = slots.get(name)
        if temporary is None:
            copy.problem = "its creation waits for the transactions that run on the primary"
            copy.is_creating = True
            try:
                create = "SELECT pg_create_logical_replication_slot(%s, %s, true)"
                await copy.session.fetch(create, (name, source.plugin), deadline_ms=None)
            finally:
                copy.is_creating = False
        elif temporary.is_invalidated:
            await copy.session.fetch(_DROP_QUERY, (name,))
        elif temporary.confirmed_lsn <= source.confirmed_lsn and source.slot_id is not None:
            await copy.session.fetch("SELECT pg_copy_logical_replication_slot(%s, %s, false)", (name, source.name))
            await self._store.write_marker(source.name, SlotMarker(source.slot_id, epoch, False))
            return True
        if not copy.wants_files:
            copy.problem = "the consumer has not reached the position at which the copy begins"
        return False

    async def _advance(self, copy: _Copy, source: Slot, response: SyncResponse) -> None:
        name = source.name
        started_ms = monotonic_ms()
        slot = (await self._store.list_slots(name)).get(name)
        if slot is None or slot.marker is None or slot.slot_id != source.slot_id:
            return
        target = max(slot.confirmed_lsn, min(source.confirmed_lsn, response.quorum_lsn))
        copy.confirmed_lsn = target
        if target > slot.confirmed_lsn or not slot.marker.is_ready:  # the first call proves that the WAL is there
            try:
                advance = (
                    "SELECT pg_replication_slot_advance(%s, %s::pg_lsn) WHERE pg_last_wal_replay_lsn() >= %s::pg_lsn"
                )
                await copy.session.fetch(advance, (name, str(target), str(slot.confirmed_lsn)), deadline_ms=None)
            except PostgresError as error:
                if getattr(error.__cause__, "sqlstate", None) == _UNDEFINED_FILE:
                    copy.problem = str(error)
                    copy.confirmed_lsn = None
                    await self._store.drop(name)
                raise
        slot = (await self._store.list_slots(name)).get(name)
        if slot is None or slot.marker is None or slot.is_invalidated:
            return
        marker, problem = rules.assess_copy(slot, source, response, await self._store.read_replay_lsn())
        if marker != slot.marker:
            await self._store.write_marker(name, marker)
        copy.problem = problem
        copy.confirmed_lsn = slot.confirmed_lsn
        if problem is None:
            copy.last_restart = None
        await schedule.delay(min(_IDLE_FACTOR * (monotonic_ms() - started_ms), SLOT_REPORT_TIMEOUT_MS) / 1000)
