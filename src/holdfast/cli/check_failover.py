"""``holdfast check failover``."""

from typing import TYPE_CHECKING

import click

from holdfast.cli.cluster_lookup import run_with_cluster
from holdfast.cli.exit_status import EXIT_FAILED
from holdfast.cli.output import cluster_options, echo, expand_commands, json_option, print_json

if TYPE_CHECKING:
    from holdfast.api.client import ClusterClient
    from holdfast.ha.failover_forecast import ClusterForecast, FailoverForecast


@click.command()
@cluster_options
@json_option
@click.pass_context
def failover(ctx: click.Context, as_json: bool) -> None:
    """Predict what would happen if the primary or a standby failed now.

    The failover rules are applied to the agents' current reports; nothing is changed. Exit with status 1 if no standby
    could be promoted, or if clients could not write after the loss of some host. In a standby region, predict the loss
    of the primary region.
    """
    from holdfast.cluster.failover_check import list_slots_at_risk, read_forecast

    async def read(cluster: ClusterClient) -> tuple[ClusterForecast, list[str]]:
        return await read_forecast(cluster), await list_slots_at_risk(cluster)

    forecast, slots = run_with_cluster(read)
    if as_json:
        print_json(forecast.to_dict() | {"slots_not_ready": slots})
    else:
        slot_lines = (
            ["", "Logical slots that a promotion would lose:", *(f"  {text}" for text in slots)] if slots else []
        )
        for line in (*_format_faults(forecast), *_format_forecast(forecast), *slot_lines):
            echo(expand_commands(line))
    ctx.exit(0 if forecast.on_primary_loss.candidate is not None and not forecast.untolerated else EXIT_FAILED)


def _format_faults(forecast: ClusterForecast) -> list[str]:
    lines = [f"The {loss}" for loss in forecast.untolerated]
    if forecast.component_faults:
        lines += ["Faults (see `holdfast status`):", *(f"  {fault}" for fault in forecast.component_faults)]
    return [*lines, ""] if lines else []


def _format_forecast(prediction: ClusterForecast) -> list[str]:
    if (region := prediction.region) is not None:
        rpo = f"{region.describe_rpo(prefix='')} ({region.describe_lag()})"
        return [f"If region {region.peer} were lost now:", *_format_takeover(prediction.on_primary_loss, rpo)]
    if prediction.primary is None:
        return [prediction.on_primary_loss.reason, *(f"  {o}" for o in prediction.on_primary_loss.blockers)]
    if prediction.primary_failure is not None:
        return [
            f"The primary {prediction.primary} has failed ({prediction.primary_failure}):",
            *_format_takeover(prediction.on_primary_loss),
        ]
    lines = [f"If the primary {prediction.primary} failed now:", *_format_takeover(prediction.on_primary_loss)]
    lines += [f"  at risk    {risk}" for risk in prediction.durability_risks]
    for standby in prediction.on_standby_loss:
        writes = "writes would continue" if standby.writes_continue else "writes would block until a standby is back"
        lines += ["", f"If standby {standby.node} failed now: {writes}. If {prediction.primary} then failed too:"]
        lines += _format_takeover(standby.subsequent_failover)
    return lines


def _format_takeover(takeover: FailoverForecast, region_rpo: str = "") -> list[str]:
    if takeover.candidate is None:
        lines = [f"no standby could be promoted: {takeover.reason}"]
    else:
        lines = [
            f"candidate  {takeover.candidate}: {takeover.reason}",
            f"RPO        {region_rpo or _format_rpo(takeover)}",
            f"RTO        {'depends on the operator' if region_rpo else _format_rto(takeover)}",
        ]
    lines += [f"blocker    {blocker}" for blocker in takeover.blockers]
    return [f"  {line}" for line in lines]


def _format_rpo(takeover: FailoverForecast) -> str:
    if takeover.rpo_bytes is None:
        return "unknown: replication is asynchronous, and the candidate's lag is unknown"
    if takeover.is_async:
        return f"{takeover.rpo_bytes:,} bytes of WAL, plus the most recent commits: replication is asynchronous"
    return "no acknowledged commit would be lost"


def _format_rto(takeover: FailoverForecast) -> str:
    if takeover.rto is None:
        return "unknown: no failover has been measured yet"
    return f"about {takeover.rto.ms:,} ms {takeover.rto.source}"
