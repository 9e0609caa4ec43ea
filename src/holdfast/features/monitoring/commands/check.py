"""``holdfast check``, and its subcommands ``now``, ``setup`` and ``tuning``."""

from collections.abc import Sequence

import click

from holdfast.cli.cluster_lookup import read_voter_settings, run_with_cluster
from holdfast.cli.exit_status import EXIT_BAD_INPUT, EXIT_FAILED
from holdfast.cli.health_text import format_counts
from holdfast.cli.output import cluster_options, echo, format_finding, json_option, print_json
from holdfast.core.model.finding_codes import Area
from holdfast.core.model.findings import Finding, Severity
from holdfast.core.model.health_report import CLUSTER_CREATING
from holdfast.features.monitoring.advisor.facts import Check
from holdfast.features.monitoring.status import format_coverage


@click.command()
@cluster_options
@json_option
@click.pass_context
def check(ctx: click.Context, as_json: bool) -> None:
    """Find problems in the service, the setup and the tuning, and name the most probable cause first.

    Nothing is changed. The exit status is 1 if there is an alarm, an error or a warning, else 2 if a check could not
    be made, else 0.
    """
    from holdfast.features.monitoring.checks.operations import check_cluster

    report = run_with_cluster(lambda cluster: check_cluster(cluster, lambda text: click.echo(text, err=True)))
    if as_json:
        print_json(report.to_dict())
    else:
        _print_findings(report.findings, as_json=False)
        for line in format_coverage(report):
            echo(line)
    ctx.exit(_choose_exit_status(report.findings))


@click.command()
@cluster_options
@json_option
@click.pass_context
def now(ctx: click.Context, as_json: bool) -> None:
    """Name the cause of an outage, high latency, rising lag, or a shortage of disk space, memory or connections.

    Every node is sampled for about a second. Exit with status 1 if there is a problem, or if a component could not be
    examined.
    """
    from holdfast.features.monitoring.checks.operations import collect_findings

    _, report = run_with_cluster(collect_findings)
    findings = [finding for finding in report.findings if finding.area is Area.NOW or finding.is_serious]
    _print_findings(findings, as_json=as_json)
    ctx.exit(EXIT_FAILED if _choose_exit_status(findings) else 0)


@click.command()
@cluster_options
@click.option("--local", is_flag=True, help="Check only this host, from the file of its agent or witness.")
@click.option("--all", "show_all", is_flag=True, help="Also list the checks that passed.")
@json_option
@click.pass_context
def setup(ctx: click.Context, local: bool, show_all: bool, as_json: bool) -> None:
    """Check versions, reachability, TLS, clocks, limits, disks and etcd, and give the fix for each finding.

    Nothing is changed. A check that could not be made is reported as unknown. The exit status is 1 if there is an
    alarm or an error, and 0 if there are only warnings or unknown results.
    """
    from holdfast.features.monitoring.doctor.operations import collect_cluster_facts, collect_local_facts
    from holdfast.features.monitoring.doctor.rules import run_checks

    own = read_voter_settings()
    if not local:
        facts = run_with_cluster(lambda cluster: collect_cluster_facts(cluster, own), discover=False)
    elif own is None:
        raise click.UsageError("--local needs the file of this host's agent or witness: name it with --config.")
    else:
        facts = collect_local_facts(own)
    findings = run_checks(facts)
    _print_findings(findings, as_json=as_json, show_passed=show_all)
    ctx.exit(EXIT_FAILED if any(finding.is_serious for finding in findings) else 0)


@click.command()
@click.option(
    "--skip",
    multiple=True,
    type=click.Choice([code.value for code in Check]),
    metavar="CHECK",
    help="Omit the results of a check, such as table_bloat. Can be repeated.",
)
@cluster_options
@json_option
@click.pass_context
def tuning(ctx: click.Context, skip: tuple[str, ...], as_json: bool) -> None:
    """Check vacuuming, wraparound, statistics, indexes, memory and write load, and give the fix for each finding.

    All databases are examined, and nothing is changed. The exit status is 1 if there is an error or a warning, else 2
    if a check could not be made, else 0.
    """
    from holdfast.features.monitoring.advisor.advice import advise

    findings = [finding for finding in run_with_cluster(advise) if finding.code not in skip]
    _print_findings(findings, as_json=as_json)
    ctx.exit(_choose_exit_status(findings))


def _choose_exit_status(findings: Sequence[Finding]) -> int:
    if any(f.is_serious or f.severity is Severity.WARNING or f.code == CLUSTER_CREATING for f in findings):
        return EXIT_FAILED
    return EXIT_BAD_INPUT if any(finding.severity is Severity.UNKNOWN for finding in findings) else 0


def _print_findings(findings: Sequence[Finding], *, as_json: bool, show_passed: bool = False) -> None:
    if as_json:
        print_json({"findings": [finding.to_dict() for finding in findings]})
        return
    for finding in findings:
        if finding.severity is not Severity.PASSED:
            echo(f"{format_finding(finding)}\n", wrap=False)
        elif show_passed:
            echo(format_finding(finding), wrap=False)
    echo(f"total: {format_counts(findings)}" if findings else "no problem was found")
