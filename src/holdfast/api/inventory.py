"""Requests for the inventory of a node's server. They raise `HoldfastError`.

The inventory lists the objects that procedures treat specially, such as extensions, tablespaces and unlogged tables.
"""

import json
from collections.abc import Mapping
from dataclasses import asdict, dataclass
from typing import Final

from holdfast.api.agent_client import AgentClient
from holdfast.core.model.errors import PostgresError
from holdfast.core.model.inventory import Inventory
from holdfast.core.model.json_record import JsonRecord

INVENTORY_REQUEST_TIMEOUT_MS = 600_000
"""Time for listing the objects of all databases of a server."""


INVENTORY_PATH: Final = "/inventory"
UNLOGGED_PATH: Final = "/inventory/unlogged"
HOST_CHECK_PATH: Final = "/inventory/check"


@dataclass(frozen=True, slots=True)
class HostRequirements(JsonRecord):
    """The extensions and the tablespace locations that a copy of a server needs on its host."""

    extensions: list[str]
    locations: list[str]
    major: int | None = None
    """The server's version of PostgreSQL. Default: that which the node uses now."""


@dataclass(frozen=True, slots=True)
class HostCheck(JsonRecord):
    """The `HostRequirements` that a host does not meet. ``problems`` include a hint."""

    missing_extensions: list[str]
    problems: list[str]
    major: int | None = None
    """The version of PostgreSQL whose extensions were checked."""


async def fetch_inventory(agent: AgentClient) -> Inventory:
    return await agent.call("GET", INVENTORY_PATH, Inventory.from_json, PostgresError, INVENTORY_REQUEST_TIMEOUT_MS)


async def fetch_unlogged_relations(agent: AgentClient) -> list[str]:
    """See `holdfast.postgres.inventory.list_unlogged_relations`."""
    names: list[str] = await agent.call("GET", UNLOGGED_PATH, json.loads, PostgresError, INVENTORY_REQUEST_TIMEOUT_MS)
    return names


async def check_new_nodes(source: AgentClient, nodes: Mapping[str, AgentClient]) -> list[str]:
    """Return the reasons, each with its fix, why ``nodes`` could not serve a copy of the server of ``source``."""
    inventory = await fetch_inventory(source)
    extensions = sorted(inventory.extensions)
    locations = [tablespace.location for tablespace in inventory.tablespaces if not tablespace.is_in_place]
    # An extension that the source's installation lacks too is installed in some other way, or needs no files.
    own = await _check_host(source, HostRequirements(extensions, []))
    needed = [name for name in extensions if name not in own.missing_extensions]
    requirements = HostRequirements(needed, locations, own.major)
    reasons = []
    for node, agent in nodes.items():
        check = await _check_host(agent, requirements)
        reasons += [f'{node} lacks extension "{name}": install it on that host' for name in check.missing_extensions]
        reasons += [f"on {node}, {problem}" for problem in check.problems]
    return reasons


async def find_missing_extensions(agent: AgentClient, extensions: list[str]) -> list[str]:
    """Return those of ``extensions`` that are not installed on the host of ``agent``."""
    return (await _check_host(agent, HostRequirements(extensions, []))).missing_extensions


async def _check_host(agent: AgentClient, requirements: HostRequirements) -> HostCheck:
    body = asdict(requirements)
    timeout_ms = INVENTORY_REQUEST_TIMEOUT_MS
    return await agent.call("POST", HOST_CHECK_PATH, HostCheck.from_json, PostgresError, timeout_ms, body=body)
