"""``holdfast up`` and ``holdfast down``."""

import asyncio
from pathlib import Path
from typing import TYPE_CHECKING, Any

import click

from holdfast.cli.exit_status import run_async
from holdfast.cli.output import StepPrinter, echo, expand_commands, json_option, print_json
from holdfast.core.model.errors import HoldfastError
from holdfast_lab.cli.output import directory_option

if TYPE_CHECKING:
    from holdfast_lab.sandbox.cluster import LocalCluster
    from holdfast_lab.sandbox.layout import ClusterLayout


@click.command()
@directory_option
@click.option("--nodes", type=int, default=None, help="Nodes of a new cluster: 3 to 9.  [default: 3, 2 with --witness]")
@click.option("--witness", is_flag=True, help="Add a witness to a new cluster, so that two nodes are enough.")
@click.option("--tls", is_flag=True, help="Create a private CA, and use verified TLS on every link of a new cluster.")
@click.option("--port", type=click.IntRange(1, 65534), default=None, help="Read-write port of the proxy.")
@json_option
def up(directory: Path, nodes: int | None, witness: bool, tls: bool, port: int | None, as_json: bool) -> None:
    """Start a local cluster in the background, creating it if necessary."""
    from holdfast.api.requests import record_audit_event
    from holdfast.system.logging_setup import configure_quiet_logs
    from holdfast_lab.sandbox.startup import bring_up

    configure_quiet_logs()
    steps = StepPrinter(quiet=as_json)

    async def work() -> tuple[dict[str, Any], bool]:
        cluster, started = await bring_up(directory, nodes=nodes, port=port, progress=steps, witness=witness, tls=tls)
        try:
            if started:
                await record_audit_event(cluster, "cluster.started")
            return describe_cluster(cluster), started
        finally:
            await cluster.close()

    description, started = run_async(work())
    if as_json:
        print_json({**description, "started": started})
        return
    click.echo("" if started else "The cluster is already running.\n")
    click.echo(f"write  {description['write_dsn_hint']}\nread   {description['read_dsn_hint']}")
    click.echo(f"\nThe password of role app is in {description['app_password_file']}.")
    certificate = " The browser needs a client certificate: see `holdfast manual admin/console`."
    click.echo(
        f"The web console is at {description['console_url']}\nSign in with the token in "
        f"{description['api_token_file']}.{certificate if description['console_url'].startswith('https') else ''}"
    )
    hint = f"Inspect with `holdfast status --dir {directory}`, stop with `holdfast down --dir {directory}`."
    click.echo(expand_commands(hint))


def describe_cluster(cluster: LocalCluster) -> dict[str, Any]:
    """Return the connection details of a cluster, without passwords."""
    ports = cluster.file.ports
    return {
        "directory": str(cluster.layout.root),
        "nodes": list(cluster.nodes),
        "postgresql": {"version": cluster.file.postgresql.version, "source": cluster.file.postgresql.source},
        "etcd": {"version": cluster.file.etcd.version, "source": cluster.file.etcd.source},
        "write_port": ports.write,
        "read_port": ports.read,
        "write_dsn_hint": cluster.build_uri(ports.write, "app", ("app",)),
        "read_dsn_hint": cluster.build_uri(ports.read, "app", ("app",)),
        "app_password_file": str(cluster.layout.secret_file("app")),
        "console_url": cluster.topology.list_console_urls()[0],
        "api_token_file": str(cluster.settings.api.token_file),
    }


@click.command()
@directory_option
@json_option
def down(directory: Path, as_json: bool) -> None:
    """Stop a local cluster. Its data is kept."""
    from holdfast.system.logging_setup import configure_quiet_logs

    configure_quiet_logs()
    steps = StepPrinter(quiet=as_json)
    was_running = run_async(_stop(directory.expanduser().absolute(), steps))
    if as_json:
        print_json({"directory": str(directory.expanduser().absolute()), "stopped": was_running})
    else:
        steps("the cluster is stopped" if was_running else "the cluster was not running")


async def _stop(root: Path, steps: StepPrinter) -> bool:
    """Stop the cluster, its second region, and the targets of its major upgrades."""
    from holdfast_lab.sandbox.layout import ClusterLayout

    layouts = [ClusterLayout(root)]
    for layout in layouts:
        layouts += layout.list_companions()
    stopped = [await _stop_one(layout, steps) for layout in layouts]
    return any(stopped)


async def _stop_one(layout: ClusterLayout, steps: StepPrinter) -> bool:
    from holdfast.api.requests import record_audit_event
    from holdfast_lab.sandbox.cluster import LocalCluster

    cluster = LocalCluster(layout, layout.load())
    try:
        if cluster.read_supervisor_state().supervisor is not None:
            if problem := await _archive_before_shutdown(cluster):
                echo(f"WARNING: a restore may lack the last commits: {problem}", err=True)
            await record_audit_event(cluster, "cluster.stopped")
        steps("stopping the proxy, the nodes and etcd")
        return await cluster.stop()
    finally:
        await cluster.close()


async def _archive_before_shutdown(cluster: LocalCluster) -> str | None:
    """Archive the current segment if the cluster archives WAL. Return the reason if that fails or takes too long."""
    from holdfast.features.backup.operations import create_restore_point

    archives = [
        report.archive or report.second_archive for report in (await cluster.fetch_reports()).values() if report
    ]
    if not any(archive and archive.final_lsn is None for archive in archives):
        return None
    timeout_s = cluster.timeouts.shutdown_archive_timeout_s
    try:
        async with asyncio.timeout(timeout_s):
            await create_restore_point(cluster, "shutdown", lambda *_: None)
    except (HoldfastError, TimeoutError) as error:
        return str(error) or f"they were not archived within {timeout_s} s"
    return None
