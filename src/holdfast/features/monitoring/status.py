"""The diagnosis and the results of the scheduled checks in ``holdfast status``."""

from collections.abc import Iterator

from holdfast.cluster.status import StatusPart
from holdfast.core.model.formatting import format_period, pluralize
from holdfast.core.model.health_report import HealthReport
from holdfast.features.monitoring.checks.operations import collect_findings


def format_coverage(report: HealthReport) -> Iterator[str]:
    """Yield the age of the scheduled checks' results, and the commands that list the omitted ones."""
    from holdfast.cli.output import expand_commands  # the background process does not need Click

    if report.scheduled_age_s is not None:
        yield f"the setup and the tuning were checked {format_period(report.scheduled_age_s)} ago"
    elif report.ready:
        yield expand_commands("the setup and the tuning have not been checked on this primary yet (`holdfast check`)")
    for area, count in report.omitted.items():
        yield expand_commands(f"`holdfast check {area}` lists {pluralize(count, 'further finding')}")


STATUS = StatusPart(diagnose=collect_findings, health_notes=[format_coverage])
