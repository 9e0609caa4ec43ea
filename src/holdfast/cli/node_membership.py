"""``holdfast node add``, ``remove`` and ``reinit``."""

import click

from holdfast.cli.cluster_lookup import run_with_cluster
from holdfast.cli.output import StepPrinter, cluster_options, echo, json_option, print_json

_HELP = {
    "add": """Add the node or witness NAME, whose agent is already running, and wait until it streams.

    The node is cloned from the primary unless it has usable data. On a local test cluster, the command also
    creates and starts the node. For a member, it cancels a removal or reinitialization that is still waiting.

    If `holdfast init` has set up etcd, the host becomes an etcd member when one is lacking, and its member is replaced
    if it does not work.
    """,
    "remove": """Remove the standby or witness NAME from the cluster, whether or not it is running.

    Its server is stopped and its data is kept. Its slots, address and policy entry are deleted. The request is refused
    for the primary, and for a node that the quorum or a failover needs. A name that is not a member is an error,
    unless the event log records its removal.

    If `holdfast init` has set up etcd, the host's etcd member is removed, and another host takes its place.
    A proxy is no longer expected on the host.
    """,
    "reinit": """Replace the data of the standby NAME with a new clone of the primary or relay, after taking a capture.

    The request is refused for the primary and, under strict durability, for a standby that the quorum needs.
    """,
}


def _build_command(operation: str) -> click.Command:
    @click.command(operation, help=_HELP[operation])
    @click.argument("name")
    @cluster_options
    @click.option("--dry-run", is_flag=True, help="Show the steps, or why the request would be refused.")
    @click.option("--no-wait", is_flag=True, help="Exit once the request is accepted. Run the command again to wait.")
    @json_option
    def command(name: str, dry_run: bool, no_wait: bool, as_json: bool, proxy: bool = False) -> None:
        from holdfast.cluster.components import remove_proxy
        from holdfast.cluster.membership import change_node, plan_node_change
        from holdfast.core.model.cluster_state import NodeOperation

        if proxy:
            message = run_with_cluster(lambda cluster: remove_proxy(cluster, name, dry_run=dry_run))
            if as_json:
                print_json({"ok": True, "dry_run": dry_run, "message": message})
            else:
                echo(message)
            return
        kind = NodeOperation(operation)
        if dry_run:
            summary, *steps = run_with_cluster(lambda cluster: plan_node_change(cluster, kind, name))
            if as_json:
                print_json({"ok": True, "dry_run": True, "message": summary, "steps": steps})
            else:
                echo("\n".join((summary, *(f"  {number}. {step}" for number, step in enumerate(steps, 1)))))
            return
        progress = StepPrinter(quiet=as_json)
        message = run_with_cluster(lambda cluster: change_node(cluster, kind, name, progress, wait=not no_wait))
        progress(message)
        if as_json:
            print_json({"ok": True, "message": message})

    if operation == "remove":
        text = "Only stop expecting a proxy on NAME, which may also be the address of a host without a node."
        return click.option("--proxy", is_flag=True, help=text)(command)
    return command


MEMBERSHIP_COMMANDS = tuple(map(_build_command, _HELP))
