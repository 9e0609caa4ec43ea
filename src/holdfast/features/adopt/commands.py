"""``holdfast adopt`` and ``holdfast cluster release``."""

import os
from collections.abc import Awaitable, Callable
from pathlib import Path
from typing import TYPE_CHECKING

import click

from holdfast.cli.cluster_lookup import read_config
from holdfast.cli.exit_status import run_async
from holdfast.cli.output import StepPrinter, echo, json_option, print_json
from holdfast.core.model.errors import HoldfastError

if TYPE_CHECKING:
    from holdfast.core.config.settings import NodeSettings
    from holdfast.dcs.interface import Dcs
    from holdfast.features.adopt.queries import RunningServer
    from holdfast.features.adopt.types import Plan

_config_option = click.option(
    "--config",
    type=click.Path(dir_okay=False, path_type=Path),
    default=Path("/etc/holdfast/agent.toml"),
    show_default=True,
    help="Configuration file of this host's agent.",
)
_dry_run_option = click.option("--dry-run", is_flag=True, help="List every change without making it.")


@click.command()
@_config_option
@_dry_run_option
@json_option
def adopt(config: Path, dry_run: bool, as_json: bool) -> None:
    """Take over the running PostgreSQL server on this host without restarting it.

    Run it on the primary, then on each standby, then on the primary again. Start the agents afterwards. Patroni must be
    paused and stopped first. An interrupted run can be repeated.
    """
    from holdfast.features.adopt.adopt import plan_adoption

    _run(config, lambda settings, server, dcs: plan_adoption(settings, config, server, dcs), dry_run, as_json)


@click.command()
@_config_option
@_dry_run_option
@json_option
def release(config: Path, dry_run: bool, as_json: bool) -> None:
    """Leave the server on this host running as plain PostgreSQL, with asynchronous replication.

    Pause the cluster and stop the agents, then run it on every host, the primary first. An interrupted run can be
    repeated.
    """
    from holdfast.features.adopt.release import plan_release

    _run(config, plan_release, dry_run, as_json)


def _run(
    config: Path,
    build_plan: Callable[[NodeSettings, RunningServer, Dcs], Awaitable[Plan]],
    dry_run: bool,
    as_json: bool,
) -> None:
    from holdfast.api.client import ClusterClient
    from holdfast.core.config.settings import NodeSettings, parse_client_settings, parse_settings
    from holdfast.dcs.etcd import build_dry_run_settings
    from holdfast.features.adopt.queries import open_server
    from holdfast.system.account import refuse_root, refuse_root_on_installed_host
    from holdfast.system.logging_setup import configure_quiet_logs

    configure_quiet_logs()
    refuse_root(config)
    refuse_root_on_installed_host()
    text = read_config(config)
    settings = parse_settings(text, NodeSettings, str(config), os.environ)

    async def run() -> Plan:
        client = parse_client_settings(text, config, os.environ)
        if dry_run:
            client = client.model_copy(update={"dcs": await build_dry_run_settings(client.dcs, client.cluster.name)})
        cluster = ClusterClient(client)
        report = StepPrinter(quiet=as_json)
        try:
            async with open_server(settings) as server:
                plan = await build_plan(settings, server, cluster.dcs())
                if settings.dcs.enable_auth and client.dcs.user is None:
                    plan.notes.append("etcd's authentication is disabled, and will be enabled (dcs.enable_auth)")
                for step in () if dry_run or plan.refusals else plan.steps:
                    report(step.description)
                    await step.apply()
                return plan
        finally:
            await cluster.close()

    plan = run_async(run())
    if as_json:
        changes = [step.description for step in plan.steps]
        lists = {"changes": changes, "overrides": plan.overrides, "notes": plan.notes, "refusals": plan.refusals}
        done = not (dry_run or plan.refusals)
        print_json({"node": plan.node, "role": plan.role, "done": done, "restart": False, **lists})
    elif dry_run or not plan.refusals:
        _print_plan(plan, dry_run=dry_run)
    if plan.refusals:
        raise HoldfastError(f"nothing was changed on {plan.node}: " + "; ".join(plan.refusals))


def _print_plan(plan: Plan, *, dry_run: bool) -> None:
    changes = [step.description for step in plan.steps] if dry_run else []
    sections = {f"Changes on {plan.node} ({plan.role})": changes, "Overrides": plan.overrides, "Notes": plan.notes}
    for title, lines in sections.items():
        if lines:
            echo(f"{title}:")
            for line in lines:
                echo(f"  {line}")
    if dry_run:
        echo("PostgreSQL will not be restarted. Nothing was changed: omit --dry-run to apply the plan.")
    else:
        echo(plan.next_step)
