"""What a local cluster has captured of failed nodes: asked of every agent, read where it is."""

from __future__ import annotations

from pydantic import TypeAdapter, ValidationError

from holdfast.api.requests import build_auth_headers
from holdfast.model.capture import CaptureManifest
from holdfast.model.errors import ConfigurationError
from holdfast.sandbox.cluster import LocalCluster

_CAPTURES = TypeAdapter(tuple[CaptureManifest, ...])


async def read_captures(cluster: LocalCluster) -> tuple[list[CaptureManifest], list[str]]:
    """Every capture, oldest first, and the nodes whose agents do not answer."""
    from aiohttp import ClientError

    captures: list[CaptureManifest] = []
    unreachable: list[str] = []
    for name in cluster.nodes:
        try:
            async with cluster.http().get(
                f"{cluster.api_url(name)}/captures", headers=build_auth_headers(cluster)
            ) as response:
                captures += _CAPTURES.validate_json(await response.read())
        except (ClientError, TimeoutError, OSError, ValidationError):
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
