"""``holdfast cluster monitoring``."""

import re
from collections.abc import Callable
from dataclasses import asdict
from pathlib import Path
from typing import TYPE_CHECKING, Any

import click

from holdfast.cli.cluster_lookup import run_with_cluster
from holdfast.cli.exit_status import EXIT_FAILED
from holdfast.cli.output import cluster_options, echo, json_option, print_json

if TYPE_CHECKING:
    from holdfast.api.client import ClusterClient

_HOST = r"(\[[0-9a-fA-F:]+\]|[\w.-]+)"


def _require(pattern: str, form: str) -> Callable[[click.Context, click.Parameter, Any], Any]:
    """Return an option callback that checks each value. Its error omits the value, which may be a secret."""

    def check(ctx: click.Context, parameter: click.Parameter, value: str | tuple[str, ...] | None) -> Any:
        for text in (value,) if isinstance(value, str) else value or ():
            if not re.fullmatch(pattern, text, re.ASCII):
                raise click.BadParameter(f"expected {form}.")
        return None if value == () else value

    return check


_require_webhook = _require(rf"|https?://([^\s/@]+@)?{_HOST}(:\d+)?([/?]\S*)?", "an http:// or https:// URL")


@click.group()
def monitoring() -> None:
    """Set up Prometheus, Alertmanager and Grafana."""


@monitoring.command()
@click.argument("directory", metavar="DIR", type=click.Path(file_okay=False, path_type=Path))
@cluster_options
@click.option(
    "--webhook-url",
    metavar="URL",
    envvar="HOLDFAST_WEBHOOK_URL",
    callback=_require_webhook,
    help="Webhook for pages and warnings. Without one, nothing is sent.  [default: $HOLDFAST_WEBHOOK_URL]",
)
@click.option(
    "--escalation-url",
    metavar="URL",
    envvar="HOLDFAST_ESCALATION_URL",
    callback=_require_webhook,
    help="Webhook for pages that are not resolved or silenced in 15 minutes.  [default: $HOLDFAST_ESCALATION_URL]",
)
@click.option(
    "--runbook-url",
    metavar="URL",
    callback=_require(r"[^\s#{}]+", "the address of a page, without an anchor"),
    help="Address of your copy of the alert runbook, to which the alerts then link.",
)
@click.option(
    "--alertmanager",
    "alertmanagers",
    metavar="HOST:PORT",
    multiple=True,
    callback=_require(rf"{_HOST}:\d+", "HOST:PORT"),
    help="Alertmanager to which Prometheus sends alerts; repeatable.  [default: localhost:9093]",
)
@click.option(
    "--cluster-label",
    metavar="NAME",
    callback=_require(r"\w[\w.-]*", "letters, digits, underscores, dots and hyphens"),
    help="Value of the label `cluster`.  [default: the cluster's name]",
)
@json_option
@click.pass_context
def export(ctx: click.Context, /, directory: Path, cluster_label: str | None, as_json: bool, **options: Any) -> None:
    """Write the scrape configuration, rules, Alertmanager configuration and Grafana dashboard to DIR.

    Several clusters can be exported to one directory, which remembers the URLs and the Alertmanagers. A file that you
    have edited is not replaced: if it needs a change, FILE.new is written, and the exit status is 1.
    """
    from holdfast.features.monitoring.export.operations import FileState, export_monitoring

    async def discover(cluster: ClusterClient) -> ClusterClient:
        return cluster

    cluster = run_with_cluster(discover)
    ca_file = cluster.settings.tls.ca_file if cluster.settings.tls else None
    changes = {name: value for name, value in options.items() if value is not None}
    result = export_monitoring(directory, cluster.topology, ca_file, cluster_label or cluster.name, changes)
    if as_json:
        print_json(asdict(result))
    else:
        remarks = {FileState.KEPT: " (edited)", FileState.CONFLICT: " (edited): merge the .new file, and remove it"}
        for name, state in result.files.items():
            echo(f"{state:<10} {directory / name}{remarks.get(state, '')}")
        echo(f"cluster {result.cluster}: {', '.join(target.instance for target in result.targets if target.url)}")
        for warning in result.warnings:
            echo(f"warning: {warning}", err=True)
    ctx.exit(EXIT_FAILED if FileState.CONFLICT in result.files.values() else 0)
