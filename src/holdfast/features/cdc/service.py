"""Agent service that keeps the primary's logical slots on every promotable standby, and watches their consumers."""

import asyncio
from collections.abc import Awaitable, Callable, Iterable, Sequence
from dataclasses import replace
from functools import partial
from typing import Protocol

import structlog
from aiohttp import web

from holdfast.api.monitoring.exposition import render_metrics
from holdfast.api.service import AgentContext, NotPrimaryError, ServiceRoute, build_error_response
from holdfast.core.model.cluster_state import ClusterState
from holdfast.core.model.dcs_keys import DcsKeys
from holdfast.core.model.errors import HoldfastError
from holdfast.core.model.findings import Finding
from holdfast.core.model.lsn import Lsn, WalPosition
from holdfast.core.model.region import REGION_SLOT_NODE, RemoteRegion
from holdfast.dcs.interface import ABSENT_REVISION
from holdfast.features.cdc import routes, rules
from holdfast.features.cdc.metrics import SLOT_METRICS
from holdfast.features.cdc.primary import PrimarySlots
from holdfast.features.cdc.queries import SlotStore, count_ready, read_unrecorded
from holdfast.features.cdc.standby import StandbySlots
from holdfast.features.cdc.timeouts import SLOT_SYNC_INTERVAL_MS
from holdfast.features.cdc.types import LOGICAL_SLOTS_DCS_KEY, SYNC_PATH, Slot, SlotRegistry, SyncRequest, SyncResponse
from holdfast.ha.observation import Observation
from holdfast.postgres.instance import Instance
from holdfast.postgres.logical_slots import is_logical, list_marked
from holdfast.system import pacing
from holdfast.system.clock import monotonic_ms
from holdfast.system.file_status import path_exists

log = structlog.get_logger(__name__)

SLOT_SAMPLE_INTERVAL_MS = 500
"""Interval at which the primary's agent samples the logical slots."""
SLOT_PROMOTION_TIMEOUT_MS = 500
"""Time that dropping unusable copies of logical slots may delay a promotion."""


class PrimaryClient(Protocol):
    """Access to the primary's agent."""

    async def exchange(self, api_url: str, path: str, body: bytes) -> bytes:
        """Post ``body`` and return the response. Raises `OSError` or `TimeoutError`."""
        ...

    async def close(self) -> None: ...


class SlotService:
    """The loops of both roles. Unless ``wal_level`` is ``logical``, they read one DCS key per epoch."""

    def __init__(
        self,
        agent: AgentContext,
        instance: Instance,
        client: PrimaryClient,
        observe: Callable[[], Observation | None],
        report: Callable[[Iterable[Finding]], None],
        restart_standby: Callable[[], Awaitable[tuple[bool, str]]],
    ) -> None:
        self._agent = agent
        self._instance = instance
        self._client = client
        self._observe = observe
        self._report = report
        self._restart_standby = restart_standby
        self._primary: PrimarySlots | None = None
        self._standby = StandbySlots(instance)
        self._synchronized_ms = 0
        self._inherited: list[Slot] = []
        """The slots that were ready at the last promotion."""
        self._mirrored: tuple[int, Sequence[object]] | None = None
        """The epoch, and the names and IDs of the other region's slots, that this relay has last stored."""
        self._unrecorded: dict[str, WalPosition | None] = {}
        """The `SyncRequest.unrecorded_slots` that the next primary has yet to receive."""
        # Without feedback from its start, a standby would give up the catalog rows of its copies.
        instance.configuration.needs_feedback = bool(list_marked(instance.layout))
        instance.before_standby_start = self._standby.install_staged
        instance.before_rejoin = self._read_unrecorded
        instance.before_promotion = self._drop_unusable_copies

    def require_primary(self) -> PrimarySlots:
        if not self._agent.serves_writes():
            raise NotPrimaryError("this node is not the primary")
        if self._primary is None or self._primary.epoch != self._agent.epoch:
            self._primary = PrimarySlots(self._agent, self._instance, self._observe, self._inherited)
        return self._primary

    def render_metrics(self) -> bytes:
        unconfirmed_ms = self.require_primary().measure_unconfirmed_ms() if self._agent.serves_writes() else {}
        return render_metrics(SLOT_METRICS, unconfirmed_ms)

    async def run(self) -> None:
        try:
            async with asyncio.TaskGroup() as group:  # a slow DCS or statistics collector must not delay the samples
                group.create_task(self._repeat(self._run_role, SLOT_SAMPLE_INTERVAL_MS))
                group.create_task(self._repeat(self._store_registry, SLOT_SYNC_INTERVAL_MS))
                group.create_task(self._repeat(self._detect_polling, SLOT_SYNC_INTERVAL_MS))
        finally:
            await self._standby.close()
            await self._client.close()

    async def _repeat(self, step: Callable[[], Awaitable[None]], interval_ms: int) -> None:
        while True:
            await pacing.tick(interval_ms)
            try:
                await step()
            except (HoldfastError, OSError) as error:
                log.debug("slots.poll_failed", error=str(error))

    def _find_standby_state(self) -> ClusterState | None:
        """Return the cluster state of a standby region, unless it could be an old one that etcd has restored."""
        o = self._observe()
        state = None if o is None or o.state_problem is not None else o.cluster_state
        return state if state is not None and state.relay is not None else None

    async def _detect_polling(self) -> None:
        if self._agent.serves_writes():
            await self.require_primary().detect_polling()

    async def _store_registry(self) -> None:
        o = self._observe()
        state = self._find_standby_state()
        if self._agent.serves_writes():
            await self.require_primary().store_registry()
        elif o is not None and state is not None and state.relay == o.node and o.remote is not None:
            await self._mirror_registry(o.remote.region, state.epoch)
        else:
            self._mirrored = None
            await self._report_unrecorded()

    async def _mirror_registry(self, remote: RemoteRegion, epoch: int) -> None:
        """Record which slots the other region has, because it may be unreachable when this one is promoted."""
        if remote.state.leader is None or (record := remote.find_node(remote.state.leader.node)) is None:
            return
        request = SyncRequest(REGION_SLOT_NODE)
        key = DcsKeys(self._agent.settings.cluster.name).build(LOGICAL_SLOTS_DCS_KEY)
        slots = SyncResponse.from_json(await self._client.exchange(record.api_url, SYNC_PATH, request.to_json())).slots
        if self._mirrored == (current := (epoch, [(slot.name, slot.slot_id) for slot in slots])):
            return
        entry = await self._agent.dcs.get(key)
        stored = SlotRegistry() if entry is None else SlotRegistry.from_json(entry.value)
        value = rules.mirror_registry(stored, slots, epoch)
        revision = entry.revision if entry else ABSENT_REVISION
        if await self._agent.dcs.compare_and_swap(key, value.to_json(), revision):
            self._mirrored = current

    async def _run_role(self) -> None:
        agent = self._agent
        if agent.serves_writes():
            self._unrecorded = {}
            await self._standby.close()
            primary = self.require_primary()
            await primary.refresh()
            self._report(primary.list_findings())
            return
        is_standby_region = self._find_standby_state() is not None
        if self._primary is not None and (self._primary.epoch != agent.epoch or is_standby_region):
            self._primary = None
            self._report(())
        is_due = monotonic_ms() - self._synchronized_ms >= SLOT_SYNC_INTERVAL_MS
        if is_standby_region:
            if self._instance.running and is_logical(self._instance):  # no consumer will advance the slots again
                await self._standby.synchronize(SyncResponse(agent.epoch, (), Lsn(0), None))
        elif not agent.serves_reads():
            self._standby.withdraw_reports()
        elif is_due and is_logical(self._instance):
            self._synchronized_ms = monotonic_ms()
            await self._synchronize()

    def _read_unrecorded(self) -> None:
        """Remember the slots of which only this stopped primary has evidence, because WAL has no record of a slot."""
        layout = self._instance.layout
        if not path_exists(layout.data_dir / "standby.signal"):
            self._unrecorded = read_unrecorded(layout)

    async def _report_unrecorded(self) -> None:
        """Send those slots to the next primary, without waiting for the end of a rewind or a clone."""
        record = self._agent.find_leader_record()
        if self._unrecorded and record is not None and record.member.node != self._instance.node:
            request = SyncRequest(self._instance.node, unrecorded_slots=self._unrecorded)
            SyncResponse.from_json(await self._client.exchange(record.api_url, SYNC_PATH, request.to_json()))
            self._unrecorded = {}

    async def _synchronize(self) -> None:
        agent = self._agent
        record = self._agent.find_leader_record()
        if record is None:
            return
        request = self._standby.build_request()
        response = SyncResponse.from_json(await self._client.exchange(record.api_url, SYNC_PATH, request.to_json()))
        if response.epoch != agent.epoch or not agent.serves_reads():
            return
        if not agent.policy.is_promotable(request.node):  # its feedback would only hold back vacuum
            response = replace(response, slots=())
        await self._standby.synchronize(response)
        if response.restart_blocker is None and self._standby.build_request().wants_restart:
            is_restarting, _ = await self._restart_standby()
            if is_restarting:
                names = ", ".join(self._standby.record_restart())
                agent.event_log.record("slots.restart", agent.epoch, slots=names)

    async def _drop_unusable_copies(self) -> None:
        """Drop the copies that a consumer must not get. This is bounded, because clients wait for the promotion."""
        self._inherited = []
        if not self._instance.configuration.needs_feedback:
            return
        store = SlotStore(self._instance)
        key = DcsKeys(self._agent.settings.cluster.name).build(LOGICAL_SLOTS_DCS_KEY)
        try:
            async with asyncio.timeout(SLOT_PROMOTION_TIMEOUT_MS / 1000):
                await self._standby.close()
                slots = [slot for slot in (await store.list_slots("promotion")).values() if slot.marker is not None]
                ready = [slot for slot in slots if slot.marker and slot.marker.is_ready and not slot.is_invalidated]
                self._inherited = ready
                for slot in slots:
                    if slot not in ready:
                        await store.drop(slot.name)
                if ready and (entry := await self._agent.dcs.get(key)) is not None:
                    for slot in ready:
                        if rules.is_dropped(slot, SlotRegistry.from_json(entry.value)):
                            await store.drop(slot.name)
        except (HoldfastError, OSError) as error:
            log.warning("slots.not_checked", error=str(error) or "timed out")

    async def count_ready(self) -> int:
        """Count the slots that a promotion of the running or stopped server would keep; 0 if that is unknown."""
        if not self._instance.configuration.needs_feedback:
            return 0
        try:
            async with asyncio.timeout(SLOT_PROMOTION_TIMEOUT_MS / 1000):
                return await self._instance.run_disk_io("ready slots", partial(count_ready, self._instance.layout))
        except (HoldfastError, OSError) as error:
            log.warning("slots.not_checked", error=str(error) or "timed out")
            return 0

    async def record(self, name: str) -> None:
        """Make sure that the loss of the primary's slot ``name`` would be reported. Raises `HoldfastError`."""
        try:
            await self.require_primary().record(name)
        except (HoldfastError, OSError) as error:
            if self._primary is not None and self._primary.get_recorded_id(name) is not None:
                return  # an established consumer must be able to reconnect, because its slot retains WAL
            raise HoldfastError(f'could not record slot "{name}" in the DCS: {error}') from error

    async def list_not_ready(self, node: str) -> list[str]:
        """Describe the slots that a switchover to ``node`` would lose."""
        if not is_logical(self._instance):
            return []
        try:
            return (await self.require_primary().read_report()).list_not_ready(node)
        except (HoldfastError, OSError) as error:
            return [f"could not check the logical slots: {error}"]


def build_routes(service: SlotService) -> list[ServiceRoute]:
    """Return the routes, which only the primary's agent answers."""

    async def handle(request: web.Request) -> web.Response:
        try:
            primary = service.require_primary()
            if request.method == "POST":
                response = await primary.answer(SyncRequest.from_json(await request.read()))
                return web.json_response(body=response.to_json())
            return web.json_response(body=(await primary.read_report()).to_json())
        except HoldfastError as error:
            return build_error_response(error)
        except OSError as error:
            return build_error_response(HoldfastError(f"could not read the logical slots: {error}"))

    return [routes.LIST_SLOTS.bind(handle), routes.SYNC_SLOTS.bind(handle)]
