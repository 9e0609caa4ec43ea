"""The activity history and the current sessions of all nodes. A refused token raises `ConfigurationError`."""

import asyncio
import time
from collections.abc import Callable, Mapping, Sequence
from concurrent.futures import ThreadPoolExecutor
from dataclasses import asdict, replace
from typing import TYPE_CHECKING, Final

from holdfast.api.agent_client import AgentUnavailableError
from holdfast.api.client import ClusterClient
from holdfast.api.requests import build_requester_headers
from holdfast.core.model.errors import ConfigurationError, HoldfastError
from holdfast.features.monitoring.activity.history import REPORT_ROWS_MAX, build_report, choose_steps
from holdfast.features.monitoring.activity.store import decode_slots
from holdfast.features.monitoring.activity.types import (
    HISTORY_PATH,
    SESSIONS_PATH,
    STOP_PATH,
    ActivityReport,
    CurrentSessions,
    StopRequest,
)
from holdfast.features.monitoring.timeouts import ACTIVITY_REQUEST_TIMEOUT_MS

if TYPE_CHECKING:
    from holdfast.cluster.failover_history import FailoverHistory

BEFORE_INCIDENT_S: Final = 600
_REPORT_THREAD: Final = ThreadPoolExecutor(1, "activity-report")
"""One thread, so that the console's viewers neither multiply the decoded intervals nor delay its status."""


async def read_activity(cluster: ClusterClient, since_s: int, until_s: int, node: str | None = None) -> ActivityReport:
    """Report on a period in Unix seconds. Raises `ConfigurationError` for an invalid period or node.

    All agents are asked even for one ``node``, because the standbys have copies of the primary's history.
    """
    nodes = _select_nodes(cluster, node)
    now_s = int(time.time())
    steps = choose_steps(since_s, until_s, now_s)
    query = {"since_s": str(steps.start), "until_s": str(steps.stop), "step_s": str(steps.step)}
    bodies, problems = await _ask_agents(cluster, cluster.nodes, HISTORY_PATH, bytes, query)
    slots = b""
    for name, body in bodies.items():
        problem, _, stored = body.partition(b"\n")
        slots += stored
        if problem:
            problems[name] = problem.decode(errors="replace")
    intervals = (interval for interval in decode_slots(slots) if node in (None, interval.node))
    report = await asyncio.wrap_future(_REPORT_THREAD.submit(build_report, intervals, nodes, steps, now_s))
    return replace(report, problems={name: problems[name] for name in nodes if name in problems})


async def read_activity_before(cluster: ClusterClient, history: FailoverHistory) -> ActivityReport | None:
    """Report on the minutes before an incident. Return None if they are no longer kept, or may not be read."""
    since_s = int(history.began_at_ms / 1000) - BEFORE_INCIDENT_S
    # An incident begins with the first sign of trouble, after which the primary may have served for some time.
    until_s = int((history.began_at_ms + (history.opened_ms or 0)) / 1000) + 1
    try:
        return await read_activity(cluster, since_s, until_s)
    except ConfigurationError:
        return None


async def read_current_sessions(cluster: ClusterClient, node: str | None = None) -> CurrentSessions:
    answers, problems = await _ask_agents(
        cluster, _select_nodes(cluster, node), SESSIONS_PATH, CurrentSessions.from_json
    )
    return merge_sessions(list(answers.values()), problems)


def merge_sessions(answers: Sequence[CurrentSessions], problems: dict[str, str]) -> CurrentSessions:
    """Combine the answers of several nodes, with the longest queues and the oldest transactions first."""
    queues = sorted((queue for answer in answers for queue in answer.queues), key=lambda q: -q.waiting)
    oldest = sorted((s for answer in answers for s in answer.oldest), key=lambda s: -s.transaction_ms)
    return CurrentSessions(tuple(queues), tuple(oldest[:REPORT_ROWS_MAX]), problems)


async def stop_session(cluster: ClusterClient, request: StopRequest) -> str:
    """Send the request to the session's agent, and return its message. Raises `HoldfastError` if it is refused."""
    node, *rest = request.session.split(":")
    if node not in cluster.nodes or len(rest) != 2:
        raise ConfigurationError(
            f"{request.session!r} is not a session of this cluster: copy its ID from `holdfast traffic activity`"
        )
    agent = cluster.agent_client(node, build_requester_headers())
    try:
        reply = await agent.submit(STOP_PATH, asdict(request), ACTIVITY_REQUEST_TIMEOUT_MS)
    except AgentUnavailableError as error:
        raise AgentUnavailableError(
            f"the agent of {node} did not respond ({error}). Check the session with `holdfast traffic activity`"
        ) from error
    if not reply.ok:
        raise HoldfastError(reply.message)
    return reply.message


def _select_nodes(cluster: ClusterClient, node: str | None) -> Sequence[str]:
    if node is not None and node not in cluster.nodes:
        raise ConfigurationError(f"there is no node {node}: choose one of {', '.join(cluster.nodes)}")
    return cluster.nodes if node is None else (node,)


async def _ask_agents[T](
    cluster: ClusterClient,
    nodes: Sequence[str],
    path: str,
    parse: Callable[[bytes], T],
    query: Mapping[str, str] | None = None,
) -> tuple[dict[str, T], dict[str, str]]:
    """Return the answers and the errors, by node."""
    answers: dict[str, T] = {}
    problems: dict[str, str] = {}

    async def ask(node: str) -> None:
        try:
            agent = cluster.agent_client(node)
            answers[node] = await agent.call("GET", path, parse, HoldfastError, ACTIVITY_REQUEST_TIMEOUT_MS, query)
        except ConfigurationError:
            raise
        except AgentUnavailableError:
            problems[node] = "the agent is unreachable"
        except HoldfastError as error:
            problems[node] = str(error)

    await asyncio.gather(*map(ask, nodes))
    return answers, dict(sorted(problems.items()))
