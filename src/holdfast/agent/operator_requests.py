"""What people ask of a running cluster through an agent: a switchover, another policy, their approval."""

from __future__ import annotations

import asyncio
import time
from collections.abc import Callable
from contextvars import ContextVar
from typing import Any, Protocol

from pydantic import JsonValue

from holdfast.admission.quarantine import apply_operator_decision
from holdfast.agent.dcs_cache import DcsCache
from holdfast.config.policy import DEFAULT_POLICY, Durability, Policy, PromotionMode
from holdfast.config.timeouts import Timeouts
from holdfast.dcs.event_log import EventLog
from holdfast.dcs.interface import ABSENT_REVISION, Dcs, DcsEntry
from holdfast.ha.durability import is_async
from holdfast.ha.observation import Observation
from holdfast.ha.policy_validation import validate_policy
from holdfast.ha.switchover import describe_switchover_steps, select_switchover_target
from holdfast.model.cluster_state import EpochPhase, NodeRecord
from holdfast.model.dcs_keys import DcsKeys
from holdfast.model.errors import ConfigurationError, DcsUnavailableError, PostgresError, StoredStateError
from holdfast.model.event import HlcTimestamp
from holdfast.model.quarantine import QuarantineDecision, QuarantinedQuery
from holdfast.model.ramp import RampAction, RampRequest
from holdfast.model.requester import Requester
from holdfast.model.scheduled_switchover import PlannedSwitchover
from holdfast.model.server_view import ServerStatus

NOT_READY_MESSAGE = "the agent has only just started: try again"
CONCURRENT_CHANGE_MESSAGE = "the cluster changed meanwhile: look at `holdfast status` and try again"

MAX_POLICY_ATTEMPTS = 10
"""How often a change of the policy is made anew because somebody else's came first."""

CURRENT_REQUESTER: ContextVar[Requester | None] = ContextVar("asked_by", default=None)
"""Set while an order from outside is carried out."""


class SupportsCheckpoint(Protocol):
    """What can be told to make its next stop short."""

    async def checkpoint(self) -> None:
        """CHECKPOINT; raises PostgresError."""
        ...


class ClusterControl:
    """Each call answers whether it was done, and what to tell the person who asked."""

    def __init__(
        self,
        server: SupportsCheckpoint,
        dcs: Dcs,
        dcs_cache: DcsCache,
        keys: DcsKeys,
        event_log: EventLog,
        timeouts: Timeouts,
        last_observation: Callable[[], Observation | None],
    ) -> None:
        self._server = server
        self._dcs = dcs
        self._dcs_cache = dcs_cache
        self._keys = keys
        self._event_log = event_log
        self._timeouts = timeouts
        self._last_observation = last_observation

    def _record(self, kind: str, epoch: int, timestamp: HlcTimestamp, **detail: JsonValue) -> None:
        """Into the journal, with who gave the order, if a person did; ``moment`` is before anybody could see it."""
        requester = CURRENT_REQUESTER.get()
        self._event_log.record(
            kind, epoch, None, timestamp=timestamp, **detail, **(requester.detail if requester is not None else {})
        )

    def is_leader(self) -> bool:
        """Whether this node's server is the primary of the epoch, closed or open."""
        o = self._last_observation()
        if o is None or o.cluster_state is None or o.server.status is not ServerStatus.PRIMARY or self.policy().paused:
            return False
        cluster_state = o.cluster_state
        return o.member == (
            cluster_state.candidate if cluster_state.phase is EpochPhase.PROMOTING else cluster_state.leader
        )

    @property
    def epoch(self) -> int:
        """Of the register as it is known here; 0 without one."""
        return self._dcs_cache.cluster_state.epoch if self._dcs_cache.cluster_state is not None else 0

    def find_leader_record(self) -> NodeRecord | None:
        """How to reach the node that serves; None if there is none, or nobody has heard of it."""
        cluster_state = self._dcs_cache.cluster_state
        leader = cluster_state.leader if cluster_state is not None else None
        return None if leader is None else self._dcs_cache.nodes.get(leader.node)

    async def switchover(self, to: str | None) -> tuple[bool, str]:
        """Begin a switchover from this node."""
        o = self._last_observation()
        target, message = select_switchover_target(o, to) if o is not None else (None, NOT_READY_MESSAGE)
        if o is None or target is None or o.cluster_state is None:
            return False, message
        try:
            await self._prepare_stop(o.cluster_state.epoch)
            cluster_state, revision = self._dcs_cache.cluster_state, self._dcs_cache.cluster_state_revision
            if cluster_state is None or cluster_state != o.cluster_state:
                return False, CONCURRENT_CHANGE_MESSAGE
            confirmed_target, message = select_switchover_target(self._last_observation() or o, target)
            if confirmed_target is None:
                return False, message
            new_state = cluster_state.with_switchover_target(target)
            timestamp = self._event_log.take_timestamp()
            new_revision = await self._dcs.compare_and_swap(self._keys.cluster_state, new_state.to_json(), revision)
        except (PostgresError, DcsUnavailableError) as error:
            return False, str(error) if self._dcs_cache.cluster_state == o.cluster_state else CONCURRENT_CHANGE_MESSAGE
        if new_revision is None:
            return False, CONCURRENT_CHANGE_MESSAGE
        self._record("switchover.started", cluster_state.epoch, timestamp, target=target)
        self._dcs_cache.update_cluster_state(new_state, new_revision)
        return True, f"handing over to {target}: {message}"

    async def _prepare_stop(self, epoch: int) -> None:
        """Have as little as possible left to do when clients wait: little to write, few sessions to end."""
        await self._server.checkpoint()
        await self._dcs.put(self._keys.announced_switchover, str(epoch).encode())
        await asyncio.sleep(self._timeouts.switchover_notice_ms / 1000)
        await self._server.checkpoint()

    def dry_run_switchover(self, to: str | None) -> tuple[bool, str]:
        """What a switchover would do, step by step; nothing is changed."""
        o = self._last_observation()
        target, message = select_switchover_target(o, to) if o is not None else (None, NOT_READY_MESSAGE)
        if o is None or target is None:
            return False, message
        return True, "\n".join((message, *describe_switchover_steps(o, target)))

    async def schedule_switchover(self, plan: PlannedSwitchover) -> tuple[bool, str]:
        """Keep a switchover for later; the one that leads then begins it. It replaces an earlier plan."""
        cluster_state = self._dcs_cache.cluster_state
        if cluster_state is None:
            return False, "there is no cluster yet"
        if plan.target is not None and plan.target not in cluster_state.data_nodes:
            return False, f"there is no node {plan.target}; the nodes are {', '.join(cluster_state.data_nodes)}"
        timestamp = self._event_log.take_timestamp()
        try:
            await self._dcs.put(self._keys.planned_switchover, plan.to_json())
        except DcsUnavailableError as error:
            return False, str(error)
        self._record(
            "switchover.scheduled", cluster_state.epoch, timestamp, target=plan.target or "any", planned_ms=plan.at_ms
        )
        return True, "the switchover is planned; whether the target is fit is seen when its time has come"

    async def cancel_scheduled_switchover(self) -> tuple[bool, str]:
        """Drop the planned switchover."""
        plan = self._dcs_cache.scheduled_switchover
        if plan is None:
            return False, "no switchover is planned"
        timestamp = self._event_log.take_timestamp()
        try:
            await self._dcs.delete(self._keys.planned_switchover)
        except DcsUnavailableError as error:
            return False, str(error)
        if self._dcs_cache.scheduled_switchover is plan:  # the watch will say so later
            self._dcs_cache.scheduled_switchover = None
        cluster_state = self._dcs_cache.cluster_state
        self._record("switchover.unscheduled", cluster_state.epoch if cluster_state else 0, timestamp)
        return True, "the planned switchover is dropped"

    def policy(self) -> Policy:
        """The policy in force, as far as this agent knows."""
        return self._dcs_cache.policy

    async def set_policy(self, changes: dict[str, Any]) -> tuple[bool, str]:
        """Change the policy, if it suits the cluster, whoever else changes it at the same time."""
        cluster_state = self._dcs_cache.cluster_state
        if cluster_state is None:
            return False, "there is no cluster yet: its policy can be set once a primary serves"
        try:
            for _ in range(MAX_POLICY_ATTEMPTS):
                # What this agent has seen may be older than what the person who asks has seen at another.
                entry = await self._dcs.get(self._keys.policy)
                before = Policy.from_json(entry.value) if entry is not None else DEFAULT_POLICY
                after = before.with_changes(changes)
                problems = validate_policy(after, cluster_state.data_nodes)
                if problems:
                    return False, "; ".join(problems)
                if after == before:
                    return True, _format_pause_message("already", changes) or "the policy is like that already"
                timestamp = self._event_log.take_timestamp()
                expected = entry.revision if entry is not None else ABSENT_REVISION
                new_revision = await self._dcs.compare_and_swap(self._keys.policy, after.to_json(), expected)
                if new_revision is not None:
                    break
            else:
                return False, "others change the policy all the time: look at `holdfast policy show` and try again"
        except (ConfigurationError, StoredStateError, DcsUnavailableError) as error:
            return False, str(error)
        self._dcs_cache.update_policy(DcsEntry(self._keys.policy, after.to_json(), new_revision))
        self._record("policy.changed", cluster_state.epoch, timestamp, changes=changes)
        message = _format_pause_message("now", changes) or "the policy is changed"
        if after.durability is Durability.STRICT is not before.durability and is_async(cluster_state.committed.quorum):
            message += "; commits are on the primary only until a standby is back, and never again after that"
        return True, message

    async def approve(self) -> tuple[bool, str]:
        """Approve the failover that waits for a person."""
        o = self._last_observation()
        cluster_state = self._dcs_cache.cluster_state
        if o is None or cluster_state is None:
            return False, NOT_READY_MESSAGE
        if self._dcs_cache.policy.promotion is not PromotionMode.APPROVED:
            return False, "failovers need no approval: the policy says promotion = automatic"
        leader = cluster_state.committed.leader.node
        if cluster_state.phase is not EpochPhase.SERVING or o.suspected_since_ms is None:
            return False, f"no failover waits for approval: {leader} leads, and the voters hold nothing against it"
        timestamp = self._event_log.take_timestamp()
        try:
            await self._dcs.put(self._keys.approval, str(cluster_state.epoch).encode())
        except DcsUnavailableError as error:
            return False, str(error)
        self._record("failover.approved", cluster_state.epoch, timestamp)
        return True, f"the end of epoch {cluster_state.epoch} is approved: {leader} is being replaced"

    async def control_ramp(self, body: dict[str, Any]) -> tuple[bool, str]:
        """Tell the ramps of all proxies how to go on; raises ConfigurationError for an order that is none."""
        cluster_state = self._dcs_cache.cluster_state
        if cluster_state is None or cluster_state.phase is not EpochPhase.SERVING:
            return False, "no primary serves now: a ramp begins when one does"
        try:
            command = RampRequest(cluster_state.epoch, RampAction(str(body.get("order"))))
        except ValueError:
            commands = ", ".join(command.value for command in RampAction)
            raise ConfigurationError(f"a ramp takes one of the orders {commands}, not {body.get('order')!r}") from None
        timestamp = self._event_log.take_timestamp()
        try:
            await self._dcs.put(self._keys.ramp_request, command.to_json())
        except DcsUnavailableError as error:
            return False, str(error)
        self._record("ramp.requested", cluster_state.epoch, timestamp, order=command.action.value)
        return True, f"every proxy that ramps in epoch {command.epoch} is told: {command.action.value}"

    async def review_quarantined_query(self, body: dict[str, Any]) -> tuple[bool, str]:
        """A person's word on a statement that may have killed a primary; raises ConfigurationError for none."""
        key = str(body.get("query"))
        try:
            decision = QuarantineDecision(str(body.get("verdict")))
        except ValueError:
            raise ConfigurationError(f"a suspect is released or kept, not {body.get('verdict')!r}") from None
        name, timestamp = self._keys.quarantined_query(key), self._event_log.take_timestamp()
        try:
            entry = await self._dcs.get(name)
            if entry is None:
                return False, f"there is no suspect {key}: see `holdfast quarantine list`"
            after = apply_operator_decision(QuarantinedQuery.from_json(entry.value), decision, time.time() * 1000)
            new_revision = await self._dcs.compare_and_swap(name, after.to_json(), entry.revision)
        except (DcsUnavailableError, StoredStateError) as error:
            return False, str(error)
        if new_revision is None:
            return False, "the record of the suspect has just changed: look at `holdfast quarantine list` and try again"
        self._record(
            "quarantine.reviewed", after.epochs[-1], timestamp, query=key, statement=after.text, verdict=decision.value
        )
        if decision is QuarantineDecision.RELEASE:
            return True, f"{key} is released: everybody may run it"
        return True, f"{key} is kept: nobody may run it until `holdfast quarantine release {key}`"


def _format_pause_message(adverb: str, changes: dict[str, Any]) -> str | None:
    """How people call a change of ``paused`` alone."""
    if set(changes) != {"paused"}:
        return None
    if changes["paused"]:
        return f"the cluster is {adverb} paused: agents look on and touch nothing until `holdfast resume`"
    return f"the agents {'act already' if adverb == 'already' else 'act again'}: the cluster is not paused"
