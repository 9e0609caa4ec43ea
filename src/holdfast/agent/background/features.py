"""Assembly of the services that run in the background process."""

from __future__ import annotations

from collections.abc import Callable, Sequence
from functools import partial
from typing import NamedTuple

from holdfast.agent.background.child import BackgroundServices
from holdfast.agent.background.context import BackgroundContext
from holdfast.agent.background.interface import BackgroundReport, SetDumping
from holdfast.agent.inventory_routes import build_inventory_routes
from holdfast.api.collector import Collector, SectionSource
from holdfast.api.service import ServiceRoute
from holdfast.core.config.settings import NodeSettings, WitnessSettings
from holdfast.core.model.topology import ClusterTopology
from holdfast.features.backup import jobs
from holdfast.features.backup import service as backup
from holdfast.features.backup.archiver_client import ArchiverClient
from holdfast.features.backup.configuration_recorder import ConfigurationRecorder
from holdfast.features.backup.rescue import service as rescue
from holdfast.features.console.collector import LocalCollector
from holdfast.features.console.service import ConsoleService
from holdfast.features.monitoring.activity import service as activity
from holdfast.features.monitoring.advisor.service import IndexAdvisor
from holdfast.features.monitoring.checks import service as checks
from holdfast.features.monitoring.statements import service as statements
from holdfast.features.monitoring.statistics.service import StatisticsService
from holdfast.features.monitoring.workload.deadlock_service import DeadlockMonitor
from holdfast.features.monitoring.workload.service import ClassLimitEnforcer
from holdfast.postgres.instance import Instance
from holdfast.system.security.tokens import Tokens


class _Backups(NamedTuple):
    runner: jobs.JobRunner
    services: Sequence[backup.BackupService]
    recorders: Sequence[ConfigurationRecorder]
    rescuer: rescue.RescueService


def create_services(token: Tokens, context: BackgroundContext) -> BackgroundServices:
    """Create the services of a node."""
    settings = context.settings
    instance = context.instance
    is_paused = context.is_short_of_resources

    def get_topology() -> ClusterTopology:
        return context.state.topology

    backups = _create_backups(context, token)
    advisor = IndexAdvisor(context, instance)
    enforcer = ClassLimitEnforcer(context, instance, advisor.on_statement_stopped)
    history = activity.ActivityService(
        context, instance, token, lambda: context.role.is_unused, get_topology, advisor.on_sample
    )
    statistics = StatisticsService(instance, history.sampler, history.add_lag)
    monitor = statements.StatementMonitor(instance)
    is_upstream = partial(_is_upstream, context)
    scheduler = checks.CheckScheduler(context, get_topology, is_upstream, is_paused, LocalCollector(settings))
    deadlocks = DeadlockMonitor(context, instance)
    tasks = [service.run for service in (advisor, enforcer, history, statistics, monitor, scheduler, deadlocks)]
    tasks += [history.record_traffic, backups.runner.run, backups.rescuer.run]
    tasks += [service.run for service in backups.services]
    tasks += [recorder.run for recorder in backups.recorders]
    # The previous process may have failed during a dump.
    tasks.append(partial(_set_dumping, context, False))
    routes = build_routes(
        settings,
        get_topology,
        collector=LocalCollector(settings),
        instance=instance,
        backups=backups,
        history=history,
        monitor=monitor,
        scheduler=scheduler,
    )
    return BackgroundServices(
        tasks,
        routes,
        lambda: backups.services[0].render_metrics() + statistics.render_metrics() + scheduler.render_metrics(),
        lambda: BackgroundReport(backups.rescuer.delayed_standby_report),
    )


def _is_upstream(context: BackgroundContext) -> bool:
    return context.role.is_upstream


async def _set_dumping(context: BackgroundContext, is_dumping: bool) -> None:
    await context.call(SetDumping(is_dumping))


def _create_archiver(context: BackgroundContext, number: int) -> ArchiverClient:
    return ArchiverClient(context.settings, number, lambda: context.state.archivers[number - 1], context.call)


def _create_backups(context: BackgroundContext, token: Tokens) -> _Backups:
    runner = jobs.JobRunner(context)
    archivers = [_create_archiver(context, number) for number in (1, 2)]
    reserved_bytes: dict[int, int] = {}
    services = []
    recorders = []
    for archiver in archivers:
        recorder = ConfigurationRecorder(
            context,
            context.instance,
            archiver,
            lambda: context.state.backed_up_changes,
            lambda: context.state.retention,
            partial(context.replace_findings, f"stored configuration {archiver.number}"),
        )
        service = backup.BackupService(
            context,
            context.instance,
            archiver,
            recorder,
            runner,
            partial(context.replace_findings, f"backup {archiver.number}"),
            context.is_short_of_resources,
            reserved_bytes,
            partial(_set_dumping, context),
        )
        recorders.append(recorder)
        services.append(service)
    backup.register_restore_points(runner, services)
    report_findings = partial(context.replace_findings, "delayed standby")
    rescuer = rescue.RescueService(context, context.instance, archivers[0], runner, token, report_findings)
    return _Backups(runner, services, recorders, rescuer)


def build_routes(
    settings: NodeSettings | WitnessSettings,
    get_topology: Callable[[], ClusterTopology],
    *,
    collector: SectionSource | None = None,
    instance: Instance | None = None,
    backups: _Backups | None = None,
    history: activity.ActivityService | None = None,
    monitor: statements.StatementMonitor | None = None,
    scheduler: checks.CheckScheduler | None = None,
) -> list[ServiceRoute]:
    """Return the routes of these services. The defaults are for a witness, which has no background process."""
    return [
        *ConsoleService(settings, get_topology, collector or Collector(settings)).routes,
        *build_inventory_routes(instance),
        *activity.build_routes(history),
        statements.build_route(monitor),
        checks.build_route(scheduler),
        *jobs.build_routes(None if backups is None else backups.runner),
        *rescue.build_routes(None if backups is None else backups.rescuer),
        backup.build_route(() if backups is None else backups.services),
    ]
