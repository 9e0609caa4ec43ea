"""``holdfast restart`` and ``holdfast node restart``."""

from dataclasses import asdict
from functools import partial
from typing import TYPE_CHECKING

import click

from holdfast.cli.cluster_lookup import run_with_cluster
from holdfast.cli.drain import drain_options
from holdfast.cli.output import StepPrinter, cluster_options, echo, json_option, print_json
from holdfast.cli.trial import Trial, trial_options

if TYPE_CHECKING:
    from holdfast.core.model.drain import DrainOptions
    from holdfast.ha.restart_order import RestartStep

_dry_run_option = click.option("--dry-run", is_flag=True, help="Show the steps, or why the restart would be refused.")
_force_option = click.option("--force", is_flag=True, help="Restart a standby even if commits must wait for it.")


@click.command()
@click.option("--rolling", is_flag=True, help="Restart one node at a time. Required.")
@click.option("--pending", is_flag=True, help="Restart only the nodes with a pending restart.")
@click.option("--agents", is_flag=True, help="Restart the agents and witnesses instead, to upgrade Holdfast.")
@click.option("--abort", is_flag=True, help="Forget an interrupted rolling restart. No node is restarted.")
@trial_options
@_dry_run_option
@_force_option
@drain_options
@cluster_options
@json_option
def restart(
    rolling: bool,
    pending: bool,
    agents: bool,
    abort: bool,
    dry_run: bool,
    force: bool,
    drain: DrainOptions,
    as_json: bool,
    trial: Trial | None = None,
) -> None:
    """Restart PostgreSQL on all nodes, to apply parameters or a minor upgrade.

    The standbys restart first, and the primary through one switchover. To lower a limit such as max_connections, the
    primary restarts in place before the standbys. After an interruption, run the command again to continue.
    To restart one node, use `holdfast node restart NAME`.
    """
    from holdfast.cluster.restart import abort_rolling_restart, restart_agents, restart_rolling

    if not rolling:
        raise click.UsageError("Give --rolling to restart all nodes in turn, or use `holdfast node restart NAME`.")
    if agents and (pending or force):
        raise click.UsageError("--pending and --force apply to PostgreSQL: omit them with --agents.")
    if abort and (agents or pending or force):
        raise click.UsageError("--abort restarts nothing: omit --agents, --pending and --force.")
    if trial is not None and (agents or abort or force):
        raise click.UsageError(
            f"{trial.option} tests a pending restart of PostgreSQL: omit --agents, --abort and --force."
        )
    progress = StepPrinter(quiet=as_json)
    fields = {}
    if trial is not None:
        fields = run_with_cluster(partial(trial.test_restart, drain=drain, dry_run=dry_run, as_json=as_json))
        pending = True
    if abort:
        run_with_cluster(lambda cluster: abort_rolling_restart(cluster, progress, dry_run=dry_run))
        if as_json:
            print_json({"ok": True, "dry_run": dry_run, "steps": []})
        else:
            echo(f"{'would abort' if dry_run else 'aborted'} the rolling restart")
        return
    restart_all = restart_agents if agents else partial(restart_rolling, only_pending=pending, force=force, drain=drain)
    try:
        steps = run_with_cluster(lambda cluster: restart_all(cluster, progress, dry_run=dry_run))
    except KeyboardInterrupt as interrupt:
        again = "the same command again" if trial is None else f"the command with --pending instead of {trial.option}"
        interrupt.add_note(f"the agents finish a step that has begun; run {again} to continue")
        raise
    _print_steps(steps, dry_run, as_json, **fields)


@click.command("restart")
@click.argument("name")
@click.option("--agent", is_flag=True, help="Restart the agent or witness instead. PostgreSQL keeps running.")
@click.option("--if-member", is_flag=True, help="With --agent, do nothing if NAME is not a member of the cluster.")
@_dry_run_option
@_force_option
@drain_options
@cluster_options
@json_option
def restart_one(
    name: str, agent: bool, if_member: bool, dry_run: bool, force: bool, drain: DrainOptions, as_json: bool
) -> None:
    """Restart PostgreSQL on one node. A primary keeps its role, and the proxies hold new statements meanwhile."""
    from holdfast.cluster.restart import restart_agents, restart_node

    progress = StepPrinter(quiet=as_json)
    if agent:
        steps = run_with_cluster(
            lambda cluster: restart_agents(cluster, progress, node=name, if_member=if_member, dry_run=dry_run)
        )
    else:
        steps = run_with_cluster(
            lambda cluster: restart_node(cluster, name, progress, dry_run=dry_run, force=force, drain=drain)
        )
    _print_steps(steps, dry_run, as_json)


def _print_steps(steps: list[RestartStep], dry_run: bool, as_json: bool, **fields: object) -> None:
    if as_json:
        print_json({"ok": True, "dry_run": dry_run, "steps": [asdict(step) for step in steps], **fields})
    elif not steps:
        echo("no node needs a restart")
    elif dry_run:
        for number, step in enumerate(steps, 1):
            echo(f"{number}. {step}")
    else:
        echo(f"restarted {', '.join(dict.fromkeys(step.node for step in steps))}")
