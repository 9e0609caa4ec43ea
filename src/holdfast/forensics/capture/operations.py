"""Listing of captures through the agents' API."""

from __future__ import annotations

from holdfast.api.agent_client import AgentUnavailableError
from holdfast.api.client import ClusterClient
from holdfast.model.capture import CaptureManifest
from holdfast.model.errors import ConfigurationError


async def read_captures(cluster: ClusterClient) -> tuple[list[CaptureManifest], list[str]]:
    """Return all captures, oldest first, and the names of the unreachable agents."""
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
    """Return the newest matching capture. Raises `ConfigurationError` if there is none."""
    matching = [c for c in captures if node in (None, c.node) and epoch in (None, c.epoch)]
    if matching:
        return matching[-1]
    choices = ", ".join(f"--node {c.node} --epoch {c.epoch}" for c in captures) or "none"
    unknown = f" ({', '.join(unreachable)} did not respond)" if unreachable else ""
    raise ConfigurationError(f"no matching capture; available: {choices}{unknown}")
