"""``holdfast failover``."""

import sys
from typing import TYPE_CHECKING

import click

from holdfast.cli.cluster_lookup import run_with_cluster
from holdfast.cli.output import StepPrinter, cluster_options, echo, expand_commands, json_option, print_json

if TYPE_CHECKING:
    from holdfast.core.model.cluster_state import ClusterState
    from holdfast.ha.manual_failover import FailoverPlan


@click.command()
@cluster_options
@click.option("--to", "target", metavar="NODE", help="Node to promote.  [default: the one with the newest WAL]")
@click.option("--force", is_flag=True, help="Promote a survivor even if acknowledged commits may be lost.")
@click.option("--dry-run", is_flag=True, help="Show the steps and the risks, or why the failover would be refused.")
@click.option("--yes", is_flag=True, help="Do not ask for confirmation of --force.")
@json_option
def failover(target: str | None, force: bool, dry_run: bool, yes: bool, as_json: bool) -> None:
    """Replace a failed primary when the cluster does not do so by itself.

    Without --force, the command starts an election without waiting for votes or an approval, and refuses if an
    acknowledged commit could be lost.

    With --force, it states what may be lost, asks for confirmation, and makes one survivor writable, also without a
    standby. If etcd has lost its quorum, run it as root on one surviving host, whose etcd member then continues alone.
    First make sure that the other hosts are off. If the command is interrupted, run it again.
    """
    from holdfast.cluster.failover import apply_failover, propose_failover

    needs_confirmation = force and not (dry_run or yes)
    if needs_confirmation and (as_json or not sys.stdin.isatty()):
        raise click.UsageError("cannot ask for confirmation: review the plan with --dry-run, then use --yes.")
    progress = StepPrinter(quiet=as_json)
    proposal = run_with_cluster(lambda c: propose_failover(c, target, progress, force=force), discover=False)
    plan = proposal.plan
    if not as_json:
        _print_plan(plan)
    state = None
    if not dry_run:
        if needs_confirmation and plan.steps:
            click.confirm("Force the failover?", abort=True)
        has_dcs = proposal.surviving_member is None
        state = run_with_cluster(lambda c: apply_failover(c, proposal, progress), discover=has_dcs)
    if as_json:
        result = {"ok": True, "dry_run": dry_run, "forced": force, "steps": plan.steps, "risks": plan.risks}
        primary = plan.target if state is None else state.committed.leader.node
        print_json({**result, "primary": primary, "epoch": None if state is None else state.epoch})
    elif state is None:
        echo("Nothing was changed.")
    else:
        _print_result(state, progress)


def _print_plan(plan: FailoverPlan) -> None:
    if not plan.steps:
        echo(expand_commands(f"No failover is needed. To replace {plan.target}, use `holdfast switchover`."))
    for number, step in enumerate(plan.steps, 1):
        echo(f"  {number}. {step}")
    for risk in plan.risks:
        echo(expand_commands(f"  RISK {risk}"))


def _print_result(state: ClusterState, progress: StepPrinter) -> None:
    progress(f"{state.committed.leader.node} is primary of epoch {state.epoch} and accepts writes")
    if state.may_serve_alone:
        echo(expand_commands("Next: run `holdfast node add NAME` for each host that returns or replaces a lost one."))
