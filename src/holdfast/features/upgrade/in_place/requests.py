"""The client of ``POST /upgrade``, for the command and for the primary's agent."""

import json

from holdfast.api.agent_client import AgentClient
from holdfast.core.model.errors import HoldfastError
from holdfast.features.upgrade.in_place.types import UPGRADE_PATH, NodeUpgradeStatus, UpgradeRequest


async def send_upgrade_request(client: AgentClient, node: str, request: UpgradeRequest) -> NodeUpgradeStatus:
    """Wait for an operation without a timeout; the caller must watch the agent. Raises `HoldfastError`."""
    body = json.loads(request.to_json())
    try:
        return await client.call("POST", UPGRADE_PATH, NodeUpgradeStatus.from_json, HoldfastError, 0, body=body)
    except HoldfastError as error:
        raise HoldfastError(f"{node}: {error}") from error
