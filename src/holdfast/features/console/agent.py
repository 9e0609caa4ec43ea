"""The console's static pages, which must load even while the background process does not respond."""

from holdfast.agent.assembly import NodeAssembly
from holdfast.features.console.site import build_site


def install(node: NodeAssembly) -> None:
    node.site = build_site(node.get_topology, node.agent.settings.api.scheme)
