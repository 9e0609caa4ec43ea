"""The newest sessions of each node, so that a slow node neither delays the others nor disappears from the console."""

import asyncio
import time
from dataclasses import asdict
from typing import Any

from holdfast.api.client import ClusterClient
from holdfast.features.console.timeouts import CONSOLE_RETENTION_S
from holdfast.features.monitoring.operations import merge_sessions, read_current_sessions
from holdfast.features.monitoring.types import CurrentSessions

CONSOLE_NODE_WAIT_S = 1.0
"""Time for which the console waits for a node's sessions before it shows that node's earlier ones."""


class LatestSessions:
    """At most one request to each node, which continues between the calls of `read`."""

    def __init__(self) -> None:
        self._requests: dict[str, asyncio.Task[None]] = {}
        self._answers: dict[str, tuple[float, CurrentSessions]] = {}
        self._problems: dict[str, str] = {}

    async def read(self, cluster: ClusterClient) -> dict[str, Any]:
        """Return the fields of `CurrentSessions`, and ``ages_s`` by node for the answers to earlier calls.

        Each node without a current answer is in ``problems``.
        """
        started_s = time.monotonic()
        for node in cluster.nodes:
            if node not in self._requests or self._requests[node].done():
                self._requests[node] = asyncio.create_task(self._ask(cluster, node))
        if cluster.nodes:
            await asyncio.wait([self._requests[node] for node in cluster.nodes], timeout=CONSOLE_NODE_WAIT_S)
        shown = []
        problems = {}
        ages_s = {}
        for node in cluster.nodes:
            if self._requests[node].done():
                self._requests[node].result()  # raises `ConfigurationError` for a refused token
            asked_s, answer = self._answers.get(node, (float("-inf"), None))
            if asked_s < started_s:
                problems[node] = self._problems.get(node, "the agent is slow to respond")
            if answer is None or started_s - asked_s > CONSOLE_RETENTION_S:
                continue
            shown.append(answer)
            if node in problems:
                ages_s[node] = time.monotonic() - asked_s
        return asdict(merge_sessions(shown, problems)) | {"ages_s": ages_s}

    async def _ask(self, cluster: ClusterClient, node: str) -> None:
        asked_s = time.monotonic()
        answer = await read_current_sessions(cluster, node)
        if answer.problems:
            self._problems[node] = answer.problems[node]
        else:
            self._problems.pop(node, None)
            self._answers[node] = (asked_s, answer)
