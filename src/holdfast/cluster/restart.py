"""Planned restarts of PostgreSQL and of the agents: of one node, and of all nodes in turn."""

import asyncio
import contextlib
import math
from collections.abc import Awaitable, Callable, Iterable, Mapping
from dataclasses import replace
from functools import partial
from itertools import filterfalse
from typing import Final

from holdfast.api.agent_client import AgentUnavailableError
from holdfast.api.client import ClusterClient
from holdfast.api.inventory import (
    fetch_unlogged_relations,
)
from holdfast.api.node_progress import timeout_when_stalled
from holdfast.api.procedure.runner import open_procedure
from holdfast.api.procedure.types import ProcedureKind, ProcedureRecord, ProcedureStep, Progress
from holdfast.api.requests import record_audit_event, require_operator_right
from holdfast.cluster.cluster_config import has_applied, read_config, wait_until_applied
from holdfast.cluster.switchover import dry_run_switchover, report_sessions, switch_over
from holdfast.core.config.timeouts import Timeouts
from holdfast.core.model.cluster_config import NodeConfigStatus
from holdfast.core.model.cluster_state import ClusterState
from holdfast.core.model.drain import DEFAULT_DRAIN, DrainOptions
from holdfast.core.model.errors import ConfigurationError, DcsUnavailableError, HoldfastError
from holdfast.core.model.findings import Finding
from holdfast.core.model.inventory import format_names
from holdfast.ha.health_checks import is_receiving
from holdfast.ha.repair_backoff import REPAIR_FAILING
from holdfast.ha.restart_order import (
    RestartMethod,
    RestartStep,
    has_regained_quorum_place,
    is_needed_by_quorum,
    plan_rolling_restart,
)
from holdfast.ha.sync_standbys import CATCH_UP_BYTES
from holdfast.system.waiting import Wait

ROLLING_RESTART: Final = ProcedureRecord(
    ProcedureKind.RESTART, "", "the rolling restart", "holdfast restart --rolling", "holdfast restart --rolling --abort"
)
"""The initial record. ``data["started_at"]`` gets the start times of the postmasters to replace, by node."""

_AGENT_PATH: Final = "/restart-agent"


class StartFailureWatch:
    """Detector of a server that its agent keeps failing to start."""

    def __init__(self, node: str) -> None:
        self._node = node
        self._initial: set[str] | None = None

    def observe(self, findings: Iterable[Finding]) -> None:
        """Raise `HoldfastError` on an alarm that is newer than the first call. An older one may be obsolete."""
        alarms = {finding.detail for finding in findings if finding.code == REPAIR_FAILING}
        if self._initial is None:
            self._initial = alarms
        for detail in alarms - self._initial:
            raise HoldfastError(
                f"PostgreSQL does not start on {self._node}, so no further node is restarted. {detail} "
                "If a change in `holdfast config history` is the cause, undo it with `holdfast config unset NAME`. "
                "The agent then starts the server by itself, and you can run this command again"
            )


async def restart_node(
    cluster: ClusterClient,
    node: str,
    progress: Progress,
    *,
    dry_run: bool = False,
    force: bool = False,
    drain: DrainOptions = DEFAULT_DRAIN,
) -> list[RestartStep]:
    """Restart one server in its current role, and wait until it serves again. Raises `HoldfastError`.

    ``force`` allows commits to wait for a standby that the quorum needs.
    """
    if node not in cluster.nodes:
        raise ConfigurationError(f"there is no node {node}; the nodes are {', '.join(cluster.nodes)}")
    is_primary = await _find_primary(cluster) == node
    steps = [RestartStep(node, RestartMethod.IN_PLACE if is_primary else RestartMethod.STANDBY)]
    await _check_steps(cluster, steps, force=force)
    if dry_run:
        await _report_sessions(cluster, steps[0], progress)
    else:
        progress(str(steps[0]))
        await _run_step(cluster, steps[0], steps, progress, force=force, drain=drain)
    return steps


async def restart_rolling(
    cluster: ClusterClient,
    progress: Progress,
    *,
    only_pending: bool = False,
    dry_run: bool = False,
    force: bool = False,
    drain: DrainOptions = DEFAULT_DRAIN,
) -> list[RestartStep]:
    """Restart the servers one at a time, and return the steps. Raises `HoldfastError`.

    After an interruption, another call skips the nodes that have been restarted since the first one began.
    """
    initial = replace(ROLLING_RESTART, resume_command=ROLLING_RESTART.resume_command + " --pending" * only_pending)
    async with open_procedure(cluster, initial, progress, dry_run=dry_run) as procedure:
        relay = await _find_relay(cluster)
        nodes = await _wait_for_all_nodes(cluster, progress)
        started_at = procedure.data.get("started_at")
        if only_pending:
            due = []
        elif started_at is None:
            due = list(nodes)
        else:
            progress("continuing an interrupted rolling restart")
            due = [name for name, status in nodes.items() if started_at.get(name) == status.started_at]
        primary = await _find_primary(cluster)
        policy = await cluster.read_policy()
        nodes = dict(sorted(nodes.items(), key=lambda item: item[0] == relay))  # the others keep their upstream
        can_switch_over = any(policy.is_promotable(name) for name in nodes if name != primary)
        steps = plan_rolling_restart(primary, nodes, due, can_switch_over=can_switch_over)
        for step in steps:
            if step.method is RestartMethod.SWITCHOVER and await _has_unlogged_relations(cluster, step.node, progress):
                steps = plan_rolling_restart(primary, nodes, due, can_switch_over=False)
        progress("checking that the nodes can be restarted")
        await _check_steps(cluster, steps, force=force)
        if dry_run:
            for step in steps:
                await _report_sessions(cluster, step, progress)
            return steps
        if started_at is None and not only_pending:
            data = procedure.data | {"started_at": {name: status.started_at for name, status in nodes.items()}}
            await procedure.update(data=data, resume_command=initial.resume_command)
        await procedure.run(build_restart_steps(cluster, steps, progress, force=force, drain=drain))
        if started_at is None or not only_pending:  # --pending does not complete a restart of all nodes
            await procedure.finish()
    for name, status in (await read_config(cluster)).nodes.items():
        if status is not None and status.pending_restart:
            raise HoldfastError(
                f"{name} still needs a restart for {', '.join(status.pending_restart)}. A standby keeps the primary's "
                "higher limits: compare the nodes with `holdfast config show`, and run the command again"
            )
    return steps


async def _has_unlogged_relations(cluster: ClusterClient, primary: str, progress: Progress) -> bool:
    policy = await cluster.read_policy()
    names = list(filterfalse(policy.is_disposable, await fetch_unlogged_relations(cluster.agent_client(primary))))
    if names:
        progress(
            f"{primary} restarts in place, because a switchover would empty unlogged tables: {format_names(names)}"
        )
    return bool(names)


def build_restart_steps(
    cluster: ClusterClient, steps: list[RestartStep], progress: Progress, *, force: bool, drain: DrainOptions
) -> list[ProcedureStep]:
    """Return a plan as steps of a procedure. None counts as done, because every attempt makes a new plan."""

    async def is_done() -> bool:
        return False

    restart = partial(_run_step, cluster, steps=steps, progress=progress, force=force, drain=drain)
    return [ProcedureStep(f"restart {step.node}", str(step), partial(restart, step), is_done=is_done) for step in steps]


async def abort_rolling_restart(cluster: ClusterClient, progress: Progress, *, dry_run: bool = False) -> None:
    """Forget an interrupted rolling restart, so that the next one includes all nodes. Raises `HoldfastError`."""
    await require_operator_right(cluster)
    async with open_procedure(cluster, ROLLING_RESTART, progress, dry_run=dry_run) as procedure:
        if procedure.is_new:
            raise HoldfastError("nothing to abort: no rolling restart is unfinished")
        await procedure.abort([])


async def restart_agents(
    cluster: ClusterClient,
    progress: Progress,
    *,
    node: str | None = None,
    if_member: bool = False,
    dry_run: bool = False,
) -> list[RestartStep]:
    """Re-execute one agent or witness, or all in turn with the primary's last. Raises `HoldfastError`.

    PostgreSQL keeps running, so repeating the call after an interruption does no harm. With ``if_member``, a ``node``
    that is no member gives no steps instead of an error.
    """
    voters = (*cluster.witnesses, *cluster.nodes)
    if node is not None and node not in voters:
        if if_member:
            return []
        raise ConfigurationError(f"there is no node {node}; the nodes and witnesses are {', '.join(voters)}")
    state = await cluster.read_cluster_state()
    primary = None if state is None else state.committed.leader.node
    names = sorted(voters, key=lambda name: name == primary) if node is None else [node]
    steps = [RestartStep(name, RestartMethod.AGENT) for name in names]
    progress("checking that the installed version of Holdfast would start")
    await asyncio.gather(*(_request_restart(cluster, name, _AGENT_PATH, dry_run=True) for name in names))
    for number, step in enumerate([] if dry_run else steps, 1):
        progress(f"step {number} of {len(steps)}: {step}")
        await record_audit_event(cluster, "restart.requested", node=step.node, method=step.method.value)
        await _request_restart(cluster, step.node, _AGENT_PATH, dry_run=False)
        await _wait_for_new_agent(cluster, step.node)
        progress(f"{step.node} runs Holdfast {(await cluster.agent_client(step.node).fetch_report()).version}")
    return steps


async def _wait_for_new_agent(cluster: ClusterClient, node: str) -> None:
    """Wait until the agent would accept another restart, which the old process no longer does."""
    timeout_ms = cluster.timeouts.local_start_timeout_ms

    async def is_ready() -> bool:
        return (await cluster.agent_client(node).submit(_AGENT_PATH, {"dry_run": True}, timeout_ms)).ok

    if not await _poll_while_progressing(cluster, node, is_ready):
        raise HoldfastError(
            f"the agent of {node} has not become ready, so no further agent is restarted: "
            "check its log and `holdfast status`"
        )


async def _wait_for_all_nodes(cluster: ClusterClient, progress: Progress) -> Mapping[str, NodeConfigStatus]:
    """Return each node's status once it has the current configuration. An interrupted step may still be running."""
    snapshot = await read_config(cluster)
    for name, status in snapshot.nodes.items():
        if status is None:
            raise HoldfastError(f"cannot restart the cluster: the agent of {name} does not respond; start it first")
    for name in cluster.nodes:
        await _wait_until_serving(cluster, name, None, progress)
    nodes = {}
    for name, status in (await wait_until_applied(cluster, snapshot.config)).items():
        if status is None or status.started_at is None or not has_applied(status, snapshot.config):
            raise HoldfastError(f"{name} has not applied the current configuration: see `holdfast config show`")
        nodes[name] = status
    return nodes


async def _require_serving(cluster: ClusterClient) -> ClusterState:
    state = await cluster.read_cluster_state()
    if state is None or state.upstream_node is None:
        await cluster.require_primary_region("restart")
        raise HoldfastError("cannot restart: there is no primary; see `holdfast status`")
    return state


async def _find_primary(cluster: ClusterClient) -> str | None:
    """Return the primary, or None in a standby region."""
    state = await _require_serving(cluster)
    return None if state.leader is None else state.leader.node


async def _find_relay(cluster: ClusterClient) -> str | None:
    """Return the relay of a standby region. Raises `HoldfastError` if the region is fenced."""
    state = await cluster.read_cluster_state()
    return None if state is None or state.relay is None else (await _require_serving(cluster)).relay


async def _check_steps(cluster: ClusterClient, steps: list[RestartStep], *, force: bool) -> None:
    """Raise `HoldfastError` if a step would be refused, or a server would not start again."""
    for step in steps:
        if step.method is RestartMethod.STANDBY and not force:
            await _check_quorum(cluster, step.node)
    await asyncio.gather(*(_request_restart(cluster, node, dry_run=True) for node in {step.node for step in steps}))


async def _check_quorum(cluster: ClusterClient, node: str) -> None:
    quorum = (await _require_serving(cluster)).committed.quorum
    reports = await cluster.fetch_voter_reports()
    streaming = [r.member for r in reports.values() if r is not None and r.member is not None and is_receiving(r)]
    if is_needed_by_quorum(node, quorum, streaming):
        remedy = "Restore another standby" if len(cluster.nodes) > 2 else "Add a third node"
        raise HoldfastError(
            f"cannot restart {node}: too few other standbys stream to confirm commits ({quorum}). "
            f"{remedy}, or let commits wait during the restart with `holdfast node restart {node} --force` or "
            "`holdfast restart --rolling --force`"
        )


async def _request_restart(
    cluster: ClusterClient, node: str, path: str = "/restart", drain: DrainOptions = DEFAULT_DRAIN, **body: object
) -> list[str]:
    """Return a line for each piece of work that remained after the drain."""
    timeout_ms = cluster.timeouts.local_start_timeout_ms + (drain.max_duration_ms if "role" in body else 0)
    try:
        reply = await cluster.agent_client(node).submit(path, body | drain.to_body(), timeout_ms)
    except AgentUnavailableError as error:
        raise HoldfastError(f"cannot restart {node}: its agent does not respond ({error})") from error
    if not reply.ok:
        raise HoldfastError(f"cannot restart {node}: {reply.message}")
    return reply.message.splitlines()[1:]


async def _report_sessions(cluster: ClusterClient, step: RestartStep, progress: Progress) -> None:
    is_switchover = step.method is RestartMethod.SWITCHOVER
    await report_sessions(cluster.agent_client(step.node), step.node, progress, is_switchover=is_switchover)


async def _run_step(
    cluster: ClusterClient,
    step: RestartStep,
    steps: list[RestartStep],
    progress: Progress,
    *,
    force: bool,
    drain: DrainOptions,
) -> None:
    is_standby = step.method is RestartMethod.STANDBY
    if (await _find_primary(cluster) == step.node) is is_standby:
        raise HoldfastError("the primary has changed: check `holdfast status`, and run the command again")
    before = await cluster.agent_client(step.node).fetch_config_status()
    if is_standby and not force:
        await _check_quorum(cluster, step.node)
    await record_audit_event(cluster, "restart.requested", node=step.node, method=step.method.value)
    if step.method is RestartMethod.SWITCHOVER:
        await wait_for_switchover_target(cluster)
        progress(await switch_over(cluster, None, drain=drain, progress=progress))
    else:
        await _report_sessions(cluster, step, progress)
        role = "standby" if is_standby else "primary"
        for notice in await _request_restart(cluster, step.node, drain=drain, role=role):
            progress(notice)
    streaming = [] if is_standby else [s.node for s in steps if s.node != step.node]
    status = await _wait_until_serving(cluster, step.node, before.started_at, progress)
    for other in dict.fromkeys(streaming):  # a standby learns of lower limits by replaying the primary's WAL
        await _wait_until_serving(cluster, other, None, progress)
    pending = f"; still pending: {', '.join(status.pending_restart)}" if status.pending_restart else ""
    progress(f"{step.node} runs PostgreSQL {status.server_version}{pending}")


async def wait_for_switchover_target(cluster: ClusterClient) -> None:
    """Give the primary's agent time to see that the last standby is back. The switchover reports a lasting refusal."""

    async def is_eligible() -> bool:
        with contextlib.suppress(HoldfastError):
            return bool(await dry_run_switchover(cluster, None))
        return False

    await _poll(cluster, is_eligible, Timeouts.config_check_timeout_ms)


async def _wait_until_serving(
    cluster: ClusterClient, node: str, old_start: str | None, progress: Progress
) -> NodeConfigStatus:
    """Wait until a postmaster other than the one of ``old_start`` accepts writes, or has caught up as a standby."""
    target_lsn: int | None = None
    start_failures = StartFailureWatch(node)

    async def is_serving() -> bool:
        nonlocal target_lsn
        if (await cluster.agent_client(node).fetch_config_status()).started_at in (None, old_start):
            start_failures.observe((await cluster.agent_client(node).fetch_report()).findings)
            return False
        state = await cluster.read_cluster_state()
        primary = await cluster.find_serving_primary()
        if state is not None and state.relay is not None:
            own, source = [await cluster.agent_client(name).fetch_report() for name in (node, state.relay)]
            target_lsn = target_lsn or source.replay_lsn
            return (own.replay_lsn or 0) >= (target_lsn or 0) and await cluster.agent_client(node).is_replica()
        if state is None or primary is None or state.switchover_target is not None:
            return False
        if primary == node:
            return True
        own, source = [await cluster.agent_client(name).fetch_report() for name in (node, primary)]
        sender = next((r for r in source.replicas if r.member == own.member and r.state == "streaming"), None)
        if sender is None or source.position is None or not is_receiving(own):
            return False
        target_lsn = target_lsn or source.position.lsn
        return (
            (own.replay_lsn or 0) >= target_lsn
            and source.position.lsn - (sender.flush_lsn or 0) <= CATCH_UP_BYTES
            and has_regained_quorum_place(await cluster.read_policy(), state, node, own.member)
        )

    first_ms = 2000
    if not await _poll(cluster, is_serving, first_ms):
        progress(f"waiting for {node} to serve")
        if not await _poll_while_progressing(cluster, node, is_serving):
            raise HoldfastError(
                f"{node} has not begun to serve, so no further node is restarted: "
                "check `holdfast status`, and run the command again to continue"
            )
    return await cluster.agent_client(node).fetch_config_status()


async def _poll_while_progressing(cluster: ClusterClient, node: str, condition: Callable[[], Awaitable[bool]]) -> bool:
    with contextlib.suppress(TimeoutError):
        async with timeout_when_stalled(cluster, node):
            return await _poll(cluster, condition, math.inf)
    return False


async def _poll(cluster: ClusterClient, condition: Callable[[], Awaitable[bool]], timeout_ms: float) -> bool:
    async def is_met() -> bool:
        with contextlib.suppress(AgentUnavailableError, DcsUnavailableError):
            return await condition()
        return False

    return bool(await Wait(timeout_ms / 1000).until(is_met))
