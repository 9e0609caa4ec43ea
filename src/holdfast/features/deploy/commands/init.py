"""``holdfast init``."""

from dataclasses import asdict
from pathlib import Path
from typing import TYPE_CHECKING, Any

import click

from holdfast.cli.output import echo, json_option, print_json

if TYPE_CHECKING:
    from holdfast.features.deploy.apply.types import DeclaredSetup
    from holdfast.features.deploy.provision.operations import OutputPlan

_HOST = "NAME[=ADDRESS][@ZONE]"
_HOST_OPTIONS = ("--node", "--witness", "--proxy")
_FILE = click.Path(exists=True, dir_okay=False)


@click.command()
@click.argument("directory", type=click.Path(path_type=Path))
@click.option("--file", type=click.Path(path_type=Path), help="Create or update DIRECTORY from this cluster file.")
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
@click.option("--created", is_flag=True, help="Record that the cluster exists, so that no host can create it again.")
@click.option("--new-address", metavar="NAME", help="Accept that the file changes the address of this host.")
@click.option(
    "--allow-change",
    type=click.Choice(["vip", "backup", "hosts"]),
    multiple=True,
    help="Accept a change of this key of the file that is otherwise refused; repeat for each.",
)
@click.option("--dry-run", is_flag=True, help="List the files without writing them.")
@json_option
def init(
    directory: Path,
    file: Path | None,
    add: bool,
    created: bool,
    new_address: str | None,
    allow_change: tuple[str, ...],
    dry_run: bool,
    as_json: bool,
    **options: Any,
) -> None:
    """Write the configuration, secrets, certificates and systemd units of a cluster's hosts to DIRECTORY.

    Describe the cluster with --file or with options. ADDRESS is an IP address or a DNS name, and defaults to NAME. A
    later run keeps the secrets and your edits, and renews the certificates that are due. No host is contacted: copy
    DIRECTORY/hosts/NAME to each host and run its install.sh. DIRECTORY/operator configures the other commands, and
    DIRECTORY/reader those that change nothing.
    """
    from holdfast.features.deploy.apply.parsing import load_declaration
    from holdfast.features.deploy.provision.directory import INVENTORY_FILE, lock_directory, write_directory
    from holdfast.features.deploy.provision.operations import plan_output
    from holdfast.features.deploy.provision.rules import InitRequest
    from holdfast.system.file_status import path_exists

    given = [option.opts[0] for option in click.get_current_context().command.params if options.get(option.name or "")]
    has_hosts = not set(given).isdisjoint(_HOST_OPTIONS)
    if file is not None:
        if given or add:
            raise click.UsageError(f"the file describes the whole cluster: omit {', '.join(given) or '--add'}.")
        declaration = load_declaration(file, lambda message: click.echo(f"WARNING: {message}", err=True))
        request = InitRequest(declaration, "file", created, new_address, allow_change)
        if request.setup.hosts is None:
            raise click.UsageError(f"{file} has no hosts: see `holdfast manual admin/setup`.")
    elif allow_change:
        raise click.UsageError("--allow-change requires --file.")
    elif not has_hosts and (add or not path_exists(directory / INVENTORY_FILE)):
        raise click.UsageError(f"name the hosts with --file, or with --node {_HOST}.")
    elif add or not has_hosts:
        allowed = (*_HOST_OPTIONS, "--certificates", "--listen-all") if add else ("--certificates",)
        if others := [name for name in given if name not in allowed]:
            raise click.UsageError(f"only --file changes the settings of a cluster: omit {', '.join(others)}.")
        request = InitRequest(_declare(options), "addition", created, new_address)
    else:
        request = InitRequest(_declare(options), "options", created, new_address)
    with lock_directory(directory):
        plan = plan_output(directory, request)
        if not dry_run:
            write_directory(directory, plan.files, is_new=plan.is_new)
    _print_result(plan, file, dry_run=dry_run, as_json=as_json)


def _declare(options: dict[str, Any]) -> DeclaredSetup:
    """Return the part of a cluster file that corresponds to the options."""
    from holdfast.core.config.settings import validate_initdb_options
    from holdfast.features.deploy.apply.types import DeclaredBackup, DeclaredCertificates, DeclaredHost, DeclaredSetup
    from holdfast.features.deploy.provision.types import parse_host, validate_hosts

    try:
        validate_initdb_options(options["initdb_options"])
    except ValueError as error:
        raise click.UsageError(f"{error}.") from error
    hosts = [parse_host(text, "node") for text in options["nodes"]]
    hosts += [parse_host(text, "witness") for text in options["witnesses"]]
    hosts += [parse_host(text, "proxy") for text in options["proxies"]]
    validate_hosts(hosts)
    backup = {name: options[name] for name in DeclaredBackup.model_fields if options[name] is not None}
    if backup and "repository" not in backup:
        raise click.UsageError("the options for S3 require --backup-repository s3://BUCKET/PREFIX.")
    return DeclaredSetup.model_construct(  # the planning checks the name
        name=options["name"],
        hosts={host.name: DeclaredHost(address=host.address, zone=host.zone, kind=host.kind) for host in hosts},
        vip=options["vip"],
        backup=DeclaredBackup.model_validate(backup) if backup else None,
        certificates=DeclaredCertificates(directory=options["certificates"]),
        initdb_options=options["initdb_options"],
        listen_all=options["listen_all"],
        adopt=options["data_dir"],
        superuser_password_file=options["password_file"],
        standby_of=options["home"],
    )


def _print_result(plan: OutputPlan, file: Path | None, *, dry_run: bool, as_json: bool) -> None:
    from holdfast.core.config.connection_strings import build_connection_strings
    from holdfast.features.deploy.provision.types import OPERATOR

    directory = plan.directory
    strings = build_connection_strings(plan.inventory.write_addresses, str(directory.absolute() / OPERATOR / "ca.crt"))
    for warning in plan.warnings:
        echo(f"WARNING: {warning}", err=True)
    if as_json:
        print_json(_describe_plan(plan) | {"dry_run": dry_run, "connection_strings": asdict(strings)})
        return
    for change in () if plan.is_new else plan.changes or ["nothing to change"]:
        echo(change)
    if dry_run:
        for path in sorted(plan.files):
            echo(f"would write {directory / path}")
    elif plan.changed_hosts:
        _print_next_steps(plan, file)
        echo("Applications connect with a copy of ca.crt and one of these strings. Port 6433 leads to a standby.")
        for line in strings.format_lines():
            echo(line)


def _describe_plan(plan: OutputPlan) -> dict[str, Any]:
    from holdfast.features.deploy.provision.types import OPERATOR

    inventory = plan.inventory
    document = inventory.model_dump(mode="json")
    for host in document["hosts"]:
        host["directory"] = str(plan.directory.absolute() / "hosts" / host["name"])
        host["services"] = plan.services[host["name"]]
    return document | {
        "directory": str(plan.directory),
        "changed": bool(plan.files),
        "changes": plan.changes,
        "warnings": plan.warnings,
        "files": sorted(plan.files),
        "is_adopted": inventory.is_adopted,
        "is_created": inventory.creation == "done",
        "bootstrap_node": plan.bootstrap_node,
        "operator_config": str(plan.directory.absolute() / OPERATOR / "holdfast.toml"),
    }


def _print_next_steps(plan: OutputPlan, file: Path | None) -> None:
    from holdfast.features.deploy.provision.types import OPERATOR

    directory = plan.directory
    config = directory / OPERATOR / "holdfast.toml"
    echo(f"Wrote {directory}. It contains the cluster's secrets; keep it to add hosts later.")
    for host in plan.changed_hosts:
        script = "install.sh --bootstrap" if host.name == plan.bootstrap_node else "install.sh"
        echo(f"  Copy {directory / 'hosts' / host.name} to {host.address}, and run {script} there as root.")
    adds_voter = not plan.is_new and any(host.kind != "proxy" for host in plan.added_hosts)
    if plan.is_new and plan.inventory.is_adopted:
        command = "adopt --dry-run, on the primary"
    elif plan.is_new and (home := plan.inventory.standby_of):
        command = f"region add --standby {config}, with the configuration of {home}"
    elif file is not None:
        command = f"apply {file} --restart --config {config}"
    else:
        command = f"{'node add NAME' if adds_voter else 'status'} --config {config}"
    if file is not None and plan.bootstrap_node is not None:
        echo(f"Then: holdfast init {directory} --created", wrap=False)
    echo(f"Then: holdfast {command}", wrap=False)
    if len(plan.inventory.list_names("node")) == 2:
        echo(
            "With two nodes, writes wait after either fails, "
            "unless you `holdfast config policy set durability=degrading`."
        )
