"""The first response, which restricts writes before a full disk or a lagging standby prevents a failover."""

from functools import partial

from holdfast.agent.assembly import NodeAssembly
from holdfast.features.monitoring.doctor import service as doctor
from holdfast.features.monitoring.response.service import FirstResponder, build_route


def install(node: NodeAssembly) -> None:
    agent = node.agent
    report = partial(agent.findings.replace, "first response")
    responder = FirstResponder(agent, node.instance, lambda: agent.observation, agent.build_report, report)
    node.services.append(responder.run)
    node.routes.append(build_route(responder))
    node.routes.append(doctor.build_route(agent.settings))  # its facts help to find out why the other process hangs
    node.metrics.append(responder.render_metrics)
    node.hooks.get_write_restriction = responder.get_write_restriction
    node.hooks.is_short_of_resources = responder.pauses_background_work
