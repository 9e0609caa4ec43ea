"""The change on a canary, which a promotion must remove first. The command observes and decides."""

from holdfast.agent.assembly import NodeAssembly
from holdfast.features.canary.service import AgentControls, TrialService, build_route


def install(node: NodeAssembly) -> None:
    configuration = node.configuration
    set_policy = node.agent.control.set_policy
    controls = AgentControls(configuration.check, configuration.read_status, node.restart_standby, set_policy)
    trials = TrialService(node.agent, node.instance, controls)
    node.services.append(trials.run)
    node.routes.append(build_route(trials))
