"""The primary's part: it identifies slots, watches their consumers, records gaps and answers the standbys."""

import asyncio
import contextlib
from collections.abc import Callable, Iterator, Mapping
from dataclasses import replace

from holdfast.api.service import AgentContext, NotPrimaryError
from holdfast.core.model.dcs_keys import DcsKeys
from holdfast.core.model.errors import HoldfastError, PostgresError
from holdfast.core.model.findings import Finding
from holdfast.core.model.lsn import Lsn, WalPosition
from holdfast.dcs.interface import ABSENT_REVISION
from holdfast.features.cdc import rules
from holdfast.features.cdc.queries import SlotStore
from holdfast.features.cdc.timeouts import SLOT_SYNC_INTERVAL_MS
from holdfast.features.cdc.types import (
    LOGICAL_SLOTS_DCS_KEY,
    SLOT_REPORT_TIMEOUT_MS,
    Slot,
    SlotMarker,
    SlotRegistry,
    SlotsReport,
    SlotStatus,
    SyncRequest,
    SyncResponse,
)
from holdfast.ha.observation import Observation
from holdfast.postgres.instance import Instance
from holdfast.postgres.logical_slots import is_logical
from holdfast.postgres.quorum_lsn import sample_quorum_progress
from holdfast.system.clock import monotonic_ms

SLOT_READY_TIMEOUT_MS = 60_000
"""Time that a standby may take to copy a logical slot before a warning is raised."""


class PrimarySlots:
    """State of a primary during one epoch. Methods raise `HoldfastError` and `OSError`."""

    def __init__(
        self, agent: AgentContext, instance: Instance, observe: Callable[[], Observation | None], inherited: list[Slot]
    ) -> None:
        self.epoch = agent.epoch
        self._inherited = inherited
        self._agent = agent
        self._instance = instance
        self._observe = observe
        self._store = SlotStore(instance)
        self._lock = asyncio.Lock()
        self._position: WalPosition | None = None
        self._quorum_lsn = Lsn(0)
        self._consumers: dict[str, rules.ConsumerActivity] = {}
        self._feedback: dict[str, int | None] = {}
        self._is_direct: dict[int, bool] = {}
        """For the PID of each walsender, whether its client bypasses the proxies."""
        self._uses: dict[str, rules.InactiveUse] = {}
        self._registry: SlotRegistry | None = None
        self._requests: dict[str, tuple[SyncRequest, int]] = {}
        """The last request of each standby, with its time."""
        self._not_ready_since_ms: dict[str, int] = {}
        self._restarting: tuple[str | None, int] = None, 0
        """The standby that may restart, and the time at which another one may if it has not returned."""

    @property
    def slots(self) -> list[Slot]:
        return [consumer.slot for consumer in self._consumers.values()]

    def measure_unconfirmed_ms(self) -> dict[str, int]:
        """Return for each slot the time since a sample last showed a new position."""
        return {name: monotonic_ms() - consumer.confirmed_ms for name, consumer in self._consumers.items()}

    def _require_observation(self) -> Observation:
        o = self._observe()
        if o is None or not self._agent.serves_writes() or self._agent.epoch != self.epoch:
            raise NotPrimaryError("this node is no longer the primary")
        return o

    async def refresh(self) -> None:
        """Sample the slots, and give new ones an ID."""
        async with self._lock:
            slots = await self._store.list_slots("primary") if is_logical(self._instance) else {}
            slots = {name: slot for name, slot in slots.items() if not slot.is_temporary}
            observed = self._require_observation().server.position
            flush_lsn = max(p.lsn for p in (observed, self._position, WalPosition(0, Lsn(0))) if p is not None)
            if slots:
                sample = await sample_quorum_progress(self._instance)
                flush_lsn = Lsn(sample.flush_lsn)
                self._quorum_lsn = Lsn(max(self._quorum_lsn, sample.quorum_lsn))
                self._feedback = await self._store.read_feedback()
            pids = {slot.walsender_pid for slot in slots.values() if slot.walsender_pid is not None}
            self._is_direct = {pid: is_direct for pid, is_direct in self._is_direct.items() if pid in pids}
            if new_pids := pids.difference(self._is_direct):  # pg_locks briefly blocks the lock manager
                self._is_direct |= await self._store.classify_walsenders(new_pids)
            position = WalPosition(self.epoch, flush_lsn)
            consumers = {}
            now_ms = monotonic_ms()
            self._uses = {name: self._build_use(slot, now_ms) for name, slot in slots.items()}
            for name, slot in slots.items():
                if slot.marker is not None and not slot.marker.is_ready:  # the attempt before the promotion failed
                    await self._store.drop(name)
                    continue
                marker = None if slot.is_table_sync else self._build_marker(slot, position)
                if marker is not None and marker != slot.marker:
                    await self._store.write_marker(name, marker)
                marked = replace(slot, marker=marker)
                lag_bytes = flush_lsn - slot.confirmed_lsn
                consumers[name] = rules.track_consumer(self._consumers.get(name), marked, lag_bytes, now_ms)
            self._position = position
            self._consumers = consumers
            # The setting takes effect when this server becomes a standby.
            self._instance.configuration.needs_feedback = bool(rules.select_copied(self.slots))

    def _build_use(self, slot: Slot, now_ms: int) -> rules.InactiveUse:
        if slot.walsender_pid in self._is_direct:  # a walsender can exit before it has been classified
            return rules.InactiveUse(streamed_ms=now_ms)
        use = self._uses.get(slot.name, rules.InactiveUse())
        if slot.marker is None and self._position is not None and use.streamed_ms is None:
            return rules.InactiveUse(decoded_count=0)  # it was created since the last sample
        return use

    async def detect_polling(self) -> None:
        """Find the slots that decode while they appear inactive. PostgreSQL 14 can take 10 s to answer."""
        inactive = {slot.name for slot in rules.select_copied(self.slots) if slot.walsender_pid is None}
        if not inactive:
            return
        uses = dict(self._uses)
        requested_ms = monotonic_ms()
        counts = await self._store.read_decoded_counts()
        changed = [name for name in inactive & counts.keys() & uses.keys() if counts[name] != uses[name].decoded_count]
        if changed:
            await self.refresh()  # the last sample may be too old to show a stream
        slowdown = self._require_observation().slowdown
        for name in changed:
            if self._uses.get(name) is uses[name]:  # otherwise the slot has streamed or been replaced meanwhile
                self._uses[name] = rules.track_inactive_use(uses[name], counts[name], requested_ms, slowdown)

    def _build_marker(self, slot: Slot, position: WalPosition) -> SlotMarker:
        slot_id = slot.slot_id or position
        is_unprotected = slot.is_unprotected
        # The former primary's value is needed until the gaps of the failover have been stored.
        is_stored = self._registry is not None and self._registry.position.timeline == self.epoch
        if is_stored or slot_id.timeline == self.epoch:
            state = self._require_observation().cluster_state
            assert state is not None
            is_direct = self._is_direct.get(slot.walsender_pid or 0)
            is_async = not state.committed.quorum.num_sync
            is_unprotected = rules.is_unprotected(slot, self._uses[slot.name], is_direct=is_direct, is_async=is_async)
        was_unrecorded = slot.marker is None or slot.marker.is_unrecorded
        is_unrecorded = was_unrecorded and self.get_recorded_id(slot.name) != slot_id
        return SlotMarker(slot_id, self.epoch, True, is_unprotected, is_unrecorded)

    async def record(self, name: str) -> None:
        """Prepare for a proxy's stream from the slot ``name``, which can end before any sample shows it."""
        try:
            await self._store_slot(name)
        finally:
            self._uses[name] = rules.InactiveUse(streamed_ms=monotonic_ms())

    async def _store_slot(self, name: str) -> None:
        """Store the slot ``name`` in the DCS, unless it is there already or is not one that standbys copy."""
        await self.refresh()
        if self._is_unrecorded(name):
            await self.store_registry()
            if self._is_unrecorded(name):
                raise HoldfastError("the record was changed concurrently")
            await self.refresh()  # updates the marker, so that a loss is reported only once

    def get_recorded_id(self, name: str) -> WalPosition | None:
        return None if self._registry is None else self._registry.slot_ids.get(name)

    def _is_unrecorded(self, name: str) -> bool:
        recorded_id = self.get_recorded_id(name)
        return any(slot.name == name and slot.slot_id != recorded_id for slot in rules.select_copied(self.slots))

    async def store_registry(
        self, *, force: bool = False, unrecorded: Mapping[str, WalPosition | None] | None = None
    ) -> None:
        """Bring the DCS record up to date. Without slots and gaps, it is read only once unless ``force`` is set.

        ``unrecorded`` are the `SyncRequest.unrecorded_slots` of a former primary.
        """
        known = self._registry
        if self._position is None or not (force or known is None or known.slot_ids or known.gaps or self._consumers):
            return
        key = DcsKeys(self._agent.settings.cluster.name).build(LOGICAL_SLOTS_DCS_KEY)
        entry = await self._agent.dcs.get(key)
        stored = SlotRegistry() if entry is None else SlotRegistry.from_json(entry.value)
        o = self._require_observation()
        assert o.cluster_state is not None
        if o.cluster_state.committed.epoch != self.epoch:  # it does not tell yet whether this was a failover
            raise NotPrimaryError("the promotion is not complete")
        registry = rules.add_failover_gaps(stored, self.slots, o.cluster_state)
        registry = rules.update_registry(registry, self.slots, self._position, o.node, self._inherited)
        registry = rules.add_unrecorded_gaps(registry, self.slots, unrecorded or {}, self.epoch)
        revision = ABSENT_REVISION if entry is None else entry.revision
        if registry is stored or await self._agent.dcs.compare_and_swap(key, registry.to_json(), revision):
            self._registry = registry
        elif unrecorded:  # the former primary must repeat its report
            raise HoldfastError("the record was changed concurrently")

    async def answer(self, request: SyncRequest) -> SyncResponse:
        """Record a standby's report, and return what it needs next."""
        if self._position is None:
            await self.refresh()
        if request.unrecorded_slots:
            await self.store_registry(force=True, unrecorded=request.unrecorded_slots)
        now_ms = monotonic_ms()
        slots = rules.select_copied(self.slots)
        files = {}
        self._requests[request.node] = request, now_ms
        response = SyncResponse(self.epoch, slots, self._quorum_lsn, self._feedback.get(request.node))
        for slot in slots:
            with contextlib.suppress(PostgresError):  # the slot or a snapshot has just been removed
                if slot.name in request.wanted_files and (found := await self._store.read_files(slot)):
                    files[slot.name] = found
        if files:  # a file may belong to a slot that has replaced the sampled one
            await self.refresh()
            current = {slot.name: slot.slot_id for slot in self.slots}
            files = {s.name: files[s.name] for s in slots if s.name in files and current.get(s.name) == s.slot_id}
        if request.needs_snapshot:
            await self._store.session.fetch("SELECT pg_log_standby_snapshot()")
        return replace(response, files=files, restart_blocker=self._grant_restart(request, now_ms))

    def _grant_restart(self, request: SyncRequest, now_ms: int) -> str | None:
        node, until_ms = self._restarting
        # A standby sends requests only while it streams, so one that needs no restart has returned.
        if now_ms >= until_ms or (node == request.node and not request.wants_restart):
            self._restarting = None, 0
        if not request.wants_restart:
            return "no restart was requested"
        blocker = rules.find_standby_restart_blocker(self._require_observation(), request.node, self._restarting[0])
        if blocker is None:
            self._restarting = request.node, now_ms + SLOT_READY_TIMEOUT_MS
        return blocker

    def _find_problem(self, slot: Slot, node: str) -> str | None:
        request, at_ms = self._requests.get(node, (None, 0))
        if request is None or monotonic_ms() - at_ms > SLOT_REPORT_TIMEOUT_MS:
            return "the standby has not reported; if that lasts, check that it streams and has wal_level = logical"
        if request.slot_ids.get(slot.name) != slot.slot_id or slot.name not in request.problems:
            return "the standby has not copied it yet"
        return request.problems[slot.name]

    async def read_report(self) -> SlotsReport:
        """Sample the slots, record them unless the DCS is unavailable, and describe them."""
        await self.refresh()
        with contextlib.suppress(HoldfastError, TimeoutError):
            async with asyncio.timeout(SLOT_SYNC_INTERVAL_MS / 1000):
                await self.store_registry(force=True)
        return self._build_report()

    def _build_report(self) -> SlotsReport:
        o = self._require_observation()
        statuses = list[SlotStatus]()
        assert o.cluster_state is not None
        standbys = [node for node in o.cluster_state.data_nodes if node != o.node and o.policy.is_promotable(node)]
        for consumer in self._consumers.values():
            assert self._position is not None
            problems = {node: self._find_problem(consumer.slot, node) for node in standbys}
            statuses.append(rules.build_status(consumer, self._position.lsn, problems))
        is_async = not o.cluster_state.committed.quorum.num_sync
        gaps = () if self._registry is None else self._registry.gaps
        return SlotsReport(o.node, is_logical(self._instance), is_async, tuple(statuses), gaps)

    def list_findings(self) -> Iterator[Finding]:
        report = self._build_report()
        now_ms = monotonic_ms()
        since_ms = self._not_ready_since_ms = {
            status.name: self._not_ready_since_ms.get(status.name, now_ms)
            for status in report.slots
            if status.not_ready_on and not self._consumers[status.name].slot.is_table_sync
        }
        yield from map(rules.describe_gap, report.gaps)
        for slot in rules.select_copied(self.slots):
            is_polled = slot.name in self._uses and self._uses[slot.name].is_polled
            if is_polled or self._is_direct.get(slot.walsender_pid or 0):
                yield rules.describe_direct_consumer(slot.name)
            elif slot.walsender_pid is None and slot.is_unprotected and not report.is_async:
                yield rules.describe_unprotected_slot(slot.name)
        for status in report.slots:
            is_overdue = now_ms - since_ms.get(status.name, now_ms) >= SLOT_READY_TIMEOUT_MS
            yield from rules.list_findings(status, is_overdue=is_overdue)
