"""An upgrade in place, which takes the server from the HA loop, and the fence that decides whether it is writable."""

from holdfast.agent.assembly import NodeAssembly
from holdfast.core.config.settings import NodeSettings
from holdfast.features.upgrade.in_place.service import UpgradeService, build_routes, recover_directory
from holdfast.features.upgrade.service import FenceService


async def prepare(settings: NodeSettings) -> None:
    await recover_directory(settings)


def install(node: NodeAssembly) -> None:
    upgrades = UpgradeService(node.agent, node.server, node.token)
    node.services += [upgrades.run, FenceService(node.agent, node.instance).run]
    node.routes += build_routes(upgrades)
    node.hooks.is_upgrading = lambda: upgrades.is_upgrading
    node.hooks.describe_upgrade = upgrades.describe_progress
    node.hooks.state_listeners.append(upgrades.on_state_changed)
