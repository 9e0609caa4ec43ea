"""Queries on the proxy's HTTP API. They raise `HoldfastError` if the proxy does not respond."""

from __future__ import annotations

import json
from typing import Any

from holdfast.api.client import ClusterClient
from holdfast.model.errors import HoldfastError


async def read_admission(cluster: ClusterClient) -> dict[str, Any]:
    """Return the state of admission control by port (``write``, ``read``)."""
    admission: dict[str, Any] = (await read_proxy_status(cluster))["admission"]
    return admission


async def read_proxy_status(cluster: ClusterClient) -> dict[str, Any]:
    from aiohttp import ClientError

    try:
        async with cluster.http().get(f"{cluster.proxy_url}/status") as response:
            status: dict[str, Any] = await response.json(content_type=None)
    except (ClientError, TimeoutError, OSError, json.JSONDecodeError) as error:
        raise HoldfastError(
            f"the proxy of {cluster.description.location} does not respond ({error}): check `holdfast status`"
        ) from error
    return status
