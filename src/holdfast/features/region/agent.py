"""The lag and the configuration of the other region, which a promotion of this one depends on."""

from holdfast.agent.assembly import NodeAssembly
from holdfast.features.region.config_copier import RegionConfigCopier
from holdfast.features.region.lag_monitor import RegionLagMonitor


def install(node: NodeAssembly) -> None:
    lag = RegionLagMonitor(node.agent, node.instance)
    node.services += [lag.run, RegionConfigCopier(node.agent, node.instance, node.token).run]
    node.hooks.report_extenders.append(lag.extend_report)
