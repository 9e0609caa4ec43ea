"""Assembly of an agent or a witness, which then runs until it is stopped or restarted."""

from __future__ import annotations

import asyncio
import os
from collections.abc import Callable, Coroutine
from functools import partial
from pathlib import Path
from typing import assert_never

import structlog
from aiohttp import web

from holdfast.accounting import service as outcome
from holdfast.agent import activity_route as activity
from holdfast.agent import config_service, lost_proxies, policy_copy
from holdfast.agent.backend_waits_route import build_backend_waits_route
from holdfast.agent.background import features as background_features
from holdfast.agent.background.child import run_child
from holdfast.agent.background.interface import AgentRequest, AgentState, Role, ServerAccess, SetDumping
from holdfast.agent.background.process import BackgroundProcess
from holdfast.agent.bootstrap_request import BootstrapRequest
from holdfast.agent.catalog_routes import build_catalog_routes
from holdfast.agent.certificate_monitor import CertificateMonitor
from holdfast.agent.crash_reporter import CrashReporter
from holdfast.agent.dcs_leader_service import DcsLeaderService
from holdfast.agent.dcs_member_watchdog import DcsMemberWatchdog
from holdfast.agent.dependencies import AgentDependencies
from holdfast.agent.durability_monitor import DurabilityMonitor
from holdfast.agent.feature_hooks import FeatureHooks
from holdfast.agent.ha_loop import Agent
from holdfast.agent.health_checker import HealthChecker
from holdfast.agent.http_api import AgentApi, serve_probes
from holdfast.agent.maintenance import UpkeepService
from holdfast.agent.peer_access import PeerAccessService
from holdfast.agent.persistent_state import RELEASED_FILE, STATE_FILE, IdGenerator, PersistentStateFile
from holdfast.agent.probation_memory import ProbationMemoryLimiter
from holdfast.agent.probes import HttpPeerClient, SqlProbe
from holdfast.agent.process_control import ProcessControl
from holdfast.agent.proxy_hosts import ProxyHostService
from holdfast.agent.quorum_lsn_route import build_quorum_lsn_route
from holdfast.agent.region import build_region_route
from holdfast.agent.rehearsals import LocalServerRehearsals, RehearsalService, build_profile_route
from holdfast.agent.role_lookup import build_role_routes
from holdfast.agent.role_repair_service import RoleRepairService
from holdfast.agent.subscription_service import SubscriptionService
from holdfast.agent.wal_sample_route import build_wal_sample_route
from holdfast.agent.witness import Witness
from holdfast.agent.worker_service import WorkerService
from holdfast.agent.zones import ZoneService
from holdfast.api.service import ServiceRoute, WorkerEnvironment
from holdfast.core.config.settings import ApiSettings, NodeSettings, WitnessSettings
from holdfast.core.config.timeouts import BackgroundTimeouts
from holdfast.core.model.dcs_keys import DcsKeys
from holdfast.core.model.drain import UNCONDITIONAL_DRAIN, DrainOptions
from holdfast.core.model.errors import ConfigurationError, DcsUnavailableError, HoldfastError
from holdfast.core.model.node_report import NodeReport
from holdfast.core.model.topology import AgentAddress, ClusterTopology
from holdfast.dcs.event_log import EventLog
from holdfast.dcs.interface import Dcs
from holdfast.features.backup.archiver import Archiver
from holdfast.features.backup.archiver_client import EnableArchiving, WaitForArchive
from holdfast.features.backup.fallback import ArchiveFallback
from holdfast.features.backup.logical import set_dumping
from holdfast.features.backup.seeding import Seeder
from holdfast.features.backup.segments import build_segment_route
from holdfast.features.canary import service as canary
from holdfast.features.cdc import service as cdc
from holdfast.features.console.site import build_site
from holdfast.features.incident.capture import service as capture
from holdfast.features.incident.capture.manager import CaptureCollector
from holdfast.features.incident.capture.scheduler import CaptureManager
from holdfast.features.incident.lost import service as lost
from holdfast.features.incident.lost.divergent_wal import read_lost_transaction_reports
from holdfast.features.monitoring.doctor import service as doctor
from holdfast.features.monitoring.response import service as response
from holdfast.features.region import service as region_check
from holdfast.features.region.config_copier import RegionConfigCopier
from holdfast.features.region.lag_monitor import RegionLagMonitor
from holdfast.features.slo.service import GameDayService
from holdfast.features.upgrade.in_place import service as major_upgrade
from holdfast.features.upgrade.service import FenceService
from holdfast.postgres.catalog_version import CatalogSampler
from holdfast.postgres.client_backends import list_client_backends
from holdfast.postgres.config import CONF_FILE
from holdfast.postgres.installation import find_installation
from holdfast.postgres.instance import Instance
from holdfast.postgres.layout import InstanceLayout
from holdfast.postgres.process import find_server_processes
from holdfast.postgres.rejoin import Seed
from holdfast.postgres.server import Server
from holdfast.system import pacing, schedule, systemd
from holdfast.system.files import remove_durably, revoke_group_access
from holdfast.system.security.tokens import Tokens
from holdfast.system.storage.encryption import Encryptor

log = structlog.get_logger(__name__)


async def run_node(
    settings: NodeSettings, dcs: Dcs, read_settings: Callable[[], NodeSettings] | None = None, *, bootstrap: bool
) -> bool:
    """Run a node's agent; return whether to re-execute the process. Raises ConfigurationError and HostEnvironmentError.

    ``bootstrap`` allows this node to create the cluster if none exists.
    """
    token = Tokens.from_file(settings.api.token_file, "api.token_file")
    await _require_finished_adoption(settings, dcs)
    is_upgrade_pending = await major_upgrade.recover_directory(settings)
    # The services need the server and the agent, whose hooks therefore refer to variables that are assigned below.
    server, version = _create_server(settings, lambda *arguments: seeder.seed(*arguments))
    instance = server.instance
    collector = CaptureCollector(instance, settings.capture)

    def extend_report(report: NodeReport) -> NodeReport:
        for source in (background, *archivers, fallback, lag):
            report = source.extend_report(report)
        return rehearsals.extend_report(report)

    def on_state_changed() -> None:
        background.on_state_changed()
        upgrades.on_state_changed()

    features = FeatureHooks(
        list_slots_not_ready=lambda node: slots.list_not_ready(node),
        list_logical_slots=lambda: slots.list_names(),
        count_ready_slots=lambda: slots.count_ready(),
        list_unlogged_tables=server.durability.list_unlogged_tables,
        list_unlogged_files=server.durability.list_unlogged_files,
        list_backends=lambda: list_client_backends(instance.get_session("work").fetch),
        start_game_day=lambda body, requester: game_days.handle_request(body, requester),
        list_pending_restart=lambda: configuration.list_pending_restart(),
        is_draining=lambda: configuration.restarts.is_draining(),
        is_upgrading=lambda: upgrades.is_upgrading,
        describe_upgrade=lambda: upgrades.describe_progress(),
        extend_report=extend_report,
        on_state_changed=on_state_changed,
    )
    dependencies = _create_node_dependencies(settings, dcs, token, server, collector, features)
    request = BootstrapRequest(settings.node.state_dir)
    agent = Agent(settings, dependencies, bootstrap=bootstrap or request.exists)
    configuration: config_service.ConfigService = config_service.ConfigService(agent, instance)
    process = ProcessControl(agent, settings, read_settings, configuration)
    local_rehearsals = LocalServerRehearsals(instance, configuration, token)
    rehearsals: RehearsalService = RehearsalService(agent, settings, read_settings, dcs, token, local_rehearsals)
    await agent.prepare()
    policy_copier = policy_copy.PolicyCopier(agent, instance)
    policy_copier.load()
    log.info("agent.started", node=settings.node.name, postgresql=version)
    if not agent.promised_epoch:
        agent.event_log.record("agent.installed", 0)
    outcomes = _create_outcome_service(agent, instance, token)
    responder = _create_responder(agent, instance)
    archivers = _create_archivers(agent, instance, token)
    fallback = ArchiveFallback(agent, instance)
    seeder: Seeder = Seeder(agent, instance, archivers[0])
    background: BackgroundProcess = _create_background_process(agent, instance, token, archivers, responder)
    slots: cdc.SlotService = _create_slot_service(agent, instance, token, configuration)
    trials = _create_trial_service(agent, instance, configuration)
    upgrades: major_upgrade.UpgradeService = major_upgrade.UpgradeService(
        agent, server, token, is_pending=is_upgrade_pending
    )
    lag = RegionLagMonitor(agent, instance)
    game_days: GameDayService = _create_game_day_service(agent, server)
    services = (
        background,  # first, so that it is forked before the others start threads
        *(configuration, responder, slots, trials, upgrades, *archivers, fallback),
        RoleRepairService(agent, server),
        PeerAccessService(agent.dcs_cache, instance, settings.timeouts, lambda: agent.observation),
        CertificateMonitor(settings, agent.findings, instance),
        UpkeepService(agent, server.repairs),
        DcsLeaderService(agent),
        ProxyHostService(settings.cluster, dcs, agent.dcs_cache, _follow_topology(settings, agent)),
        policy_copier,
        _create_subscription_service(agent, server),
        FenceService(agent, instance),
        (proxy_sessions := _create_lost_proxy_service(agent, instance)),
        ZoneService(settings.node.name, settings.node.zone, agent.control, agent.findings, settings.timeouts),
        RegionConfigCopier(agent, instance, token),
        HealthChecker(settings, agent, dcs, server.sample_health),
        CrashReporter(agent, server.crashes),
        lag,
        game_days,
        rehearsals,
        ProbationMemoryLimiter(agent, instance, server.crashes, agent.dcs_cache.quarantined_queries),
        DurabilityMonitor(server.durability, agent, agent.event_log, settings.timeouts),
    )
    routes = build_service_routes(
        settings,
        agent,
        process,
        instance,
        collector.directory,
        outcomes,
        background,
        configuration,
        archivers[0],
        slots,
        responder=responder,
        trials=trials,
        proxy_sessions=proxy_sessions,
        policy_copier=policy_copier,
        rehearsals=local_rehearsals,
        upgrades=upgrades,
    )
    try:
        api = _create_node_api(agent, server, token, routes, responder.render_metrics, background.render_metrics)
        api.server.prepare = background.prepare_page
        remove_request = partial(request.remove_when, lambda: agent.epoch > 0)
        tasks = _create_watchdogs(process, dcs)
        return await _run_until_stopped(process, api, remove_request, *tasks, *(service.run for service in services))
    finally:
        await outcomes.close()


def _create_node_api(
    agent: Agent, server: Server, token: Tokens, routes: list[ServiceRoute], *metrics: Callable[[], bytes]
) -> AgentApi:
    return AgentApi(
        agent.settings.api,
        token,
        agent,
        routes,
        events=agent.event_log.counts,
        clock=agent.dcs.clock.tick,
        read_token=_load_read_token(agent.settings.api),
        progress=server.commit_waits.sample,
        feature_metrics=lambda: b"".join(render() for render in metrics),
    )


def _create_archivers(agent: Agent, instance: Instance, token: Tokens) -> tuple[Archiver, Archiver]:
    create = partial(Archiver, agent, instance, token, agent.dcs_cache.nodes)
    first = create(partial(agent.findings.replace, "archive"))
    return first, create(partial(agent.findings.replace, "second archive"), first)


def _create_background_process(
    agent: Agent, instance: Instance, token: Tokens, archivers: tuple[Archiver, ...], responder: response.FirstResponder
) -> BackgroundProcess:
    get_topology = _follow_topology(agent.settings, agent)
    cache = agent.dcs_cache

    def build_state() -> AgentState:
        return AgentState(
            epoch=agent.epoch,
            role=_describe_role(agent),
            policy=agent.policy,
            topology=get_topology(),
            nodes=tuple(cache.nodes.values()),
            leader=agent.find_leader_record(),
            server=ServerAccess.from_instance(instance),
            archivers=tuple(archiver.build_view() for archiver in archivers),
            retention=cache.retention,
            backed_up_changes=cache.backed_up_changes,
            is_short_of_resources=responder.pauses_background_work(),
        )

    async def execute(request: AgentRequest) -> object:
        match request:
            case EnableArchiving(number):
                await archivers[number - 1].enable()
            case WaitForArchive(number, lsn):
                return await archivers[number - 1].wait_until_archived(lsn)
            case SetDumping(is_dumping):
                await set_dumping(instance, is_dumping)
            case _:
                assert_never(request)
        return None

    timeouts = BackgroundTimeouts()
    main = partial(run_child, agent.settings, partial(background_features.create_services, token), timeouts)
    return BackgroundProcess(main, build_state, execute, agent.event_log, agent.findings, timeouts)


def _describe_role(agent: Agent) -> Role:
    state = agent.control.cluster_state
    return Role(
        serves_writes=agent.serves_writes(),
        serves_reads=agent.serves_reads(),
        enforces_limits=agent.enforces_limits(),
        is_policy_current=agent.is_policy_current,
        is_upstream=state is not None and state.upstream_node == agent.settings.node.name,
        is_unused=agent.pacer.is_idle and not agent.pacer.has_clients,
    )


def _create_responder(agent: Agent, instance: Instance) -> response.FirstResponder:
    report = partial(agent.findings.replace, "first response")
    return response.FirstResponder(agent, instance, lambda: agent.observation, agent.build_report, report)


def _create_slot_service(
    agent: Agent, instance: Instance, token: Tokens, configuration: config_service.ConfigService
) -> cdc.SlotService:
    client = HttpPeerClient(agent.settings.timeouts, token, tls=agent.settings.tls)
    report = partial(agent.findings.replace, "logical slots")
    restart = partial(configuration.restarts.request, "standby", UNCONDITIONAL_DRAIN)
    return cdc.SlotService(agent, instance, client, lambda: agent.observation, report, restart)


def _create_trial_service(
    agent: Agent, instance: Instance, configuration: config_service.ConfigService
) -> canary.TrialService:
    restart = partial(configuration.restarts.request, "standby", UNCONDITIONAL_DRAIN)
    controls = canary.AgentControls(configuration.check, configuration.read_status, restart, agent.control.set_policy)
    return canary.TrialService(agent, instance, controls)


def _create_outcome_service(agent: Agent, instance: Instance, token: Tokens) -> outcome.OutcomeService:
    lost_reports = partial(read_lost_transaction_reports, agent.settings.node.state_dir)
    return outcome.OutcomeService(agent, instance, lost_reports, token)


def _create_subscription_service(agent: Agent, server: Server) -> SubscriptionService:
    def record(name: str, database: str) -> None:
        agent.event_log.record("subscription.changed", agent.epoch, subscription=name, database=database)

    return SubscriptionService(server.instance, record)


def _create_lost_proxy_service(agent: Agent, instance: Instance) -> lost_proxies.LostProxyService:
    def record(address: str, sessions: int) -> None:
        agent.event_log.record("proxy.sessions_ended", agent.epoch, address=address, sessions=sessions)

    return lost_proxies.LostProxyService(agent.dcs_cache, instance, record)


def _create_game_day_service(agent: Agent, server: Server) -> GameDayService:
    return GameDayService(
        agent,
        partial(agent.control.switchover, None, drain=DrainOptions(wait_timeout_s=0)),
        server.crashes.inject_crash,
        server.durability.list_unlogged_tables,
        lambda: agent.control.cluster_state,
    )


def _create_node_dependencies(
    settings: NodeSettings, dcs: Dcs, token: Tokens, server: Server, collector: CaptureCollector, features: FeatureHooks
) -> AgentDependencies:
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
        create_capture_hooks=lambda agent: CaptureManager(agent, collector),
        features=features,
        access_control=server,
        region_client=peer_client.fetch_region,
    )


def build_service_routes(
    settings: NodeSettings | WitnessSettings,
    voter: Agent | Witness,
    process: ProcessControl | None = None,
    instance: Instance | None = None,
    captures_dir: Path | None = None,
    outcomes: outcome.OutcomeService | None = None,
    background: BackgroundProcess | None = None,
    configuration: config_service.ConfigService | None = None,
    archiver: Archiver | None = None,
    slots: cdc.SlotService | None = None,
    *,
    responder: response.FirstResponder | None = None,
    trials: canary.TrialService | None = None,
    proxy_sessions: lost_proxies.LostProxyService | None = None,
    policy_copier: policy_copy.PolicyCopier | None = None,
    rehearsals: LocalServerRehearsals | None = None,
    upgrades: major_upgrade.UpgradeService | None = None,
) -> list[ServiceRoute]:
    """Return the HTTP routes of all features. The defaults are for a witness, which serves the same paths."""
    name = settings.node.name if isinstance(settings, NodeSettings) else settings.witness.name
    get_topology = _follow_topology(settings, voter)

    async def handle_topology(request: web.Request) -> web.Response:
        return web.json_response(body=get_topology().to_json())

    def get_environment() -> WorkerEnvironment:
        assert instance is not None
        assert captures_dir is not None
        return WorkerEnvironment(instance.build_superuser_conninfo(), captures_dir.absolute())

    background_routes = background_features.build_routes(settings, get_topology)
    return [
        *(background_routes if background is None else map(background.forward, background_routes)),
        ServiceRoute("GET", "/topology", handle_topology),
        build_region_route(voter.region if isinstance(voter, Agent) else None),
        WorkerService(None if instance is None else get_environment).route,
        WorkerService(None if instance is None else get_environment, read_only=True).route,
        (process or ProcessControl(voter, settings)).build_route(),
        policy_copy.build_route(policy_copier, None if instance is None else instance.state_dir),
        *build_role_routes(instance),
        build_backend_waits_route(instance),
        *build_catalog_routes(None if instance is None else CatalogSampler.for_instance(instance)),
        lost_proxies.build_route(proxy_sessions),
        build_quorum_lsn_route(instance, None if slots is None else slots.record),
        build_wal_sample_route(name, instance),
        build_segment_route(None if archiver is None else archiver.find_local_wal),
        doctor.build_route(settings),
        region_check.build_route(settings),
        *activity.build_routes(instance, lambda: None if responder is None else responder.get_write_restriction()),
        response.build_route(responder),
        *cdc.build_routes(slots),
        *lost.build_routes(None if instance is None else instance.state_dir),
        *capture.build_routes(captures_dir, name),
        *config_service.build_routes(configuration),
        build_profile_route(rehearsals),
        canary.build_route(trials),
        *major_upgrade.build_routes(upgrades),
        *outcome.build_routes(outcomes),
    ]


def _follow_topology(settings: NodeSettings | WitnessSettings, voter: Agent | Witness) -> Callable[[], ClusterTopology]:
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


def _create_server(settings: NodeSettings, seed: Seed) -> tuple[Server, str]:
    """Create the state directory, and return the node's server with its PostgreSQL version."""
    try:
        settings.node.state_dir.mkdir(parents=True, exist_ok=True)
    except OSError as error:
        raise ConfigurationError(
            f"node.state_dir: could not create {settings.node.state_dir} ({error.strerror}): choose another directory"
        ) from error
    name = settings.node.name
    state_dir = settings.node.state_dir
    postgres = settings.postgres
    _require_adopted(postgres.data_dir, state_dir)
    major = InstanceLayout(postgres.data_dir, postgres.socket_dir, None).read_major_version()
    installation = find_installation(postgres.bin_dir, state_dir / "postgresql", postgres.os_user, major)
    encryptor = Encryptor(settings.capture.recipients) if settings.capture.recipients else None
    before_rewind = partial(lost.report_lost_transactions, encryptor=encryptor)
    server = Server(postgres, name, installation, settings.timeouts, state_dir, before_rewind, seed=seed)
    server.instance.layout.repair_modes()  # a rewind can precede the first start
    revoke_group_access(state_dir, server.instance.user)
    return server, ".".join(map(str, installation.version))


def _require_adopted(data_dir: Path, state_dir: Path) -> None:
    """Refuse to start next to a restore, or a server that Holdfast has never managed: the HA loop would stop it."""
    marker = InstanceLayout(data_dir.resolve(), data_dir, None).restore_marker
    if os.path.exists(marker):
        raise ConfigurationError(
            f"the restore into {data_dir} has not finished: wait for it, or run it again. If you have put the former "
            f"data directory back instead, remove {marker}"
        )
    known = (data_dir / CONF_FILE, state_dir / STATE_FILE, state_dir / RELEASED_FILE)
    if not any(map(os.path.exists, known)) and find_server_processes(data_dir):
        raise ConfigurationError(
            f"a server that Holdfast does not manage is running in {data_dir}: run `holdfast adopt` before you start "
            "the agent, or correct postgres.data_dir"
        )


async def _require_finished_adoption(settings: NodeSettings, dcs: Dcs) -> None:
    """Refuse to start during an adoption, because the agent would stop the server, at the latest when it exits.

    Only the DCS tells a standby that the last run has ended, so the first start after an adoption waits for it.
    """
    marker = InstanceLayout(settings.postgres.data_dir, settings.postgres.socket_dir, None).adoption_marker
    if not await asyncio.to_thread(os.path.exists, marker):
        return
    async with serve_probes(settings.api):
        while await asyncio.to_thread(os.path.exists, marker):
            try:
                entry = await dcs.get(DcsKeys(settings.cluster.name).cluster_state)
            except DcsUnavailableError as error:
                log.warning("dcs.unresponsive", reason=str(error))
                await schedule.back_off(settings.timeouts.min_retry_delay_ms / 1000)
                continue
            if entry is None:
                raise ConfigurationError(
                    f"the adoption is not complete ({marker} exists, and the DCS has no cluster state): run "
                    "`holdfast adopt` on every node, and then on the primary again, before you start the agent"
                )
            remove_durably(marker)


async def run_witness(
    settings: WitnessSettings, dcs: Dcs, read_settings: Callable[[], WitnessSettings] | None = None
) -> bool:
    """Run a witness; return whether to re-execute the process. Raises ConfigurationError and HostEnvironmentError."""
    token = Tokens.from_file(settings.api.token_file, "api.token_file")
    event_log = EventLog(dcs, settings.witness.name, settings.timeouts)
    client = HttpPeerClient(settings.timeouts, token, dcs.clock.observe, settings.tls)
    sql_probe = SqlProbe(settings.witness.replication_password_file, settings.tls.ca_file if settings.tls else None)
    witness = Witness(settings, dcs, client, sql_probe, event_log, lambda report: rehearsals.extend_report(report))
    rehearsals: RehearsalService = RehearsalService(witness, settings, read_settings, dcs, token)
    log.info("witness.started", name=settings.witness.name)
    read_token = _load_read_token(settings.api)
    process = ProcessControl(witness, settings, read_settings)
    routes = build_service_routes(settings, witness, process)
    api = AgentApi(
        settings.api, token, witness, routes, clock=dcs.clock.tick, read_token=read_token, events=event_log.counts
    )
    identity = settings.witness
    zones = ZoneService(identity.name, identity.zone, witness.control, witness.findings, settings.timeouts)
    services = zones, rehearsals, HealthChecker(settings, witness, dcs), CertificateMonitor(settings, witness.findings)
    return await _run_until_stopped(
        process, api, *_create_watchdogs(process, dcs), *(service.run for service in services)
    )


def _create_watchdogs(process: ProcessControl, dcs: Dcs) -> list[Callable[[], Coroutine[object, object, None]]]:
    def is_paused() -> bool:
        return process.voter.control.policy().paused

    return [partial(systemd.feed_watchdog, is_paused), DcsMemberWatchdog(process.settings, dcs, is_paused).run]


async def _run_until_stopped(
    process: ProcessControl, api: AgentApi, *services: Callable[[], Coroutine[object, object, None]]
) -> bool:
    """Run the voter and optional ``services``, which are restarted if they fail. Return `should_reexecute`."""
    voter = process.voter
    pacing.current_pacer.set(voter.pacer if isinstance(voter, Agent) else None)
    api.server.site = build_site(_follow_topology(process.settings, voter), process.settings.api.scheme)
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
