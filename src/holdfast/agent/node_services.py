"""The core's services and routes in the process of a node's HA loop."""

from collections.abc import Callable
from functools import partial

from holdfast.accounting import service as outcome
from holdfast.agent import activity_route, config_service, lost_proxies, policy_copy
from holdfast.agent.assembly import NodeAssembly
from holdfast.agent.backend_waits_route import build_backend_waits_route
from holdfast.agent.catalog_routes import build_catalog_routes
from holdfast.agent.certificate_monitor import CertificateMonitor
from holdfast.agent.crash_reporter import CrashReporter
from holdfast.agent.dcs_leader_service import DcsLeaderService
from holdfast.agent.durability_monitor import DurabilityMonitor
from holdfast.agent.feature_hooks import FeatureHooks
from holdfast.agent.health_checker import HealthChecker
from holdfast.agent.inventory_routes import build_inventory_routes
from holdfast.agent.maintenance import UpkeepService
from holdfast.agent.peer_access import PeerAccessService
from holdfast.agent.probation_memory import ProbationMemoryLimiter
from holdfast.agent.proxy_hosts import ProxyHostService
from holdfast.agent.quorum_lsn_route import build_quorum_lsn_route
from holdfast.agent.region import build_region_route
from holdfast.agent.rehearsals import LocalServerRehearsals, RehearsalService, build_profile_route
from holdfast.agent.role_lookup import build_role_routes
from holdfast.agent.role_repair_service import RoleRepairService
from holdfast.agent.sidecars import SidecarTokens, maintain_sidecar_users
from holdfast.agent.subscription_service import SubscriptionService
from holdfast.agent.wal_sample_route import build_wal_sample_route
from holdfast.agent.worker_service import WorkerService
from holdfast.api.service import ServiceRoute, WorkerEnvironment
from holdfast.core.config.settings import NodeSettings
from holdfast.core.model.dcs_keys import DcsKeys
from holdfast.core.model.drain import ClientBackend
from holdfast.postgres.catalog_version import CatalogSampler
from holdfast.postgres.client_backends import list_client_backends
from holdfast.postgres.logical_slots import SlotLister


def install(node: NodeAssembly, read_settings: Callable[[], NodeSettings] | None) -> None:
    """Add them, and assign the hooks that protect data. ``read_settings`` reads the configuration file again."""
    _install_configuration(node)
    _install_data_checks(node)
    _install_upkeep(node)
    _install_health_checks(node, read_settings)
    _install_proxy_support(node)
    _install_workers(node)
    node.routes.append(build_region_route(node.agent.region))


def build_witness_routes(name: str) -> list[ServiceRoute]:
    """Return the same routes for the witness ``name``, which has no server."""
    return [
        *config_service.build_routes(None),
        policy_copy.build_route(None, None),
        build_profile_route(None),
        *build_role_routes(None),
        *build_catalog_routes(None),
        *outcome.build_routes(None),
        *activity_route.build_routes(None, FeatureHooks()),
        build_backend_waits_route(None),
        build_quorum_lsn_route(None),
        build_wal_sample_route(name, None),
        lost_proxies.build_route(None),
        WorkerService(None).route,
        WorkerService(None, read_only=True).route,
        build_region_route(None),
        *build_inventory_routes(None),
    ]


def _install_configuration(node: NodeAssembly) -> None:
    configuration = node.configuration
    node.hooks.list_pending_restart = configuration.list_pending_restart
    node.hooks.is_draining = configuration.restarts.is_draining
    copier = policy_copy.PolicyCopier(node.agent, node.instance)
    copier.load()
    node.services += [configuration.run, copier.run]
    node.routes += config_service.build_routes(configuration)
    node.routes.append(policy_copy.build_route(copier, node.instance.state_dir))


def _install_data_checks(node: NodeAssembly) -> None:
    """Let a switchover and a repair find out what they would lose."""
    agent = node.agent
    hooks = node.hooks
    durability = node.server.durability
    slots = SlotLister(node.instance)
    hooks.list_logical_slots = slots.list_names
    hooks.list_slots_not_ready = slots.list_not_ready
    durability.is_disposable = lambda name: agent.policy.is_disposable(name)
    hooks.check_unlogged = durability.check_unlogged
    hooks.list_unlogged_files = durability.list_unlogged_files

    def record_subscription(name: str, database: str) -> None:
        agent.event_log.record("subscription.changed", agent.epoch, subscription=name, database=database)

    node.services += [
        DurabilityMonitor(durability, agent, agent.event_log, agent.settings.timeouts).run,
        SubscriptionService(node.instance, record_subscription).run,
    ]


def _install_upkeep(node: NodeAssembly) -> None:
    agent = node.agent
    settings = agent.settings
    node.services += [
        RoleRepairService(agent, node.server).run,
        PeerAccessService(agent.dcs_cache, node.instance, settings.timeouts, lambda: agent.observation).run,
        CertificateMonitor(settings, agent.findings, node.instance).run,
        UpkeepService(agent, node.server.repairs).run,
        DcsLeaderService(agent).run,
        ProxyHostService(settings.cluster, agent.dcs, agent.dcs_cache, node.get_topology).run,
        partial(maintain_sidecar_users, agent, agent.dcs_cache),
    ]


def _install_health_checks(node: NodeAssembly, read_settings: Callable[[], NodeSettings] | None) -> None:
    agent = node.agent
    local = LocalServerRehearsals(node.instance, node.configuration, node.token)
    rehearsals = RehearsalService(agent, agent.settings, read_settings, agent.dcs, node.token, local)
    node.hooks.report_extenders.append(rehearsals.extend_report)
    node.hooks.lacks_libraries = lambda: bool(local.needed_libraries)
    node.services += [rehearsals.run, HealthChecker(agent.settings, agent, agent.dcs, node.server.sample_health).run]
    node.routes.append(build_profile_route(local))


def _install_proxy_support(node: NodeAssembly) -> None:
    """Add what the proxies need for logins, routing, admission control and the outcomes of commits."""
    agent = node.agent
    instance = node.instance
    crashes = node.server.crashes

    def record_lost_proxy(address: str, sessions: int) -> None:
        agent.event_log.record("proxy.sessions_ended", agent.epoch, address=address, sessions=sessions)

    proxy_sessions = lost_proxies.LostProxyService(agent.dcs_cache, instance, record_lost_proxy)

    async def list_backends() -> list[ClientBackend]:
        backends = await list_client_backends(instance.get_session("work").fetch)
        return await proxy_sessions.omit_abandoned(backends, agent.settings.timeouts.proxy_lease_s)

    node.hooks.list_backends = list_backends
    may_restrict = partial(
        SidecarTokens(agent.settings.api.sidecar_file).may_restrict, DcsKeys(agent.settings.cluster.name)
    )
    outcomes = outcome.OutcomeService(agent, instance, lambda: node.hooks.read_lost_reports(), node.token)
    node.services += [
        proxy_sessions.run,
        outcomes.run,
        CrashReporter(agent, crashes).run,
        ProbationMemoryLimiter(agent, instance, crashes, agent.dcs_cache.quarantined_queries, may_restrict).run,
    ]
    node.routes += [
        *build_role_routes(instance),
        *build_catalog_routes(CatalogSampler.for_instance(instance)),
        *outcome.build_routes(outcomes),
        *activity_route.build_routes(instance, node.hooks),
        build_backend_waits_route(instance),
        build_quorum_lsn_route(instance, lambda name: node.hooks.record_slot(name)),
        build_wal_sample_route(agent.settings.node.name, instance),
        lost_proxies.build_route(proxy_sessions),
    ]


def _install_workers(node: NodeAssembly) -> None:
    def get_environment() -> WorkerEnvironment:
        return WorkerEnvironment(node.instance.build_superuser_conninfo(), node.hooks.capture.directory)

    node.routes += [WorkerService(get_environment).route, WorkerService(get_environment, read_only=True).route]
