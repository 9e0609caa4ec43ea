"""What a local cluster has captured of failed nodes: asked of every agent, read where it is."""

from __future__ import annotations

from holdfast.api.agent_client import AgentUnavailableError
from holdfast.api.client import ClusterClient
from holdfast.model.capture import CaptureManifest
from holdfast.model.errors import ConfigurationError


async def read_captures(cluster: ClusterClient) -> tuple[list[CaptureManifest], list[str]]:
    """Every capture, oldest first, and the nodes whose agents do not answer."""
    captures: list[CaptureManifest] = []
    unreachable: list[str] = []
    for name in cluster.nodes:
        try:
            captures += await cluster.agent_client(name).fetch_captures()
        except AgentUnavailableError:
            unreachable.append(name)
    return sorted(captures, key=lambda c: (c.started_at_ms, c.node)), unreachable


def select_capture(
    captures: list[CaptureManifest], unreachable: list[str], node: str | None, epoch: int | None
) -> CaptureManifest:
    """The newest capture that is meant; raises ConfigurationError, with what there is, if there is none."""
    matching = [c for c in captures if node in (None, c.node) and epoch in (None, c.epoch)]
    if matching:
        return matching[-1]
    choices = ", ".join(f"--node {c.node} --epoch {c.epoch}" for c in captures) or "none at all"
    unknown = f" ({', '.join(unreachable)} did not answer)" if unreachable else ""
    raise ConfigurationError(f"there is no such capture; there are {choices}{unknown}")
