"""The check of a node before two regions are paired."""

from holdfast.agent.assembly import BackgroundAssembly
from holdfast.features.region.service import build_route


def install(process: BackgroundAssembly) -> None:
    process.routes.append(build_route(process.context.settings))
