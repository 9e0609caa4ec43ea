"""``holdfast init``."""

from __future__ import annotations

from collections.abc import Iterator
from dataclasses import asdict
from pathlib import Path
from typing import TYPE_CHECKING

import click

from holdfast.cli.output import echo, json_option, print_json

if TYPE_CHECKING:
    from holdfast.deploy.provision.operations import OutputPlan
    from holdfast.deploy.provision.types import Host

_HOST = "NAME[=ADDRESS][@ZONE]"
_FILE = click.Path(exists=True, dir_okay=False)


@click.command()
@click.argument("directory", type=click.Path(path_type=Path))
@click.option("--node", "nodes", multiple=True, metavar=_HOST, help="A PostgreSQL host; repeat for each.")
@click.option("--witness", "witnesses", multiple=True, metavar=_HOST, help="A host that only votes; repeat for each.")
@click.option(
    "--proxy",
    "proxies",
    multiple=True,
    metavar="NAME[=ADDRESS]",
    help="A host that only runs a proxy; repeat for each.  [default: a proxy on each node]",
)
@click.option(
    "--vip", metavar="ADDRESS", help="An unused IPv4 address in the proxies' subnet, which one of them holds."
)
@click.option("--name", help="Name of the cluster.  [default: main, or dr with --standby-of]")
@click.option(
    "--certificates",
    type=click.Path(exists=True, file_okay=False, path_type=Path),
    help="Use ca.crt, and NAME.crt and NAME.key of each host, of NODE_proxy and of `operator`, from this directory.",
)
@click.option(
    "--adopt",
    "data_dir",
    metavar="DATA_DIR",
    help="Prepare for `holdfast adopt`: the nodes already run PostgreSQL in this data directory.",
)
@click.option(
    "--superuser-password-file",
    "password_file",
    type=click.Path(exists=True, dir_okay=False, path_type=Path),
    help="File with the password of role postgres.  [default: a new password]",
)
@click.option(
    "--backup-repository",
    "repository",
    metavar="PATH|s3://BUCKET/PREFIX",
    help="Take encrypted backups to this directory, which all nodes share, or to this bucket.",
)
@click.option("--s3-endpoint", metavar="URL", help="Endpoint of that bucket.")
@click.option("--s3-region", help="Region of that bucket.  [default: us-east-1]")
@click.option("--s3-key-file", type=_FILE, help="File with the access key ID and the secret key for that bucket.")
@click.option("--s3-ca-file", type=_FILE, help="CA certificate of that endpoint.  [default: the system's]")
@click.option(
    "--standby-of",
    "home",
    type=click.Path(exists=True, file_okay=False, path_type=Path),
    help="Prepare for `holdfast region add`: share the CA and the passwords of the cluster in this directory.",
)
@click.option(
    "--initdb-option",
    "initdb_options",
    multiple=True,
    metavar="OPTION",
    help="An option of initdb, such as --locale=en_US.UTF-8; repeat for each.  [default: the first node's locale]",
)
@click.option("--listen-all", is_flag=True, help="Listen on all addresses.  [default: ADDRESS and 127.0.0.1]")
@click.option("--add", is_flag=True, help="Add the hosts to a DIRECTORY that was written earlier.")
@click.option("--dry-run", is_flag=True, help="List the files without writing them.")
@json_option
def init(
    directory: Path,
    nodes: tuple[str, ...],
    witnesses: tuple[str, ...],
    proxies: tuple[str, ...],
    vip: str | None,
    name: str | None,
    certificates: Path | None,
    data_dir: str | None,
    password_file: Path | None,
    home: Path | None,
    initdb_options: tuple[str, ...],
    listen_all: bool,
    add: bool,
    dry_run: bool,
    as_json: bool,
    **backup_options: str | None,
) -> None:
    """Write the configuration, secrets, certificates and systemd units of a cluster's hosts to DIRECTORY.

    ADDRESS is an IP address or a DNS name, and defaults to NAME. No host is contacted, and no host's files are
    overwritten. Copy DIRECTORY/hosts/NAME to each host and run its install.sh. DIRECTORY/operator configures the other
    commands, and DIRECTORY/reader those that change nothing.
    """
    from holdfast.deploy.provision.operations import plan_added_hosts, plan_new_cluster, write_output

    hosts = _parse_hosts(nodes, witnesses, proxies, data_dir, initdb_options, listen_all=listen_all)
    if initdb_options and any((add, data_dir, home)):
        raise click.UsageError("no database cluster is created on these hosts: omit --initdb-option.")
    if add and name is not None:
        raise click.UsageError("--add keeps the cluster's name: omit --name.")
    if add and vip is not None:
        raise click.UsageError("--add keeps the cluster's virtual address, and cannot introduce one: omit --vip.")
    if add and (data_dir or password_file):
        raise click.UsageError("an added node is cloned: omit --adopt and --superuser-password-file.")
    if home is not None and (add or data_dir or password_file):
        raise click.UsageError("--standby-of cannot be used with --add, --adopt or --superuser-password-file.")
    backup = {setting: value for setting, value in backup_options.items() if value is not None}
    if add and backup:
        raise click.UsageError("an added node uses the cluster's repository: omit --backup-repository and --s3-*.")
    if add:
        plan = plan_added_hosts(directory, hosts, certificates)
    else:
        plan = plan_new_cluster(
            directory, name or ("dr" if home else "main"), hosts, certificates, password_file, backup, home, vip
        )
    if not dry_run:
        write_output(plan)
    _print_result(plan, hosts, dry_run=dry_run, as_json=as_json)


def _print_result(plan: OutputPlan, hosts: list[Host], *, dry_run: bool, as_json: bool) -> None:
    from holdfast.core.config.connection_strings import build_connection_strings
    from holdfast.deploy.provision.types import OPERATOR

    directory = plan.directory
    strings = build_connection_strings(plan.inventory.write_addresses, str(directory.absolute() / OPERATOR / "ca.crt"))
    for warning in _list_warnings(plan, hosts):
        echo(f"WARNING: {warning}", err=True)
    first = plan.inventory.bootstrap_node if plan.is_new else None
    if as_json:
        result = {"directory": str(directory), "dry_run": dry_run, "bootstrap_node": first, "files": plan.list_paths()}
        print_json(plan.inventory.model_dump(mode="json") | result | {"connection_strings": asdict(strings)})
    elif dry_run:
        for path in plan.list_paths():
            echo(f"would write {directory / path}")
    else:
        _print_next_steps(directory, plan, hosts, first, is_adoption=plan.is_new and plan.inventory.is_adopted)
        echo("Applications connect with a copy of ca.crt and one of these strings. Port 6433 leads to a standby.")
        for line in strings.format_lines():
            echo(line)


def _parse_hosts(
    nodes: tuple[str, ...],
    witnesses: tuple[str, ...],
    proxies: tuple[str, ...],
    data_dir: str | None,
    initdb_options: tuple[str, ...],
    *,
    listen_all: bool,
) -> list[Host]:
    from holdfast.core.config.settings import validate_initdb_options
    from holdfast.deploy.provision.types import parse_host

    if not nodes and not witnesses and not proxies:
        raise click.UsageError(f"name the hosts with --node {_HOST}.")
    if data_dir is not None and not Path(data_dir).is_absolute():
        raise click.UsageError("--adopt needs an absolute path: use the value of SHOW data_directory.")
    try:
        validate_initdb_options(initdb_options)
    except ValueError as error:
        raise click.UsageError(f"{error}.") from error
    common = {"listens_on_all": listen_all}
    of_nodes = {**common, "adopted_data_dir": data_dir or "", "initdb_options": initdb_options}
    hosts = [parse_host(text, "node").model_copy(update=of_nodes) for text in nodes]
    hosts += [parse_host(text, "witness").model_copy(update=common) for text in witnesses]
    return hosts + [parse_host(text, "proxy").model_copy(update=common) for text in proxies]


def _print_next_steps(
    directory: Path, plan: OutputPlan, hosts: list[Host], first: str | None, *, is_adoption: bool
) -> None:
    from holdfast.deploy.provision.types import OPERATOR

    echo(f"Wrote {directory}. It contains the cluster's secrets; keep it to add hosts later.")
    for host in hosts:
        script = "install.sh --bootstrap" if host.name == first else "install.sh"
        echo(f"  Copy {directory / 'hosts' / host.name} to {host.address}, and run {script} there as root.")
    adds_voter = not plan.is_new and any(host.kind != "proxy" for host in hosts)
    command = f"{'node add NAME' if adds_voter else 'status'} --config {directory / OPERATOR / 'holdfast.toml'}"
    if plan.is_new and (home := plan.inventory.standby_of):
        command = f"region add --standby {directory / OPERATOR / 'holdfast.toml'}, with the configuration of {home}"
    echo(f"Then: holdfast {'adopt --dry-run, on the primary' if is_adoption else command}", wrap=False)
    if len(plan.inventory.list_names("node")) == 2:
        echo(
            "With two nodes, writes wait after either fails, "
            "unless you `holdfast config policy set durability=degrading`."
        )


def _list_warnings(plan: OutputPlan, hosts: list[Host]) -> Iterator[str]:
    inventory = plan.inventory
    if inventory.is_adopted:
        for address in (host.address for host in hosts if host.kind == "proxy"):
            yield f"the nodes keep their HBA rules. Make sure that those admit the applications' roles from {address}."
    if plan.is_new:
        if home := inventory.standby_of:
            yield (
                f"the nodes accept passwords over TLS from any address. If the agent.toml files of {home} have their "
                "own postgres.hba or postgres.parameters, copy those to the new ones before you install them."
            )
        if inventory.backup:
            key = plan.directory / "secrets" / "backup-key"
            yield f"no backup can be restored without {key}. Keep a copy outside the cluster and the repository."
        if inventory.dcs_member_name is None:
            yield (
                "every certificate from ca.crt can act as an etcd member, because the members' certificates share "
                f"no DNS name. Add one to them, or open port {inventory.dcs_port + 1} only to the etcd hosts."
            )
        return
    source = f"/etc/holdfast/agent.toml on {inventory.list_names('node')[0]}"
    for name in (host.name for host in hosts if host.kind == "node"):
        target = plan.directory / "hosts" / name / "config" / "agent.toml"
        if inventory.is_adopted:
            yield (
                f"{name} has no HBA rules of its own, so it would refuse applications, also after a failover. Before "
                f"you install it, copy hba, and require_tls if it is set, from [postgres] in {source} to {target}."
            )
        else:
            yield (
                f"{name} accepts passwords over TLS from any address. If you have narrowed postgres.hba in {source}, "
                f"copy it to {target} before you install it."
            )
