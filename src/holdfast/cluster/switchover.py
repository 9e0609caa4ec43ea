"""Immediate, scheduled and dry-run switchovers. A refused or failed request raises `HoldfastError`."""

import contextlib
import re
from datetime import datetime, timedelta, tzinfo
from typing import Any

from holdfast.api.agent_client import AgentClient, AgentUnavailableError
from holdfast.api.client import ClusterClient
from holdfast.api.node_progress import timeout_when_stalled
from holdfast.api.procedure.types import Progress
from holdfast.api.requests import build_requester_headers, send_request
from holdfast.core.config.timeouts import DrainTimeouts
from holdfast.core.model.cluster_state import ClusterState
from holdfast.core.model.dcs_keys import DcsKeys
from holdfast.core.model.drain import (
    AWAITED_PREFIX,
    DEFAULT_DRAIN,
    SESSIONS_PATH,
    AffectedSessions,
    DrainOptions,
)
from holdfast.core.model.errors import ConfigurationError, DcsUnavailableError, HoldfastError
from holdfast.core.model.scheduled_switchover import PlannedSwitchover
from holdfast.system.waiting import Wait

_TIME_OF_DAY = re.compile(r"\A([01]?\d|2[0-3]):([0-5]\d)\Z")


async def switch_over(
    cluster: ClusterClient,
    target: str | None,
    *,
    force: bool = False,
    lose_slots: bool = False,
    drain: DrainOptions = DEFAULT_DRAIN,
    progress: Progress | None = None,
) -> str:
    """Switch over to ``target`` or the most suitable standby, wait for completion, and describe the result.

    ``force`` accepts the loss of unlogged rows, and ``lose_slots`` that of slots that are not ready on the target.
    ``progress`` receives the sessions that are affected.
    """
    _check_target(cluster, target)
    cluster_state = await _require_serving(cluster)
    if progress is not None:
        leader = cluster_state.committed.leader.node
        sessions = await report_sessions(cluster.agent_client(leader), leader, progress, is_switchover=True)
        for line in await _describe_blocking_work(cluster, sessions):
            progress(line)
    body = {"target": target} | _select_true(force=force, lose_slots=lose_slots)
    _, *terminated = (await _request_switchover(cluster, cluster_state, body, drain)).splitlines()
    if progress is not None:
        for line in terminated:
            progress(line)
    try:
        async with timeout_when_stalled(cluster, *cluster.nodes):
            return await _wait_for_switchover(cluster, cluster_state, target)
    except TimeoutError:
        raise HoldfastError(f"timed out waiting for the switchover to complete; {cluster.format_log_hint()}") from None


async def report_sessions(
    agent: AgentClient, node: str, progress: Progress, *, is_switchover: bool = False
) -> AffectedSessions:
    """Name and return the sessions that a stop of a node's server would end. The drain does not depend on this."""
    sessions = await _fetch_sessions(agent, f"{SESSIONS_PATH}?switchover" if is_switchover else SESSIONS_PATH)
    for line in sessions.lines:
        progress(f"{node}: {line}")
    return sessions


async def _fetch_sessions(agent: AgentClient, path: str) -> AffectedSessions:
    try:
        return await agent.get(path, AffectedSessions.from_json, 3 * DrainTimeouts().survey_ms)
    except AgentUnavailableError as error:
        return AffectedSessions((f"could not list the sessions: {error}",))


async def _describe_blocking_work(cluster: ClusterClient, primary: AffectedSessions) -> list[str]:
    """Name the work on the standbys that the primary reports as blocked. Only their own agents can list it."""
    lines: list[str] = []
    for node in primary.blocked_standbys:
        sessions = await _fetch_sessions(cluster.agent_client(node), f"{SESSIONS_PATH}?work")
        lines += [f"{node}: {AWAITED_PREFIX}{backend.describe()}" for backend in sessions.slow_work]
    return lines


async def dry_run_switchover(
    cluster: ClusterClient,
    target: str | None,
    *,
    force: bool = False,
    lose_slots: bool = False,
    drain: DrainOptions = DEFAULT_DRAIN,
) -> list[str]:
    """Return the steps that a switchover would take."""
    _check_target(cluster, target)
    body = {"target": target, "dry_run": True} | _select_true(force=force, lose_slots=lose_slots)
    cluster_state = await _require_serving(cluster)
    lines = (await _request_switchover(cluster, cluster_state, body, drain)).splitlines()
    sessions = await _fetch_sessions(cluster.agent_client(cluster_state.committed.leader.node), SESSIONS_PATH)
    return lines + await _describe_blocking_work(cluster, sessions)


async def schedule_switchover(
    cluster: ClusterClient,
    target: str | None,
    at: datetime,
    *,
    force: bool = False,
    lose_slots: bool = False,
    drain: DrainOptions = DEFAULT_DRAIN,
) -> str:
    """Have the agents store a switchover for the time ``at``, and return their message. See `switch_over`."""
    _check_target(cluster, target)
    body = {"target": target, "at_ms": round(at.timestamp() * 1000)} | _select_true(force=force, lose_slots=lose_slots)
    return await _request_switchover(cluster, await _require_serving(cluster), body, drain)


async def cancel_switchover(cluster: ClusterClient) -> str:
    """Cancel the scheduled switchover, and return the agent's message. One that has begun is not affected."""
    return await send_request(cluster, "/switchover", {"cancel": True})


async def read_scheduled_switchover(cluster: ClusterClient) -> PlannedSwitchover | None:
    entry = await cluster.dcs().get(DcsKeys(cluster.name).planned_switchover)
    return PlannedSwitchover.from_json(entry.value) if entry is not None else None


def parse_time(text: str, now: datetime, zone: tzinfo | None = None) -> datetime:
    """Parse ``--at``: the next occurrence of HH:MM, or an ISO 8601 time. Raises `ConfigurationError`.

    ``zone`` applies if the text has none, and defaults to the system's zone with its daylight saving rules.
    """
    if (clock := _TIME_OF_DAY.match(text.strip())) is not None:
        today = now.astimezone(zone).replace(hour=int(clock[1]), minute=int(clock[2]), second=0, microsecond=0)
        at = _localize(today, zone)
        return at if at > now else _localize(today + timedelta(days=1), zone)
    try:
        at = datetime.fromisoformat(text.strip())
    except ValueError:
        raise ConfigurationError(f"--at {text}: use HH:MM, or a time such as 2026-11-21T22:00:00+01:00") from None
    if at.tzinfo is None:
        at = _localize(at, zone)
    if at <= now:
        raise ConfigurationError(f"--at {text}: the time is in the past; omit --at to switch over now")
    return at


def _localize(clock: datetime, zone: tzinfo | None) -> datetime:
    """Interpret a wall-clock time in ``zone``."""
    naive = clock.replace(tzinfo=None)
    return naive.astimezone() if zone is None else naive.replace(tzinfo=zone)


def _select_true(**options: bool) -> dict[str, Any]:
    """Omit the defaults, because an agent refuses a field that it does not know."""
    return {name: True for name, value in options.items() if value}


def _check_target(cluster: ClusterClient, target: str | None) -> None:
    if target is not None and target not in cluster.nodes:
        raise ConfigurationError(f"--to {target}: no such node (the nodes are {', '.join(cluster.nodes)})")


async def _require_serving(cluster: ClusterClient) -> ClusterState:
    cluster_state = await cluster.read_cluster_state()
    if cluster_state is None or cluster_state.leader is None:
        await cluster.require_primary_region("switch over")
        raise HoldfastError("cannot switch over: there is no primary; see `holdfast status`")
    return cluster_state


async def _request_switchover(
    cluster: ClusterClient, cluster_state: ClusterState, body: dict[str, Any], drain: DrainOptions
) -> str:
    """Send the request to the primary's agent, the only one that knows the standbys' replication state."""
    leader = cluster_state.committed.leader.node
    if (await cluster.fetch_required_reports(leader))[leader] is None:
        raise HoldfastError(
            f"cannot switch over: the agent of {leader} does not respond. If {leader} has failed, it is replaced by "
            "a failover, which may require approval: see `holdfast status`"
        )
    agent = cluster.agent_client(leader, build_requester_headers())
    try:
        timeout_ms = cluster.timeouts.local_start_timeout_ms + drain.max_duration_ms
        reply = await agent.submit("/switchover", body | drain.to_body(), timeout_ms)
    except AgentUnavailableError as error:
        raise HoldfastError(f"the agent of {leader} did not respond: {error}") from error
    if not reply.ok:
        raise HoldfastError(f"{leader} refused: {reply.message}")
    return reply.message


async def _wait_for_switchover(cluster: ClusterClient, before: ClusterState, target: str | None) -> str:
    """Wait for the end of a switchover, which the agent has recorded before it answered."""
    wait = Wait(None, poll_s=cluster.timeouts.local_poll_interval_ms / 1000)
    while True:
        with contextlib.suppress(DcsUnavailableError):
            cluster_state = await cluster.read_cluster_state()
            if cluster_state is not None and (leader := cluster_state.leader) is not None:
                if leader.node != before.committed.leader.node:
                    if target not in (None, leader.node):
                        raise HoldfastError(
                            f"{leader.node} was promoted instead of {target}: see `holdfast incident events`"
                        )
                    return f"{leader.node} is primary of epoch {cluster_state.epoch}"
                if cluster_state.switchover_target is None:
                    raise HoldfastError(
                        f"the switchover was aborted, and {leader.node} remains primary: see `holdfast incident events`"
                    )
        await wait.pause()
