"""Backup jobs, rescues and the delayed standby."""

from functools import partial

from holdfast.agent.assembly import BackgroundAssembly
from holdfast.agent.background.context import BackgroundContext
from holdfast.features.backup import jobs
from holdfast.features.backup import service as backup
from holdfast.features.backup.archiver_client import ArchiverClient, SetDumping, SharedState
from holdfast.features.backup.configuration_recorder import ConfigurationRecorder
from holdfast.features.backup.rescue import service as rescue


def install(process: BackgroundAssembly) -> None:
    context = process.context
    runner = jobs.JobRunner(context)
    archivers = [_create_archiver(context, number) for number in (1, 2)]
    reserved_bytes: dict[int, int] = {}
    services = []
    for archiver in archivers:
        recorder = ConfigurationRecorder(
            context,
            context.instance,
            archiver,
            lambda: context.get_shared(SharedState).backed_up_changes,
            lambda: context.get_shared(SharedState).retention,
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
        services.append(service)
        process.services += [service.run, recorder.run]
    backup.register_restore_points(runner, services)
    report_findings = partial(context.replace_findings, "delayed standby")
    rescuer = rescue.RescueService(context, context.instance, archivers[0], runner, process.token, report_findings)

    process.services += [runner.run, rescuer.run]
    process.services.append(partial(_set_dumping, context, False))  # the previous process may have failed in a dump
    process.routes += [*jobs.build_routes(runner), *rescue.build_routes(rescuer), backup.build_route(services)]
    process.metrics.append(services[0].render_metrics)
    process.report_fields["delayed_standby"] = lambda: rescuer.delayed_standby_report


def _create_archiver(context: BackgroundContext, number: int) -> ArchiverClient:
    return ArchiverClient(
        context.settings, number, lambda: context.get_shared(SharedState).archivers[number - 1], context.call
    )


async def _set_dumping(context: BackgroundContext, is_dumping: bool) -> None:
    await context.call(SetDumping(is_dumping))
