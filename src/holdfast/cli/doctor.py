"""``holdfast check setup``."""

from __future__ import annotations

from collections import Counter
from collections.abc import Iterator, Sequence
from dataclasses import asdict

import click

from holdfast.cli.cluster_lookup import read_voter_settings, run_with_cluster
from holdfast.cli.exit_status import EXIT_FAILED
from holdfast.cli.output import cluster_options, echo, json_option, print_json
from holdfast.health.doctor.types import CheckArea, CheckResult, CheckStatus


@click.command()
@cluster_options
@click.option("--local", is_flag=True, help="Check only this host, from the file of its agent or witness.")
@click.option("--all", "show_all", is_flag=True, help="Also list the checks that passed.")
@json_option
@click.pass_context
def doctor(ctx: click.Context, local: bool, show_all: bool, as_json: bool) -> None:
    """Check versions, reachability, TLS, clocks, limits, disks and etcd, and give the fix for each finding.

    Nothing is changed. A check that could not be made is reported as unknown. The exit status is 1 if there is an
    error, and 0 if there are only warnings or unknown results.
    """
    from holdfast.health.doctor.operations import collect_cluster_facts, collect_local_facts
    from holdfast.health.doctor.rules import run_checks

    own = read_voter_settings()
    if not local:
        facts = run_with_cluster(lambda cluster: collect_cluster_facts(cluster, own), discover=False)
    elif own is None:
        raise click.UsageError("--local needs the file of this host's agent or witness: name it with --config.")
    else:
        facts = collect_local_facts(own)
    results = run_checks(facts)
    counts = {status.value: sum(result.status is status for result in results) for status in CheckStatus}
    if as_json:
        print_json({"counts": counts, "results": [asdict(result) for result in results]})
    else:
        for line in _format_results(results, show_all=show_all):
            echo(line)
    ctx.exit(EXIT_FAILED if counts[CheckStatus.ERROR] else 0)


def _format_results(results: Sequence[CheckResult], *, show_all: bool) -> Iterator[str]:
    for area in CheckArea:
        in_area = [result for result in results if result.area is area]
        if in_area:
            yield f"{area}: {_format_counts(in_area)}"
        for result in in_area:
            if show_all or result.status is not CheckStatus.PASSED:
                yield f"  {result.status.upper():8} {result.subject}: {result.message}"
            if result.hint:
                yield f"           HINT: {result.hint}"
    yield ""
    yield f"total: {_format_counts(results)}"


def _format_counts(results: Sequence[CheckResult]) -> str:
    counts = Counter(result.status for result in results)
    plural = {CheckStatus.ERROR, CheckStatus.WARNING}
    return ", ".join(f"{counts[s]} {s}{'s' if s in plural and counts[s] > 1 else ''}" for s in CheckStatus if counts[s])
