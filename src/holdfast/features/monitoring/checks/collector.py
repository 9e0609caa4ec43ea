"""The sections that the scheduler of the checks collects. It runs this module as a program for the hourly checks."""

from collections.abc import Mapping
from dataclasses import asdict
from typing import Final

from holdfast.api.client import ClusterClient
from holdfast.api.collector import Section, serve_sections
from holdfast.features.monitoring.checks.operations import collect_findings, run_scheduled_checks
from holdfast.features.monitoring.timeouts import SCHEDULED_CHECKS_TIMEOUT_S


async def _read_findings(cluster: ClusterClient) -> object:
    _, report = await collect_findings(cluster)
    return report.to_dict()


async def _run_scheduled_checks(cluster: ClusterClient) -> object:
    return asdict(await run_scheduled_checks(cluster))


SECTIONS: Final[Mapping[str, Section]] = {
    "findings": Section(_read_findings),
    "scheduled": Section(_run_scheduled_checks, SCHEDULED_CHECKS_TIMEOUT_S, waits_for_slow_sources=True),
}

if __name__ == "__main__":
    serve_sections(SECTIONS)
