"""``holdfast cluster dcs``."""

import os
import sys
from pathlib import Path
from typing import TYPE_CHECKING, Any

import click

from holdfast.cli.cluster_lookup import read_config, run_with_cluster
from holdfast.cli.exit_status import TerminatedError, run_async
from holdfast.cli.output import StepPrinter, cluster_options, echo, expand_commands, json_option, print_json
from holdfast.core.model.errors import HostEnvironmentError

if TYPE_CHECKING:
    from holdfast.api.client import ClusterClient
    from holdfast.cluster.dcs_rebuild import RebuildProposal


@click.group()
def dcs() -> None:
    """Repair the cluster state in the DCS (etcd), or run a member of it."""


@dcs.command()
@cluster_options
@click.option("--dry-run", is_flag=True, help="Show the plan without writing it.")
@click.option(
    "--ignore", "ignored", multiple=True, metavar="NODE", help="Proceed without this node; the risks are shown first."
)
@click.option("--yes", is_flag=True, help="Do not ask for confirmation.")
@json_option
def rebuild(dry_run: bool, ignored: tuple[str, ...], yes: bool, as_json: bool) -> None:
    """Rebuild the cluster state from the agents, after the DCS was lost or restored from a backup.

    While the cluster state is missing or older than their promised epoch, agents raise an alarm and neither promote nor
    stop any server. The rebuilt state opens an epoch above every promised epoch and timeline. The node with the newest
    WAL, or one that has all of that WAL, becomes primary. Clients wait as in a failover. A standby or fenced region
    keeps its role, and no node is promoted.
    """
    if not (dry_run or yes) and (as_json or not sys.stdin.isatty()):
        raise click.UsageError("cannot ask for confirmation: review the plan with --dry-run, then use --yes.")
    from holdfast.api.requests import require_operator_right
    from holdfast.cluster.dcs_rebuild import apply_rebuild, propose_rebuild

    async def run(cluster: ClusterClient) -> RebuildProposal:
        proposal = await propose_rebuild(cluster, frozenset(ignored))
        if not as_json:
            _print_proposal(proposal)
        if not dry_run:
            await require_operator_right(cluster)
            if not yes:
                click.confirm("Write this cluster state?", abort=True)
            steps = StepPrinter(quiet=as_json)
            await apply_rebuild(cluster, proposal)
            state = proposal.recovery.cluster_state
            steps(f"opened epoch {state.epoch}" if state.relay is None else "restored the cluster state")
            await cluster.wait_until_serving(steps if state.relay is None else lambda message: None)
            state = await cluster.read_cluster_state() or state  # the agents may have learned of a higher term
            steps(state.no_primary_reason or "the primary accepts writes")
        return proposal

    _print_result(run_with_cluster(run), as_json, done=not dry_run)


@dcs.command()
@click.option("--config", required=True, type=click.Path(path_type=Path), help="Configuration file (TOML).")
def member(config: Path) -> None:
    """Run the etcd member that the ETCD_* variables describe. This is the command of holdfast-etcd.service.

    A host that is not a member, or no longer one, first waits for `holdfast node add`. The process then becomes etcd.
    """
    from holdfast.core.config.settings import parse_client_settings
    from holdfast.dcs.local_member import LocalMember, prepare_start
    from holdfast.system.account import refuse_root
    from holdfast.system.logging_setup import configure_process_logs

    refuse_root(config)
    local = LocalMember.from_environment(os.environ)
    settings = parse_client_settings(read_config(config), config, os.environ)
    configure_process_logs(node=local.name)
    try:
        variables = run_async(prepare_start(local, settings.dcs, settings.cluster.name))
        os.execvpe("etcd", ["etcd"], {**os.environ, **variables})
    except TerminatedError:
        return
    except OSError as error:
        raise HostEnvironmentError(f"could not start etcd ({error}): check the program and {local.data_dir}") from error


def _print_proposal(proposal: RebuildProposal) -> None:
    for line in (*([proposal.parse_error] if proposal.parse_error else []), *proposal.recovery.reasons):
        echo(f"  {line}")
    for risk in proposal.recovery.risks:
        echo(expand_commands(f"  RISK {risk}"))
    if proposal.policy is None:
        echo(expand_commands("  the policy currently in the DCS will apply (see `holdfast config policy show`)"))


def _print_result(proposal: RebuildProposal, as_json: bool, *, done: bool) -> None:
    cluster_state = proposal.recovery.cluster_state
    result: dict[str, Any] = {
        "done": done,
        "epoch": cluster_state.epoch,
        "newest_wal_node": cluster_state.committed.leader.node,
        "reasons": list(proposal.recovery.reasons),
        "risks": list(proposal.recovery.risks),
    }
    if as_json:
        print_json(result)
    elif not done:
        echo("Nothing was written: omit --dry-run to apply the plan.")
