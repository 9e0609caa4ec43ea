"""The copies of logical slots, which an election counts and a promotion checks."""

from functools import partial

from holdfast.agent.assembly import NodeAssembly
from holdfast.agent.probes import HttpPeerClient
from holdfast.features.cdc.service import SlotService, build_routes


def install(node: NodeAssembly) -> None:
    agent = node.agent
    client = HttpPeerClient(agent.settings.timeouts, node.token, tls=agent.settings.tls)
    report = partial(agent.findings.replace, "logical slots")
    slots = SlotService(agent, node.instance, client, lambda: agent.observation, report, node.restart_standby)
    node.services.append(slots.run)
    node.metrics.append(slots.render_metrics)
    node.routes += build_routes(slots)
    node.hooks.list_slots_not_ready = slots.list_not_ready
    node.hooks.count_ready_slots = slots.count_ready
    node.hooks.record_slot = slots.record
