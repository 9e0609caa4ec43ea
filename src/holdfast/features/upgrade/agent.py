"""An upgrade in place, during which the HA loop leaves the server and its data directory alone."""

from __future__ import annotations

from holdfast.agent.assembly import NodeAssembly
from holdfast.core.config.settings import NodeSettings
from holdfast.features.upgrade.in_place.service import UpgradeService, build_routes, recover_directory


async def recover(settings: NodeSettings) -> None:
    await recover_directory(settings)


def install(node: NodeAssembly) -> None:
    upgrades = UpgradeService(node.agent, node.server, node.token)
    node.services.append(upgrades.run)
    node.routes += build_routes(upgrades)
    node.hooks.is_upgrading = lambda: upgrades.is_upgrading
    node.hooks.describe_upgrade = upgrades.describe_progress
    node.hooks.state_listeners.append(upgrades.on_state_changed)
