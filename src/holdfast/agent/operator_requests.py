"""Operator requests that an agent executes: switchover, policy changes, failover approval, ramp and quarantine.

A request that changes roles or members only records the change in the cluster state. The HA loops then carry it out, so
it does not depend on the command that sent it.
"""

import asyncio
import json
import math
import time
from collections.abc import Awaitable, Callable, Sequence
from contextlib import AsyncExitStack, suppress
from contextvars import ContextVar
from functools import partial
from typing import Any, Protocol

from pydantic import JsonValue

from holdfast import __version__
from holdfast.agent.dcs_cache import DcsCache
from holdfast.agent.feature_hooks import FeatureHooks
from holdfast.agent.membership import request_node_change
from holdfast.agent.observation_builder import find_leader_or_candidate
from holdfast.api.procedure.drain import Drain, DrainedServer, DrainError
from holdfast.core.config.policy import DEFAULT_POLICY, Durability, Policy
from holdfast.core.config.removed_settings import describe_removed_settings, drop_removed_settings
from holdfast.core.config.timeouts import REGION_ARCHIVE_TIMEOUT_MS, DrainTimeouts, Timeouts
from holdfast.core.model.cluster_state import ClusterState, EpochPhase, NodeRecord, Region
from holdfast.core.model.compatibility import find_release_blocker
from holdfast.core.model.dcs_keys import DcsKeys, split_scope
from holdfast.core.model.drain import DEFAULT_DRAIN, ClientBackend, DrainOptions
from holdfast.core.model.errors import (
    ConfigurationError,
    DcsUnavailableError,
    HoldfastError,
    PostgresError,
    RefusalCode,
    RefusedError,
    StoredStateError,
)
from holdfast.core.model.event import HlcTimestamp
from holdfast.core.model.inventory import UnloggedCheck, format_names
from holdfast.core.model.node_report import NodeReport
from holdfast.core.model.quarantine import QuarantineDecision, QuarantinedQuery
from holdfast.core.model.ramp import RampAction, RampRequest
from holdfast.core.model.region import RegionOperation, RegionRequest
from holdfast.core.model.requester import Requester
from holdfast.core.model.retention import RetentionSetting
from holdfast.core.model.scheduled_switchover import PlannedSwitchover
from holdfast.core.model.server_view import ServerStatus
from holdfast.core.model.topology import ClusterTopology
from holdfast.core.quarantine_rules import apply_operator_decision
from holdfast.dcs.event_log import EventLog
from holdfast.dcs.interface import ABSENT_REVISION, Dcs, DcsEntry
from holdfast.ha import region_requests
from holdfast.ha.durability import is_async
from holdfast.ha.membership import validate_policy_change
from holdfast.ha.observation import ClusterStateProblem, Observation
from holdfast.ha.region import get_fresh_report
from holdfast.ha.switchover import (
    SwitchoverConsent,
    describe_switchover_steps,
    list_blocked_standbys,
    list_replaying_standbys,
    select_rehearsed_target,
    select_switchover_target,
)
from holdfast.postgres.inventory import INVENTORY_TIMEOUT_S
from holdfast.system import schedule
from holdfast.system.clock import monotonic_ms
from holdfast.system.waiting import Wait

REGION_CANDIDATE_TIMEOUT_MS = 20_000
"""Time for which an agent lets the node to promote catch up with the relay. It is below the request's timeout."""


NOT_READY_MESSAGE = "the agent is still starting: try again"
CONCURRENT_CHANGE_MESSAGE = "the cluster state changed during the request: check `holdfast status` and try again"

MAX_POLICY_ATTEMPTS = 10
"""Attempts to update the policy when concurrent updates conflict."""

_HOLD_ATTEMPTS = 3
"""A hold can stop an application between the insertion and the deletion of an unlogged row, such as a lock."""
_UNLOGGED_SAMPLES = 10
_UNLOGGED_SAMPLE_INTERVAL_S = 0.1

CURRENT_REQUESTER: ContextVar[Requester | None] = ContextVar("requester", default=None)
"""The sender of the HTTP request that is being executed."""
IS_REQUESTER_CONNECTED: ContextVar[Callable[[], bool]] = ContextVar("is_requester_connected", default=lambda: True)
"""Tells whether that sender still waits for the response."""


class ControlledServer(Protocol):
    """The statements that requests run on the primary."""

    async def checkpoint(self) -> None: ...

    async def count_free_replication(self) -> dict[str, int]: ...


class ClusterControl:
    """The handlers of operator requests, and the queries of the cached cluster state that they share with services.

    A handler returns whether the request was accepted, and a message for the operator. A refusal is not an exception.
    """

    def __init__(
        self,
        server: ControlledServer,
        dcs: Dcs,
        dcs_cache: DcsCache,
        keys: DcsKeys,
        event_log: EventLog,
        timeouts: Timeouts,
        last_observation: Callable[[], Observation | None],
        build_report: Callable[[], NodeReport],
        features: FeatureHooks,
    ) -> None:
        self._server = server
        self._dcs = dcs
        self._dcs_cache = dcs_cache
        self._keys = keys
        self._event_log = event_log
        self._timeouts = timeouts
        self._last_observation = last_observation
        self._build_report = build_report
        self._features = features
        self.check_clone: Callable[[], Awaitable[None]] | None = None
        """Raises `HoldfastError` if a clone of this node's upstream cannot succeed now."""
        self._consent = SwitchoverConsent()
        """The consent for the last switchover. It is not stored, so a restarted agent accepts no loss."""

    def _record(self, kind: str, epoch: int, timestamp: HlcTimestamp, **detail: JsonValue) -> None:
        """Record an event with its requester, if any. ``timestamp`` must be taken before the change is visible."""
        requester = CURRENT_REQUESTER.get()
        self._event_log.record(
            kind, epoch, None, timestamp=timestamp, **detail, **(requester.detail if requester is not None else {})
        )

    def is_leader(self) -> bool:
        """Return whether the local server is this epoch's primary, writable or not, and the cluster is not paused."""
        o = self._last_observation()
        if o is None or o.cluster_state is None or o.server.status is not ServerStatus.PRIMARY or self.policy().paused:
            return False
        return o.member == find_leader_or_candidate(o.cluster_state)

    def is_awaiting_clone(self) -> bool:
        """Return whether this is a data node without a complete data directory."""
        o = self._last_observation()
        state = self.cluster_state
        return o is not None and o.member is None and state is not None and o.node in state.data_nodes

    @property
    def epoch(self) -> int:
        return self._dcs_cache.cluster_state.epoch if self._dcs_cache.cluster_state is not None else 0

    @property
    def cluster_state(self) -> ClusterState | None:
        return self._dcs_cache.cluster_state

    def find_leader_record(self) -> NodeRecord | None:
        cluster_state = self._dcs_cache.cluster_state
        leader = cluster_state.leader if cluster_state is not None else None
        return None if leader is None else self._dcs_cache.nodes.get(leader.node)

    def build_topology(self, configured: ClusterTopology) -> ClusterTopology:
        """Return the processes last seen in the DCS, and without a cluster state also the ``configured`` ones."""
        cache = self._dcs_cache
        cached = ClusterTopology.from_records(
            configured.cluster, cache.cluster_state, cache.nodes.values(), cache.list_proxies_and_sidecars()
        )
        return cached if cached.is_complete else cached.merge(configured)

    async def switchover(
        self,
        to: str | None,
        select_target: Callable[[Observation, str | None], tuple[str | None, str]] | None = None,
        *,
        force: bool = False,
        lose_slots: bool = False,
        region: Region | None = None,
        accepted_slots: frozenset[str] | None = frozenset(),
        drain: DrainOptions = DEFAULT_DRAIN,
        upgrade_to: int | None = None,
    ) -> tuple[bool, str]:
        """Start a switchover to ``to``, to the peer of ``region``, or else to the best standby, after a drain.

        ``force`` accepts the loss of the contents of unlogged tables, and ``lose_slots`` that of logical slots.
        With ``region``, only ``accepted_slots`` may be lost. ``select_target`` replaces the choice of the target: it
        returns a node or None, and the reason. If it selects this node and there is no ``region``, the primary is
        restarted in place, which ``upgrade_to`` makes an upgrade to that major version.

        The call returns once the switchover is recorded in the cluster state, and not when it is complete.
        """
        select_target = select_target or self._select_rehearsed_target
        o = self._last_observation()
        target, message = await self._select_target(o, to, select_target, lose_slots=lose_slots)
        if o is None or target is None or o.cluster_state is None:
            return False, message
        is_restart = target == o.node and region is None
        state = o.cluster_state
        try:
            if not is_restart and (refusal := await self._predict_unlogged_loss(force=force)):
                raise HoldfastError(refusal)
            draining = self.create_drain(o, drain, changes_primary=target != o.node)
            if draining is not None:
                await draining.wait_for_long_work()
            await self._prepare_stop(state.epoch)
            if draining is not None:  # a checkpoint can take minutes
                await draining.wait_for_long_work()
                state = self._require_same_primary(o)
            unlogged = None if is_restart or force else await self._check_unlogged()  # one may have been created
            if not is_restart and region is None:  # before the target is checked, so that the check covers them all
                accepted_slots = None if lose_slots else await self._list_slots()
            latest = self._last_observation() or o
            confirmed_target, message = await self._select_target(latest, target, select_target, lose_slots=lose_slots)
            if confirmed_target is None:
                raise HoldfastError(message)
            for attempt in range(1, _HOLD_ATTEMPTS + 1):
                async with AsyncExitStack() as stack:
                    if draining is not None:
                        hold = draining.hold("a switchover", DrainTimeouts().switchover_ms, state.epoch)
                        await stack.enter_async_context(hold)
                        state = self._require_same_primary(o)  # the quorum may have changed
                        confirmed_target, refusal = select_target(self._last_observation() or o, target)
                        if confirmed_target is None:
                            raise HoldfastError(refusal)
                    if unlogged is not None and unlogged.horizon_xid is not None:
                        unlogged = await self._check_unlogged(DrainTimeouts().held_check_ms)
                    if unlogged is None or not unlogged.with_contents:
                        consent = SwitchoverConsent(accepted_slots, unlogged)
                        await self._start_switchover(state, target, region, consent, draining, upgrade_to)
                        break
                if attempt == _HOLD_ATTEMPTS:
                    raise HoldfastError(_describe_unlogged_refusal(unlogged.with_contents))
                await schedule.delay(attempt * _UNLOGGED_SAMPLE_INTERVAL_S)
        except DrainError as error:
            return False, str(error)
        except HoldfastError as error:  # a check also fails if a concurrent switchover stops the server
            return False, str(error) if self._dcs_cache.cluster_state == state else CONCURRENT_CHANGE_MESSAGE
        message = "\n".join((message, *(draining.notices if draining is not None else ())))
        return True, f"switching over to {target if region is None else region.peer}: {message}"

    async def _start_switchover(
        self,
        state: ClusterState,
        target: str,
        region: Region | None,
        consent: SwitchoverConsent,
        drain: Drain | None,
        upgrade_to: int | None,
    ) -> None:
        """Record the switchover, which the HA loop then performs. Raises `HoldfastError` if ``state`` is outdated."""
        if self._dcs_cache.cluster_state != state:
            raise HoldfastError(CONCURRENT_CHANGE_MESSAGE)
        new_state = state.with_switchover_target(target) if region is None else state.start_region_switchover(region)
        if upgrade_to is not None:
            new_state = state.start_upgrade(upgrade_to)
        self._consent = consent
        timestamp = self._event_log.take_timestamp()
        expected = self._dcs_cache.cluster_state_revision
        revision = await self._dcs.compare_and_swap(self._keys.cluster_state, new_state.to_json(), expected)
        if revision is None:
            raise HoldfastError(CONCURRENT_CHANGE_MESSAGE)
        detail = {} if drain is None else {"drain_ms": drain.held_ms, "terminated": len(drain.lost_work)}
        if upgrade_to is not None:
            self._record("upgrade.started", state.epoch, timestamp, major=upgrade_to, **detail)
        elif region is None:
            self._record("switchover.started", state.epoch, timestamp, target=target, **detail)
        else:
            self._record("region.switchover_started", state.epoch, timestamp, peer=region.peer, **detail)
        self._dcs_cache.update_cluster_state(new_state, revision)

    def create_drain(self, o: Observation, options: DrainOptions, *, changes_primary: bool = False) -> Drain | None:
        """Return a drain of the local server, which a failover, a pause or the requester's disconnection ends."""
        is_connected = IS_REQUESTER_CONNECTED.get()

        def check(is_waiting: bool) -> None:
            self._require_same_primary(o)
            if is_waiting and not is_connected():
                raise HoldfastError("the request was cancelled: its sender has disconnected")

        server = self._build_drained_server(o, changes_primary=changes_primary)
        return None if server is None else Drain(server, options, self.policy().drain_timeout_s, check)

    async def describe_sessions(self, *, changes_primary: bool = False) -> list[str]:
        """Return a line for each session that a stop of the local server would end now."""
        o = self._last_observation()
        server = None if o is None else self._build_drained_server(o, changes_primary=changes_primary)
        try:
            return [] if server is None else await server.describe_sessions()
        except PostgresError as error:
            return [f"could not list the sessions: {error}"]

    async def list_slow_work(self) -> tuple[ClientBackend, ...]:
        """Return the local server's sessions that are `ClientBackend.is_slow`. Raises `PostgresError`."""
        o = self._last_observation()
        server = None if o is None else self._build_drained_server(o, changes_primary=False)
        backends = [] if server is None else await server.list_backends()
        return tuple(backend for backend in backends if backend.is_slow)

    def list_blocked_standbys(self) -> list[str]:
        """Return the standbys whose transactions block their WAL replay."""
        o = self._last_observation()
        return [] if o is None else list_blocked_standbys(o)

    def _build_drained_server(self, o: Observation, *, changes_primary: bool) -> DrainedServer | None:
        def list_blocked() -> list[str]:
            return self.list_blocked_standbys() if changes_primary else []

        def list_replaying() -> list[str]:
            return list_replaying_standbys(self._last_observation() or o)

        if self._features.list_backends is None:
            return None
        return DrainedServer(
            o.node,
            self._dcs,
            self._keys,
            self._features.list_backends,
            list_blocked,
            list_replaying,
            may_replay=changes_primary,
        )

    def _require_same_primary(self, o: Observation) -> ClusterState:
        """Return the cluster state. Raise `HoldfastError` if the roles have begun to change since ``o``."""
        state = self._dcs_cache.cluster_state
        before = o.cluster_state
        if state is None or before is None or state.switchover_target is not None or self.policy().paused:
            raise HoldfastError(CONCURRENT_CHANGE_MESSAGE)
        if (state.epoch, state.phase, state.region) != (before.epoch, before.phase, before.region):
            raise HoldfastError(CONCURRENT_CHANGE_MESSAGE)
        return state

    def _select_rehearsed_target(self, o: Observation, to: str | None) -> tuple[str | None, str]:
        running = self._dcs_cache.list_leased_proxies()  # the record of a crashed proxy remains for minutes
        proxies = [proxy for proxy in self._dcs_cache.proxy_addresses.values() if proxy.process_id in running]
        return select_rehearsed_target(o, to, self._build_report().rehearsals, proxies)

    def select_shutdown_target(self, o: Observation, to: str | None) -> tuple[str | None, str]:
        """Select the target of the switchover that precedes a stop of the agent, and give the reason.

        A standby that has passed its rehearsals is preferred. Any other is still better than the failover after a stop.
        """
        target, message = self._select_rehearsed_target(o, to)
        if target is None and (to is None or self._select_rehearsed_target(o, None)[0] is None):
            return select_switchover_target(o, to)
        return target, message

    async def _select_target(
        self,
        o: Observation | None,
        to: str | None,
        select_target: Callable[[Observation, str | None], tuple[str | None, str]],
        *,
        lose_slots: bool,
    ) -> tuple[str | None, str]:
        """Select a target, preferring one that has all logical slots."""
        target, message = select_target(o, to) if o is not None else (None, NOT_READY_MESSAGE)
        if o is None or o.cluster_state is None or target is None or target == o.node:
            return target, message
        if not (problems := await self._features.list_slots_not_ready(target)):
            return target, message
        for other, reason in (select_target(o, node) for node in o.cluster_state.data_nodes if to is None):
            if other is not None and not await self._features.list_slots_not_ready(other):
                return other, reason
        if lose_slots:
            return target, "; ".join((message, *problems))
        return None, (
            f"the switchover would lose logical slots: {'; '.join(problems)}. "
            "Wait until `holdfast status slots` shows them as ready, or use --lose-slots to lose them"
        )

    async def _list_slots(self) -> frozenset[str]:
        try:
            return frozenset(await self._features.list_logical_slots())
        except (HoldfastError, OSError) as error:
            raise HoldfastError(f"could not check the logical slots: {error}. Try again") from error

    async def _check_unlogged(self, timeout_ms: int = 1000 * INVENTORY_TIMEOUT_S) -> UnloggedCheck:
        try:
            async with asyncio.timeout(timeout_ms / 1000):
                return await self._features.check_unlogged()
        except (PostgresError, TimeoutError) as error:
            cause = str(error) or f"they could not be read within {timeout_ms / 1000:g} s"
            message = f"the switchover might empty unlogged tables: {cause}. Try again, or use --force"
            raise HoldfastError(message) from error

    async def _predict_unlogged_loss(self, *, force: bool) -> str | None:
        """Return a refusal, before any client is held, unless each unlogged relation is empty at some moment."""
        if force:
            return None
        try:
            names = set((await self._check_unlogged()).with_contents)
            for _ in range(_UNLOGGED_SAMPLES):
                if names:
                    await schedule.delay(_UNLOGGED_SAMPLE_INTERVAL_S)
                    names.intersection_update((await self._check_unlogged()).with_contents)
        except HoldfastError as error:
            return str(error)
        return _describe_unlogged_refusal(sorted(names)) if names else None

    async def describe_unlogged_loss(self) -> str | None:
        """Describe the unlogged relations that a change of the primary would, or might, empty."""
        try:
            names = (await self._features.check_unlogged()).names
        except PostgresError as error:
            return f"any unlogged tables, which could not be listed: {error}"
        return f"unlogged tables or sequences {format_names(names)}" if names else None

    async def describe_failover_loss(self) -> str | None:
        """Describe the data that a failover from the local server could lose, although a clean restart keeps it."""
        state = self.cluster_state
        if state is None or state.has_sole_copy or not self.is_leader():
            return None
        for node in state.data_nodes:
            is_candidate = node != state.committed.leader.node and self.policy().is_promotable(node)
            if is_candidate and (problems := await self._features.list_slots_not_ready(node)):
                return "; ".join(problems)
        return await self.describe_unlogged_loss()

    async def _prepare_stop(self, epoch: int) -> None:
        """Shorten the outage: write dirty buffers, and announce the switchover so that proxies close idle sessions."""
        health = self._build_report().health
        if health is not None and health.login_error is not None:
            return  # a checkpoint needs a login, and the stop may be the way to cure that
        await self._server.checkpoint()
        await self._dcs.put(self._keys.announced_switchover, str(epoch).encode())
        await schedule.delay(self._timeouts.switchover_notice_ms / 1000)
        # Each checkpoint leaves the buffers that clients dirtied while it ran, so repeat it while it gets much shorter.
        previous_ms = math.inf
        while True:
            started_ms = monotonic_ms()
            await self._server.checkpoint()
            duration_ms = monotonic_ms() - started_ms
            if not self._timeouts.short_checkpoint_ms < duration_ms < 0.75 * previous_ms:
                return
            previous_ms = duration_ms

    async def dry_run_switchover(
        self, to: str | None, *, force: bool = False, lose_slots: bool = False, drain: DrainOptions = DEFAULT_DRAIN
    ) -> tuple[bool, str]:
        """Describe the steps of a switchover without changing anything."""
        o = self._last_observation()
        target, message = await self._select_target(o, to, self._select_rehearsed_target, lose_slots=lose_slots)
        if o is None or target is None:
            return False, message
        if refusal := await self._predict_unlogged_loss(force=force):
            return False, refusal
        sessions = await self.describe_sessions(changes_primary=True)
        return True, "\n".join((message, *describe_switchover_steps(o, target, drain), *sessions))

    async def schedule_switchover(self, plan: PlannedSwitchover) -> tuple[bool, str]:
        """Store a switchover for the primary at that time to start, replacing any earlier schedule."""
        state = self._dcs_cache.cluster_state
        if state is None:
            return False, "the cluster has not been initialized"
        if state.no_primary_reason is not None:
            return False, state.no_primary_reason
        if plan.target is not None and plan.target not in state.data_nodes:
            return False, f"there is no node {plan.target}; the nodes are {', '.join(state.data_nodes)}"
        if self.is_leader() and (refusal := await self._predict_unlogged_loss(force=plan.force)):
            return False, refusal
        timestamp = self._event_log.take_timestamp()
        try:
            await self._dcs.put(self._keys.planned_switchover, plan.to_json())
        except DcsUnavailableError as error:
            return False, str(error)
        self._record("switchover.scheduled", state.epoch, timestamp, target=plan.target or "any", planned_ms=plan.at_ms)
        return True, "switchover scheduled; the target will be checked when it starts"

    async def cancel_scheduled_switchover(self) -> tuple[bool, str]:
        plan = self._dcs_cache.scheduled_switchover
        if plan is None:
            return False, "no switchover is scheduled"
        timestamp = self._event_log.take_timestamp()
        try:
            await self._dcs.delete(self._keys.planned_switchover)
        except DcsUnavailableError as error:
            return False, str(error)
        if self._dcs_cache.scheduled_switchover is plan:  # do not wait for the watch
            self._dcs_cache.scheduled_switchover = None
        self._record("switchover.unscheduled", self.epoch, timestamp)
        return True, "scheduled switchover cancelled"

    async def change_node(self, body: dict[str, Any]) -> tuple[bool, str]:
        """Start to add, remove or reinitialize a node. Only the primary's or the relay's agent accepts this.

        A standby answers the dry run of its own reinitialization, because only it can check its space and its source.
        Raises `RefusedError` for a refusal that has a code.
        """
        record = partial(self._record, "membership.requested", self.epoch, self._event_log.take_timestamp())
        o = self._last_observation()
        is_standby = o is not None and o.cluster_state is not None and o.cluster_state.upstream_node != o.node
        if o and is_standby and self.check_clone and body == {"operation": "reinit", "node": o.node, "dry_run": True}:
            try:
                await self.check_clone()
            except HoldfastError as error:
                raise RefusedError(str(error), RefusalCode.CANNOT_COPY) from error
            return True, f"{o.node} has the space and the connections for a copy"
        count_free = self._server.count_free_replication
        return await request_node_change(body, o, self._dcs, self._dcs_cache, self._keys, record, count_free)

    async def change_region(self, body: dict[str, Any]) -> tuple[bool, str]:
        """Execute a `RegionRequest`. Raises `ConfigurationError` if it is malformed, and `RefusedError`."""
        try:
            request = RegionRequest.from_json(json.dumps(body).encode())
        except StoredStateError as error:
            raise ConfigurationError(f'the body must be JSON such as {{"operation": "rejoin"}}: {error}') from None
        o = self._last_observation()
        if o is None or o.cluster_state is None or o.state_problem is not None:
            return False, "the agent has no valid cluster state: check `holdfast status`"
        state = o.cluster_state
        if o.node not in state.data_nodes:
            return False, f"{o.node} is not a node of the cluster: send the request to the agent of a node"
        if request.operation is RegionOperation.SWITCHOVER:
            return await self._switch_regions(o, request)
        try:
            change, message = region_requests.plan_request(o, state, request)
            if change is not None and request.operation is RegionOperation.PROMOTE:
                if not request.skip_archive:
                    o = await self._wait_for_archive(state, dry_run=request.dry_run)
                if not request.dry_run:
                    o = await self._wait_for_candidate(o, state)
                change, message = region_requests.plan_request(o, state, request)  # the positions have advanced
            if change is None or request.dry_run:
                return True, message
            timestamp = self._event_log.take_timestamp()
            value = change.state.to_json()
            revision = await self._dcs.compare_and_swap(self._keys.cluster_state, value, o.cluster_state_revision)
        except RefusedError:
            raise
        except HoldfastError as error:
            return False, str(error)
        if revision is None:
            raise RefusedError(CONCURRENT_CHANGE_MESSAGE, RefusalCode.TRY_AGAIN)
        self._record(change.event, change.state.epoch, timestamp, **change.detail)
        self._dcs_cache.update_cluster_state(change.state, revision)
        return True, message

    async def _wait_for_archive(self, state: ClusterState, *, dry_run: bool) -> Observation:
        """Return an observation in which the region has all WAL that is archived now. Raises `HoldfastError`."""
        assert state.region is not None
        started_ms = monotonic_ms()
        wait = Wait.fixed(REGION_ARCHIVE_TIMEOUT_MS / 1000)  # the requester has a timeout too
        while (o := self._last_observation()) is not None and o.cluster_state == state and o.state_problem is None:
            is_relay = o.node == state.relay
            # Another node's copy of the relay's report understates the age of the check, so it never counts.
            elapsed_ms = monotonic_ms() - started_ms if is_relay else 0
            own = self._build_report()
            reports = {name: report for name in state.data_nodes if (report := get_fresh_report(o, name))}
            if (blocker := region_requests.find_archive_blocker(state, reports | {o.node: own}, elapsed_ms)) is None:
                return o
            error = None if own.archive_fallback is None else own.archive_fallback.error
            if error or not is_relay or wait.has_expired():
                reason = (error or blocker) if is_relay else "only the relay can tell"
                raise HoldfastError(
                    f"{region_requests.describe_archive_refusal(state.cluster, state.region.peer, reason)}. "
                    f'Repeat the request on the relay {state.relay}, or add "skip_archive": true to lose those commits'
                )
            if dry_run:
                return o
            await wait.pause()
        raise RefusedError(CONCURRENT_CHANGE_MESSAGE, RefusalCode.TRY_AGAIN)

    async def _wait_for_candidate(self, o: Observation, state: ClusterState) -> Observation:
        """Return an observation in which the candidate has the WAL that the relay has in ``o``, or raise."""
        position = region_requests.find_relay_position(o, state)  # read once, because the relay may still stream
        wait = Wait.fixed(REGION_CANDIDATE_TIMEOUT_MS / 1000)
        while (blocker := region_requests.find_candidate_blocker(o, state, position)) is not None:
            if not await wait.pause():
                raise HoldfastError(f"could not promote the region: {blocker}")
            latest = self._last_observation()
            if latest is None or latest.cluster_state != state or latest.state_problem is not None:
                raise RefusedError(CONCURRENT_CHANGE_MESSAGE, RefusalCode.TRY_AGAIN)
            o = latest
        return o

    async def _switch_regions(self, o: Observation, request: RegionRequest) -> tuple[bool, str]:
        """Only the first check invites a repetition, because each further drain could end more transactions."""
        select = region_requests.select_switchover_node
        node, message = select(o, None)
        if node is None:  # the reports of the other region can be a second old
            raise RefusedError(message, RefusalCode.TRY_AGAIN)
        assert o.region is not None
        try:
            slots = await self._list_slots()
        except HoldfastError as error:
            return False, str(error)
        if slots and not request.lose_slots:
            return False, f"{region_requests.describe_slot_loss(slots)}. Drop them, or use --lose-slots to lose them"
        if refusal := await self._predict_unlogged_loss(force=request.force):
            return False, refusal
        if request.dry_run:
            steps = region_requests.describe_switchover_steps(o, o.region.peer, request.drain)
            return True, "\n".join((message, *steps, *await self.describe_sessions()))
        return await self.switchover(
            None, select, force=request.force, region=o.region, accepted_slots=slots, drain=request.drain
        )

    async def find_demotion_blocker(self) -> str | None:
        """Return why the stopped primary must not complete its switchover, or None."""
        try:
            return await self._find_slot_loss() or await self._find_unlogged_loss()
        except HoldfastError as error:
            return str(error)

    async def _find_slot_loss(self) -> str | None:
        accepted = self._consent.slots
        if accepted is None or not (names := await self._list_slots() - accepted):
            return None
        if self.cluster_state is not None and self.cluster_state.is_region_switchover:
            return region_requests.describe_slot_loss(names)
        return f"logical slots are not known to be ready on the target ({format_names(sorted(names))})"

    async def _find_unlogged_loss(self) -> str | None:
        if self._consent.unlogged is None:
            return None
        try:
            paths = await self._features.list_unlogged_files(self._consent.unlogged)
        except (HoldfastError, OSError) as error:
            return f"could not check for unlogged tables: {error}"
        return f"unlogged tables or sequences would be emptied ({format_names(paths)})" if paths else None

    def policy(self) -> Policy:
        return self._dcs_cache.policy

    @property
    def is_policy_unreadable(self) -> bool:
        return self._dcs_cache.is_policy_unreadable

    async def set_policy(self, changes: dict[str, Any]) -> tuple[bool, str]:
        """Validate and apply ``changes``. Removed settings, which an older command may send, only get a notice."""
        is_accepted, message = await self._change_policy(drop_removed_settings("policy", changes))
        return is_accepted, "; ".join((message, *describe_removed_settings("policy", changes)))

    async def _change_policy(self, changes: dict[str, Any]) -> tuple[bool, str]:
        """Validate and apply ``changes``, retrying if the policy is changed concurrently."""
        cluster_state = self._dcs_cache.cluster_state
        if cluster_state is None:
            return False, "the cluster has not been initialized: set the policy once a primary is running"
        if cluster_state.upgrade is not None and changes.get("paused"):
            return False, "a major upgrade has stopped the servers, and a pause would leave them stopped: wait for it"
        if self._is_policy_outdated():  # a change would conceal the loss
            return False, ClusterStateProblem.POLICY_OUTDATED.description
        try:
            for _ in range(MAX_POLICY_ATTEMPTS):
                # Bypass the cache: the operator may have seen a newer policy through another agent.
                entry = await self._dcs.get(self._keys.policy)
                before = Policy.from_json(entry.value) if entry is not None else DEFAULT_POLICY
                after = before.with_changes(changes)
                if problems := validate_policy_change(before, after, cluster_state):
                    return False, "; ".join(problems)
                if blocker := find_release_blocker(before, after, self._list_releases(cluster_state)):
                    return False, f"policy {blocker}"
                if "backup_retention_days" in changes:  # also if it is unchanged, which confirms a restored value
                    await self._store_retention(after.backup_retention_days)
                if after == before:
                    return True, _format_pause_message("already", changes) or "the policy already has these values"
                timestamp = self._event_log.take_timestamp()
                expected = entry.revision if entry is not None else ABSENT_REVISION
                new_revision = await self._dcs.compare_and_swap(self._keys.policy, after.to_json(), expected)
                if new_revision is not None:
                    break
            else:
                return False, "too many concurrent policy changes: check `holdfast config policy show` and try again"
        except (ConfigurationError, StoredStateError, DcsUnavailableError) as error:
            return False, str(error)
        self._dcs_cache.update_policy(DcsEntry(self._keys.policy, after.to_json(), new_revision))
        previous = _select_values(before.model_dump(mode="json"), changes)
        self._record("policy.changed", cluster_state.epoch, timestamp, changes=changes, previous=previous)
        message = _format_pause_message("now", changes) or "policy changed"
        if after.durability is Durability.STRICT is not before.durability and is_async(cluster_state.committed.quorum):
            message += "; replication stays asynchronous until a standby returns, and is synchronous from then on"
        return True, message

    def _is_policy_outdated(self) -> bool:
        """Return whether this node or a responding peer has a newer policy than the DCS."""
        problem = ClusterStateProblem.POLICY_OUTDATED
        o = self._last_observation()
        peers = o.peers.values() if o is not None else ()
        alarms = [peer.report.alarm for peer in peers if peer.report is not None and peer.last_poll_succeeded]
        return self._dcs_cache.policy_problem is problem or problem.description in alarms

    async def _store_retention(self, days: int) -> None:
        """Store a setting that is newer than every known one, even if this host's clock is behind."""
        previous = self._dcs_cache.retention
        if entry := await self._dcs.get(self._keys.backup_retention):
            with suppress(StoredStateError):
                previous = max(previous, RetentionSetting.from_json(entry.value))
        set_at_ms = max(round(self._dcs.clock.wall_ms), previous.set_at_ms + 1)
        await self._dcs.put(self._keys.backup_retention, RetentionSetting(set_at_ms, days).to_json())

    def _list_releases(self, cluster_state: ClusterState) -> dict[str, str]:
        """Return the version of every voter and running proxy, or "" if it is not known."""
        releases = dict.fromkeys(cluster_state.voters, "")
        if (o := self._last_observation()) is not None:
            releases |= {n: p.report.version for n, p in o.peers.items() if p.report and p.last_poll_succeeded}
            releases[o.node] = __version__
        return releases | {f"proxy {p.process_name}": p.version for p in self._dcs_cache.list_proxies_and_sidecars()}

    async def approve(self) -> tuple[bool, str]:
        """Approve the pending failover."""
        o = self._last_observation()
        cluster_state = self._dcs_cache.cluster_state
        if o is None or cluster_state is None:
            return False, NOT_READY_MESSAGE
        if cluster_state.no_primary_reason is not None:
            return False, cluster_state.no_primary_reason
        if not self._dcs_cache.policy.needs_approval:
            return False, "failovers need no approval: the policy has promotion = automatic"
        leader = cluster_state.committed.leader.node
        if cluster_state.phase is not EpochPhase.SERVING or o.suspected_since_ms is None:
            return False, f"no failover is waiting for approval: the primary {leader} is not suspected of failure"
        timestamp = self._event_log.take_timestamp()
        try:
            await self._dcs.put(self._keys.approval, str(cluster_state.epoch).encode())
        except DcsUnavailableError as error:
            return False, str(error)
        self._record("failover.approved", cluster_state.epoch, timestamp)
        return True, f"failover is approved: {leader}, the primary of epoch {cluster_state.epoch}, is being replaced"

    async def control_ramp(self, body: dict[str, Any]) -> tuple[bool, str]:
        """Send an action to the traffic ramps of all proxies. Raises ConfigurationError for an unknown action."""
        cluster_state = self._dcs_cache.cluster_state
        if cluster_state is None or cluster_state.phase is not EpochPhase.SERVING:
            reason = cluster_state.no_primary_reason if cluster_state is not None else None
            return False, reason or "there is no primary: a ramp starts after a promotion"
        try:
            command = RampRequest(cluster_state.epoch, RampAction(str(body.get("action"))))
        except ValueError:
            commands = ", ".join(command.value for command in RampAction)
            raise ConfigurationError(f"invalid ramp action {body.get('action')!r}: use one of {commands}") from None
        timestamp = self._event_log.take_timestamp()
        try:
            await self._dcs.put(self._keys.ramp_request, command.to_json())
        except DcsUnavailableError as error:
            return False, str(error)
        self._record("ramp.requested", cluster_state.epoch, timestamp, action=command.action.value)
        return True, f"sent {command.action} to the proxies in epoch {command.epoch}: see `holdfast traffic ramp show`"

    async def review_quarantined_query(self, body: dict[str, Any]) -> tuple[bool, str]:
        """Release or keep a quarantined query. Raises ConfigurationError for an unknown decision."""
        key = str(body.get("query"))
        try:
            decision = QuarantineDecision(str(body.get("decision")))
        except ValueError:
            raise ConfigurationError(f"invalid decision {body.get('decision')!r}: use release or keep") from None
        prefix = self._keys.quarantined_queries
        timestamp = self._event_log.take_timestamp()
        after = None
        problem = ""
        try:
            for entry in (await self._dcs.list(prefix)).entries:
                if split_scope(entry.key.removeprefix(prefix))[1] != key:  # each sidecar may have a record too
                    continue
                try:
                    before = QuarantinedQuery.from_json(entry.value)
                except StoredStateError as error:  # one sidecar's record must not keep the others as they are
                    problem = str(error)
                    continue
                after = apply_operator_decision(before, decision, time.time() * 1000)
                if await self._dcs.compare_and_swap(entry.key, after.to_json(), entry.revision) is None:
                    problem = "the quarantine record changed: check `holdfast traffic quarantine list` and try again"
        except DcsUnavailableError as error:
            problem = str(error)
        if problem:
            return False, problem
        if after is None:
            return False, f"there is no quarantined query {key}: see `holdfast traffic quarantine list`"
        self._record(
            "quarantine.reviewed", after.epochs[-1], timestamp, query=key, statement=after.text, decision=decision.value
        )
        if decision is QuarantineDecision.RELEASE:
            return True, f"{key} is released: clients can run it again"
        return True, f"{key} is kept in quarantine until `holdfast traffic quarantine release {key}`"


def _describe_unlogged_refusal(names: Sequence[str]) -> str:
    return (
        f"the switchover would empty unlogged tables or sequences that have contents: {format_names(names)}. "
        "Empty and VACUUM them, run ALTER TABLE ... SET LOGGED, or name them in the policy's "
        "disposable_unlogged_tables. With --force, the contents of all unlogged tables are lost"
    )


def _select_values(values: Any, changes: Any) -> Any:
    """Return the part of the nested ``values`` that ``changes`` names, with None for missing keys."""
    if not isinstance(changes, dict):
        return values
    known = values if isinstance(values, dict) else {}
    return {name: _select_values(known.get(name), change) for name, change in changes.items()}


def _format_pause_message(adverb: str, changes: dict[str, Any]) -> str | None:
    """Return the message for a request that changes only ``paused``; otherwise None."""
    if set(changes) != {"paused"}:
        return None
    if changes["paused"]:
        return f"the cluster is {adverb} paused: agents take no action until `holdfast resume`"
    return f"the cluster is {adverb} running with automatic failover: it is not paused"
