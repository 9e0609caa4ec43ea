"""The console's data on a node."""

from holdfast.agent.assembly import BackgroundAssembly
from holdfast.api.collector import LocalCollector
from holdfast.features.console.collector import SECTIONS
from holdfast.features.console.service import ConsoleService


def install(process: BackgroundAssembly) -> None:
    settings = process.context.settings
    process.routes += ConsoleService(settings, process.get_topology, LocalCollector(settings, SECTIONS)).routes
