"""Assembly of an agent or a witness, which then runs until it is stopped or restarted."""

import asyncio
from collections.abc import Callable
from functools import partial

import structlog
from aiohttp import web

from holdfast.agent import config_service, node_services, startup
from holdfast.agent.assembly import Assembly, NodeAssembly, WitnessAssembly
from holdfast.agent.background_setup import create_background_process
from holdfast.agent.bootstrap_request import BootstrapRequest
from holdfast.agent.certificate_monitor import CertificateMonitor
from holdfast.agent.dcs_member_watchdog import DcsMemberWatchdog
from holdfast.agent.dependencies import AgentDependencies
from holdfast.agent.feature_hooks import FeatureHooks
from holdfast.agent.ha_loop import Agent
from holdfast.agent.health_checker import HealthChecker
from holdfast.agent.http_api import AgentApi
from holdfast.agent.persistent_state import IdGenerator, PersistentStateFile
from holdfast.agent.probes import HttpPeerClient, SqlProbe
from holdfast.agent.process_control import ProcessControl
from holdfast.agent.rehearsals import RehearsalService
from holdfast.agent.witness import Witness
from holdfast.agent.zones import ZoneService
from holdfast.api.service import (
    NotPrimaryError,
    ServiceRoute,
    bind_remaining_routes,
    build_error_response,
)
from holdfast.core.config.settings import ApiSettings, NodeSettings, WitnessSettings
from holdfast.core.features import import_parts
from holdfast.core.model.errors import HoldfastError
from holdfast.core.model.topology import AgentAddress, ClusterTopology
from holdfast.dcs.event_log import EventLog
from holdfast.dcs.interface import Dcs
from holdfast.postgres.server import Server
from holdfast.system import pacing, systemd
from holdfast.system.security.tokens import Tokens
from holdfast.system.services import Service

log = structlog.get_logger(__name__)


async def run_node(
    settings: NodeSettings, dcs: Dcs, read_settings: Callable[[], NodeSettings] | None = None, *, bootstrap: bool
) -> bool:
    """Run a node's agent, and return whether the process must be re-executed.

    ``bootstrap`` allows this node to create the cluster if none exists. ``read_settings`` reads the configuration file
    again. Raises `ConfigurationError` and `HostEnvironmentError`.
    """
    token = Tokens.from_file(settings.api.token_file, "api.token_file")
    features = import_parts("agent")
    await startup.require_finished_adoption(settings, dcs)
    for feature in features:
        if hasattr(feature, "prepare"):
            await feature.prepare(settings)

    server = startup.create_server(settings)
    dependencies = _create_dependencies(settings, dcs, token, server)
    request = BootstrapRequest(settings.node.state_dir)
    agent = Agent(settings, dependencies, bootstrap=bootstrap or request.exists)
    configuration = config_service.ConfigService(agent, server.instance)
    process = ProcessControl(agent, settings, read_settings, configuration)
    await agent.prepare()
    version = ".".join(map(str, server.instance.installation.version))
    log.info("agent.started", node=settings.node.name, postgresql=version)
    if not agent.promised_epoch:
        agent.event_log.record("agent.installed", 0)

    node = NodeAssembly(
        token=token,
        get_topology=_follow_topology(agent, settings),
        agent=agent,
        server=server,
        configuration=configuration,
        hooks=dependencies.features,
    )
    background = create_background_process(node)  # the first service, so that it is forked before others start threads
    node.services.append(partial(request.remove_when, lambda: agent.epoch > 0))
    _install_voter_services(node, process, dcs)
    node_services.install(node, read_settings)
    for feature in features:
        feature.install(node)
    node.routes += bind_remaining_routes(node.routes, background.forward)

    api = AgentApi(
        settings.api,
        token,
        agent,
        node.routes,
        events=agent.event_log.counts,
        clock=dcs.clock.tick,
        read_token=_load_read_token(settings.api),
        progress=server.commit_waits.sample,
        feature_metrics=node.render_metrics,
    )
    api.server.site = node.site
    api.server.prepare = background.prepare_page
    return await _run_until_stopped(process, api, *node.services)


def _create_dependencies(settings: NodeSettings, dcs: Dcs, token: Tokens, server: Server) -> AgentDependencies:
    instance = server.instance
    peer_client = HttpPeerClient(settings.timeouts, token, dcs.clock.observe, settings.tls)
    return AgentDependencies(
        server=server,
        dcs=dcs,
        peer_client=peer_client,
        sql_probe=SqlProbe(
            settings.postgres.replication_password_file, instance.configuration.tls.ca_file, server.roles.get_keys
        ),
        state_store=PersistentStateFile(
            settings.node.state_dir, instance.disk, settings.timeouts.agent_statement_timeout_ms
        ),
        event_log=EventLog(dcs, settings.node.name, settings.timeouts),
        id_generator=IdGenerator(),
        features=FeatureHooks(),
        access_control=server,
        region_client=peer_client.fetch_region,
    )


async def run_witness(
    settings: WitnessSettings, dcs: Dcs, read_settings: Callable[[], WitnessSettings] | None = None
) -> bool:
    """Run a witness; return whether to re-execute the process. Raises ConfigurationError and HostEnvironmentError."""
    token = Tokens.from_file(settings.api.token_file, "api.token_file")
    event_log = EventLog(dcs, settings.witness.name, settings.timeouts)
    client = HttpPeerClient(settings.timeouts, token, dcs.clock.observe, settings.tls)
    sql_probe = SqlProbe(settings.witness.replication_password_file, settings.tls.ca_file if settings.tls else None)
    hooks = FeatureHooks()
    witness = Witness(settings, dcs, client, sql_probe, event_log, hooks.extend_report)
    log.info("witness.started", name=settings.witness.name)

    process = ProcessControl(witness, settings, read_settings)
    assembly = assemble_witness(process, settings, token, dcs)
    rehearsals = RehearsalService(witness, settings, read_settings, dcs, token)
    hooks.report_extenders.append(rehearsals.extend_report)
    assembly.services.append(rehearsals.run)
    assembly.services.append(HealthChecker(settings, witness, dcs).run)
    assembly.services.append(CertificateMonitor(settings, witness.findings).run)

    api = AgentApi(
        settings.api,
        token,
        witness,
        assembly.routes,
        events=event_log.counts,
        clock=dcs.clock.tick,
        read_token=_load_read_token(settings.api),
        feature_metrics=assembly.render_metrics,
    )
    api.server.site = assembly.site
    return await _run_until_stopped(process, api, *assembly.services)


def assemble_witness(process: ProcessControl, settings: WitnessSettings, token: Tokens, dcs: Dcs) -> WitnessAssembly:
    """Return an assembly with all routes. A witness serves the same paths as a node, but refuses most requests."""
    assembly = WitnessAssembly(token=token, get_topology=_follow_topology(process.voter, settings), settings=settings)
    _install_voter_services(assembly, process, dcs)
    assembly.routes += node_services.build_witness_routes(settings.witness.name)
    for feature in import_parts("witness"):
        feature.install(assembly)
    assembly.routes += bind_remaining_routes(assembly.routes, _refuse_on_witness)
    return assembly


async def _refuse_on_witness(request: web.Request) -> web.Response:
    return build_error_response(NotPrimaryError("a witness has no PostgreSQL server: ask the agent of a node"))


def _install_voter_services(assembly: Assembly, process: ProcessControl, dcs: Dcs) -> None:
    """Add what nodes and witnesses have in common."""
    voter = process.voter
    settings = process.settings
    identity = settings.node if isinstance(settings, NodeSettings) else settings.witness

    def is_paused() -> bool:
        return voter.control.policy().paused

    async def handle_topology(request: web.Request) -> web.Response:
        return web.json_response(body=assembly.get_topology().to_json())

    assembly.services += [
        partial(systemd.feed_watchdog, is_paused),
        DcsMemberWatchdog(settings, dcs, is_paused).run,
        ZoneService(identity.name, identity.zone, voter.control, voter.findings, settings.timeouts).run,
    ]
    assembly.routes += [ServiceRoute("GET", "/topology", handle_topology), process.build_route()]


def _follow_topology(voter: Agent | Witness, settings: NodeSettings | WitnessSettings) -> Callable[[], ClusterTopology]:
    """Return a function that gives the cluster's processes from the voter's cache."""
    if isinstance(settings, NodeSettings):
        name = settings.node.name
        address = AgentAddress(settings.api.url, settings.postgres.port)
        itself = ClusterTopology(settings.cluster.name, nodes=(name,), addresses={name: address})
    else:
        name = settings.witness.name
        address = AgentAddress(settings.api.url)
        itself = ClusterTopology(settings.cluster.name, witnesses=(name,), addresses={name: address})
    configured = settings.cluster.to_topology().merge(itself)
    return lambda: voter.control.build_topology(configured)


async def _run_until_stopped(process: ProcessControl, api: AgentApi, *services: Service) -> bool:
    """Run the voter and optional ``services``, which are restarted if they fail. Return `should_reexecute`."""
    voter = process.voter
    pacing.current_pacer.set(voter.pacer if isinstance(voter, Agent) else None)
    await api.start()
    process.install_signal_handlers()
    systemd.notify_ready()
    try:
        async with asyncio.TaskGroup() as group:
            helper_tasks = [group.create_task(voter.services.run(service)) for service in services]
            try:
                await voter.run()
            finally:
                for helper in helper_tasks:
                    helper.cancel()
    except ExceptionGroup as group:
        error = _find_expected_error(group)
        if error is None:
            raise
        raise error from group
    finally:
        await api.stop()
    return process.should_reexecute


def _find_expected_error(group: BaseExceptionGroup[BaseException]) -> HoldfastError | None:
    """Return the first HoldfastError in a possibly nested exception group."""
    for error in group.exceptions:
        candidate = _find_expected_error(error) if isinstance(error, BaseExceptionGroup) else error
        if isinstance(candidate, HoldfastError):
            return candidate
    return None


def _load_read_token(api: ApiSettings) -> Tokens | None:
    return None if api.read_token_file is None else Tokens.from_file(api.read_token_file, "api.read_token_file")
