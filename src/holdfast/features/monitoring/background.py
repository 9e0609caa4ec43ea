"""The activity history, statistics, limits of traffic classes, index advice and the checks."""

from holdfast.agent.assembly import BackgroundAssembly
from holdfast.api.collector import LocalCollector
from holdfast.features.monitoring.activity import service as activity
from holdfast.features.monitoring.advisor.service import IndexAdvisor
from holdfast.features.monitoring.checks import service as checks
from holdfast.features.monitoring.checks.collector import SECTIONS
from holdfast.features.monitoring.statistics.service import StatisticsService
from holdfast.features.monitoring.workload.service import ClassLimitEnforcer


def install(process: BackgroundAssembly) -> None:
    context = process.context
    instance = context.instance
    advisor = IndexAdvisor(context, instance)
    enforcer = ClassLimitEnforcer(context, instance, advisor.on_statement_stopped)
    history = activity.ActivityService(
        context, instance, process.token, lambda: context.role.is_unused, process.get_topology, advisor.on_sample
    )
    statistics = StatisticsService(instance, history.sampler, history.add_lag)
    collector = LocalCollector(context.settings, SECTIONS)
    scheduler = checks.CheckScheduler(
        context, process.get_topology, lambda: context.role.is_upstream, context.is_short_of_resources, collector
    )

    process.services += [advisor.run, enforcer.run, history.run, history.record_traffic]
    process.services += [statistics.run, scheduler.run]
    process.routes += [
        *activity.build_routes(history),
        checks.build_route(scheduler),
    ]
    process.metrics += [statistics.render_metrics, scheduler.render_metrics]
