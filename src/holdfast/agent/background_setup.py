"""Assembly of the background process, which imports its services only after it has been forked."""

import os
from collections.abc import Awaitable
from functools import partial
from typing import Final

from aiohttp import web

import holdfast
from holdfast.agent.assembly import BackgroundAssembly, NodeAssembly
from holdfast.agent.background.child import BackgroundServices, run_child
from holdfast.agent.background.context import BackgroundContext
from holdfast.agent.background.interface import AgentState, Role, ServerAccess
from holdfast.agent.background.process import BackgroundProcess
from holdfast.agent.inventory_routes import build_inventory_routes
from holdfast.api.service import bind_remaining_routes, build_error_response
from holdfast.core.config.timeouts import BackgroundTimeouts
from holdfast.core.features import import_parts
from holdfast.core.model.errors import HoldfastError
from holdfast.core.model.findings import Finding, Severity
from holdfast.system import memory
from holdfast.system.security.tokens import Tokens

_REPLACED: Final = Finding(
    "background_unresponsive",
    Severity.WARNING,
    "the agent's background process cannot start its services",
    "Holdfast was reinstalled after the agent had started. Backups, limits of traffic classes and checks have stopped. "
    "Failover and WAL archiving are not affected.",
    "Run `holdfast restart --rolling --agents`.",
)


def _identify_installation() -> tuple[int, int] | None:
    """Return a value that changes when a package manager replaces Holdfast's files."""
    try:
        status = os.stat(holdfast.__file__)
    except OSError:
        return None
    return status.st_ino, status.st_mtime_ns


_LOADED_INSTALLATION: Final = _identify_installation()


def create_background_process(node: NodeAssembly) -> BackgroundProcess:
    """Add the agent's side of the process to ``node``, and return it."""
    agent = node.agent

    def execute(request: object) -> Awaitable[object]:
        return node.calls[type(request)](request)

    timeouts = BackgroundTimeouts()
    main = partial(run_child, agent.settings, partial(create_services, node.token), timeouts)
    process = BackgroundProcess(main, partial(_build_state, node), execute, agent.event_log, agent.findings, timeouts)
    node.services.append(process.run)
    node.metrics.append(process.render_metrics)
    node.routes += [route._replace(handler=process.forward) for route in build_inventory_routes(None)]
    node.hooks.report_extenders.append(process.extend_report)
    node.hooks.state_listeners.append(process.on_state_changed)
    return process


def _build_state(node: NodeAssembly) -> AgentState:
    agent = node.agent
    state = agent.control.cluster_state
    role = Role(
        serves_writes=agent.serves_writes(),
        serves_reads=agent.serves_reads(),
        enforces_limits=agent.enforces_limits(),
        is_policy_current=agent.is_policy_current,
        is_upstream=state is not None and state.upstream_node == agent.settings.node.name,
        is_unused=agent.pacer.is_idle and not agent.pacer.has_clients,
    )
    return AgentState(
        epoch=agent.epoch,
        role=role,
        policy=agent.policy,
        topology=node.get_topology(),
        nodes=tuple(agent.dcs_cache.nodes.values()),
        leader=agent.find_leader_record(),
        server=ServerAccess.from_instance(node.instance),
        is_short_of_resources=node.hooks.is_short_of_resources(),
        cluster_state=state,
        shared={kind: get_value() for kind, get_value in node.shared.items()},
    )


def create_services(token: Tokens, context: BackgroundContext) -> BackgroundServices:
    """Import the features' services, and create them. This runs in the child."""
    process = BackgroundAssembly(token=token, get_topology=lambda: context.state.topology, context=context)
    process.routes += build_inventory_routes(context.instance)
    # Services of another version must not run on the core that the child has inherited.
    features = import_parts("background") if _is_installation_unchanged() else ()
    if _is_installation_unchanged():
        memory.finish_imports()
        for feature in features:
            feature.install(process)
    else:
        context.replace_findings("installation", [_REPLACED])
        process.routes += bind_remaining_routes(process.routes, _refuse_after_replacement)

    def build_report() -> dict[str, object]:
        return {name: get_value() for name, get_value in process.report_fields.items()}

    return BackgroundServices(process.services, process.routes, process.render_metrics, build_report)


def _is_installation_unchanged() -> bool:
    return _identify_installation() == _LOADED_INSTALLATION


async def _refuse_after_replacement(request: web.Request) -> web.Response:
    return build_error_response(HoldfastError(str(_REPLACED)))
