"""Adding, removing and reinitializing nodes (docs/admin/membership.md). The agents do the work; commands only wait."""

import contextlib
import time
from collections.abc import Callable
from http import HTTPStatus

from holdfast.api.agent_client import AgentUnavailableError
from holdfast.api.client import ClusterClient
from holdfast.api.inventory import INVENTORY_REQUEST_TIMEOUT_MS, check_new_nodes
from holdfast.api.requests import build_requester_headers
from holdfast.cluster.components import redeclare_proxy, undeclare_proxy
from holdfast.cluster.dcs_members import change_members, describe_member_changes
from holdfast.core.config.timeouts import Timeouts
from holdfast.core.model.cluster_state import ClusterState, NodeChange, NodeOperation, NodeRecord
from holdfast.core.model.dcs_keys import DcsKeys
from holdfast.core.model.errors import ConfigurationError, DcsUnavailableError, HoldfastError, RefusalCode, RefusedError
from holdfast.core.model.node_report import NodeReport
from holdfast.core.model.server_view import ServerStatus
from holdfast.ha.health_checks import find_finding
from holdfast.ha.membership import NO_AGENT_MESSAGE
from holdfast.ha.repair_backoff import REPAIR_FAILING
from holdfast.ha.zones import ZoneRule
from holdfast.system.waiting import Wait

_QUORUM_WAIT_S = 5.0
"""Time for which a streaming node is expected to enter the quorum. The policy may keep it out."""
_RETRY_WAIT_S = 60
"""Time for which a failure that precedes the command is not reported, because the agent will try again."""


class NotAMemberError(ConfigurationError):
    """A request to remove or reinitialize a name that the cluster does not know."""


async def plan_node_change(cluster: ClusterClient, operation: NodeOperation, node: str) -> list[str]:
    """Return a summary followed by the steps, and change nothing. Raises `HoldfastError` if it would be refused."""
    await _check_name(cluster, operation, node)
    if await _needs_local_node(cluster, operation, node):
        return [
            f"add the node {node}",
            f"create {node} in {cluster.location}, and start its agent",
            "clone the primary or the relay",
        ]
    lines = await _submit(cluster, operation, node, dry_run=True)
    if operation is NodeOperation.ADD:
        await _check_new_host(cluster, node)
    elif operation is NodeOperation.REINIT:
        await _check_clone(cluster, node)
    return [*lines, *await describe_member_changes(cluster, operation, node)]


async def change_node(
    cluster: ClusterClient, operation: NodeOperation, node: str, progress: Callable[[str], None], *, wait: bool = True
) -> str:
    """Request a change, wait for it across failovers, and describe the result. Raises `HoldfastError`."""
    await _check_name(cluster, operation, node)
    is_starting = await _needs_local_node(cluster, operation, node)
    if is_starting:
        progress(f"starting the agent of {node}")
        cluster.start_node(node)
    was_voter = node in (*cluster.nodes, *cluster.witnesses)
    if operation is NodeOperation.ADD:
        await _submit(cluster, operation, node, dry_run=True, is_starting=is_starting)
        await _check_new_host(cluster, node)
    elif operation is NodeOperation.REINIT:
        await _submit(cluster, operation, node, dry_run=True)
        await _check_clone(cluster, node)
    summary, *_ = await _submit(cluster, operation, node, is_starting=is_starting)
    if operation is NodeOperation.REMOVE:
        await undeclare_proxy(cluster, node)  # now, while the node's address is still known
    if not wait:
        is_pending = bool(await describe_member_changes(cluster, operation, node))
        hint = "; run the command again without --no-wait to change the members of etcd" if is_pending else ""
        return f"accepted: {summary}{hint}"
    progress(summary)
    state, change = await _wait_for_completion(cluster, operation, node, progress)
    if (node in state.voters) is (operation is NodeOperation.REMOVE):
        raise _build_cancelled_error(operation, node)
    if operation is NodeOperation.REMOVE:
        await _submit(cluster, operation, node)  # returns once its address and policy entry are deleted
        await cluster.release_node(node)
        result = f"{node} is removed and its data is kept" if was_voter else f"{node} is no longer a member"
    elif node in state.witnesses:
        result = f"{node} is a witness"
    else:
        result = await _wait_for_streaming(cluster, node, change, progress)
    await change_members(cluster, operation, node, progress)
    await cluster.discover()
    if operation is NodeOperation.ADD:
        await redeclare_proxy(cluster, node)
    return f"{result}; the voters are {', '.join(state.voters)}"


async def _check_name(cluster: ClusterClient, operation: NodeOperation, node: str) -> None:
    """Raise `NotAMemberError` unless the node is a member or is to become one, or its removal is being repeated."""
    if operation is NodeOperation.ADD:
        return
    state = await cluster.read_cluster_state()
    if state is None:
        raise HoldfastError(f"cannot {operation.value} {node}: etcd has no cluster state: see `holdfast status`")
    if node in state.voters or (state.node_change is not None and state.node_change.node == node):
        return
    if operation is NodeOperation.REMOVE and any(
        event.kind in ("membership.requested", "membership.changed")
        and (event.detail.get("operation"), event.detail.get("node")) == (operation.value, node)
        for event in await cluster.events()
    ):
        return
    raise NotAMemberError(f"cannot {operation.value} {node}: it is not a member: name one of {', '.join(state.voters)}")


async def _check_new_host(cluster: ClusterClient, node: str) -> None:
    """Raise `HoldfastError` if a node that is not a member yet lacks an extension or a tablespace location."""
    state = await cluster.read_cluster_state()
    if state is None or node in state.voters:
        return
    entry = await cluster.dcs().get(DcsKeys(cluster.name).node(node))  # only members are in the topology
    if entry is None:
        raise HoldfastError(f"cannot add {node}: {NO_AGENT_MESSAGE.format(node=node)}")
    record = NodeRecord.from_json(entry.value)
    if not record.postgres_port:  # a witness
        return
    source = cluster.agent_client(state.upstream_node or state.committed.leader.node)
    if reasons := await check_new_nodes(source, {node: cluster.client_for(record.api_url, cluster.auth_headers)}):
        raise HoldfastError(f"cannot add {node}: {'; '.join(reasons)}")


async def _check_clone(cluster: ClusterClient, node: str) -> None:
    """Raise `HoldfastError` if the node knows that a copy would fail. It checks again before it begins."""
    body = {"operation": NodeOperation.REINIT.value, "node": node, "dry_run": True}
    with contextlib.suppress(AgentUnavailableError):
        reply = await cluster.agent_client(node).submit("/membership", body, INVENTORY_REQUEST_TIMEOUT_MS)
        if reply.code == RefusalCode.CANNOT_COPY:
            raise HoldfastError(f"cannot reinit {node}, which is left unchanged: {reply.message}")


async def _needs_local_node(cluster: ClusterClient, operation: NodeOperation, node: str) -> bool:
    """Return whether only the lack of an agent prevents the addition, and this client can start one."""
    if operation is not NodeOperation.ADD or not cluster.can_start_node(node):
        return False
    try:
        await _submit(cluster, operation, node, dry_run=True)
    except RefusedError as error:
        if error.code != RefusalCode.NO_AGENT:
            raise
        return True
    return False


async def _submit(
    cluster: ClusterClient, operation: NodeOperation, node: str, *, dry_run: bool = False, is_starting: bool = False
) -> list[str]:
    """Send the request to the primary or the relay; repeat it during a failover or while the node ``is_starting``."""
    body = {"operation": operation.value, "node": node, "dry_run": dry_run}
    if operation is NodeOperation.REMOVE:
        body["if_exists"] = True  # `_check_name` has accepted the name, and the removal may be complete
    patience_ms = cluster.timeouts.local_start_timeout_ms if is_starting else 3 * Timeouts().promotion_timeout_ms
    wait = Wait(patience_ms / 1000)
    while True:
        state = await cluster.read_cluster_state()
        reason = "no primary is serving: see `holdfast status`"
        if state is not None and state.upstream_node is None and state.no_primary_reason is not None:
            raise HoldfastError(f"cannot {operation.value} {node}: {state.no_primary_reason}")
        if state is not None and (upstream := state.upstream_node) is not None:
            try:
                agent = cluster.agent_client(upstream, build_requester_headers())
                reply = await agent.submit("/membership", body)
            except AgentUnavailableError as error:
                reason = (
                    f"the agent of the {_name_role(state)} {upstream} does not respond ({error}): run it again later"
                )
            else:
                if reply.ok:
                    return reply.message.splitlines()
                reason = reply.message
                is_transient = reply.code == RefusalCode.TRY_AGAIN or reply.status == HTTPStatus.SERVICE_UNAVAILABLE
                if not (is_starting or is_transient):
                    raise RefusedError(f"cannot {operation.value} {node}: {reason}", reply.code)
        if not await wait.pause():
            break
    raise HoldfastError(f"cannot {operation.value} {node}: {reason}")


def _name_role(state: ClusterState) -> str:
    return "primary" if state.relay is None else "relay"


def _build_cancelled_error(operation: NodeOperation, node: str) -> HoldfastError:
    return HoldfastError(
        f"the request to {operation.value} {node} was cancelled, by another request or because {node} became the "
        "primary: see `holdfast status` and `holdfast incident events`"
    )


async def _require_no_failed_clone(cluster: ClusterClient, node: str) -> None:
    """Raise `HoldfastError` if a clone of the node has failed since the latest request."""
    for event in reversed(await cluster.events()):
        if event.kind == "membership.requested":
            return
        if event.kind == "action.failed" and event.source == node and str(event.detail["action"]).endswith("Clone"):
            raise HoldfastError(f"could not reinit {node}, which keeps its files: {event.detail['error']}")


class _NodeWatcher:
    """A poller of the cluster state and of one node, which prints each new message once."""

    def __init__(self, cluster: ClusterClient, node: str, progress: Callable[[str], None]) -> None:
        self._cluster = cluster
        self._node = node
        self._progress = progress
        self._last_message = ""
        self._wait = Wait(None)
        self._first_report: NodeReport | None = None
        self._retry_wait = Wait.fixed(_RETRY_WAIT_S)

    def show(self, message: str) -> None:
        if message != self._last_message:
            self._last_message = message
            self._progress(message)

    async def read_state(self) -> ClusterState:
        """Return the cluster state once there is a primary or a relay."""
        while True:
            await self._wait.pause()
            try:
                state = await self._cluster.read_cluster_state()
            except DcsUnavailableError:
                self.show("waiting for the DCS")
                continue
            if state is not None and state.upstream_node is not None:
                return state
            self.show((state and state.no_primary_reason) or "waiting for a primary")

    async def is_paused(self) -> bool:
        try:
            return (await self._cluster.read_policy()).paused
        except DcsUnavailableError:
            return False

    async def is_first_standby(self, state: ClusterState) -> bool:
        """Return whether commits are still on the primary only, and become synchronous once the node has caught up."""
        if not state.has_sole_copy:
            return False
        try:
            policy = await self._cluster.read_policy()
        except DcsUnavailableError:
            return True
        is_excluded = ZoneRule(policy, state.data_nodes).excludes(state.committed.leader.node, self._node)
        return policy.is_promotable(self._node) and not is_excluded and (policy.synchronous_node_count or 1) == 1

    async def follow_node(self, *, is_reinit_pending: bool = False) -> NodeReport | None:
        """Show what the node is doing. Raises `HoldfastError` if it cannot proceed without the operator."""
        try:
            if self._node not in self._cluster.topology.addresses:
                await self._cluster.discover()
            report = await self._cluster.agent_client(self._node).fetch_report(Timeouts().probe_timeout_ms)
        except AgentUnavailableError, DcsUnavailableError:
            self.show(f"waiting for the agent of {self._node}")
            return None
        self._first_report = self._first_report or report
        failure = find_finding(report, {REPAIR_FAILING})
        if is_reinit_pending and report.member is not None:
            failure = None  # the failing repair may be the reason for the request
        problem = report.alarm or failure
        if problem is not None and not report.streaming and report.progress is None:
            # The finding counts the attempts, so an unchanged one precedes this command, and may have been corrected.
            # It also outlasts a successful start, until the standby has streamed for a while.
            has_recurred = failure not in self._first_report.findings and report.status is not ServerStatus.STANDBY
            if report.alarm or has_recurred or self._retry_wait.has_expired():
                raise HoldfastError(f"{self._node}: {problem} Run the command again to keep waiting")
            self.show(f"{self._node}: waiting for the agent to repeat an attempt that failed earlier")
            return report
        self.show(f"{self._node}: {report.progress or ('streaming' if report.streaming else report.status.value)}")
        return report


async def _wait_for_completion(
    cluster: ClusterClient, operation: NodeOperation, node: str, progress: Callable[[str], None]
) -> tuple[ClusterState, NodeChange | None]:
    """Return the first cluster state without the change, and the change if it was seen pending."""
    watcher = _NodeWatcher(cluster, node, progress)
    seen = None
    while True:
        state = await watcher.read_state()
        change = state.node_change
        if change is None or (change.operation, change.node) != (operation, node):
            return state, seen
        seen = change
        quorum = state.committed.quorum
        if await watcher.is_paused():
            watcher.show("waiting for `holdfast resume`: the cluster is paused")
        elif quorum.num_sync and any(map(change.retires, quorum.members)):
            watcher.show(f"waiting until the quorum {quorum} can do without {node}")
        elif operation is NodeOperation.REINIT:
            await watcher.follow_node(is_reinit_pending=True)
        else:
            watcher.show(f"waiting for the {_name_role(state)} to change the voters")


async def _wait_for_streaming(
    cluster: ClusterClient, node: str, change: NodeChange | None, progress: Callable[[str], None]
) -> str:
    watcher = _NodeWatcher(cluster, node, progress)
    streaming_since = None
    while True:
        state = await watcher.read_state()
        report = await watcher.follow_node()
        if node not in state.voters or (change is not None and report is not None and change.retires(report.member)):
            await _require_no_failed_clone(cluster, node)
            raise _build_cancelled_error(NodeOperation.ADD if change is None else change.operation, node)
        if state.committed.leader.node == node:
            return f"{node} is the {_name_role(state)}"
        if report is None or not report.streaming:
            streaming_since = None
            continue
        if state.relay is not None:
            return f"{node} streams from the relay {state.relay}"
        if await watcher.is_first_standby(state):
            continue
        if report.member in state.committed.quorum.members:
            return f"{node} streams from {state.committed.leader.node} and is in the quorum"
        streaming_since = streaming_since or time.monotonic()
        if time.monotonic() - streaming_since > _QUORUM_WAIT_S:
            return f"{node} streams from {state.committed.leader.node}, and is not in the quorum at present"
