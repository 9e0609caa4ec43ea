"""``holdfast adopt --from``, and its subcommands ``status``, ``cutover`` and ``abort``."""

import os
from dataclasses import asdict
from functools import partial
from pathlib import Path
from typing import TYPE_CHECKING, Any

import click

from holdfast.cli.cluster_lookup import run_with_cluster
from holdfast.cli.output import StepPrinter, cluster_options, echo, expand_commands, json_option, print_json
from holdfast.core.model.errors import ConfigurationError

if TYPE_CHECKING:
    from holdfast.api.client import ClusterClient
    from holdfast.api.procedure.types import ProcedureStatus
    from holdfast.features.upgrade.importing.types import ImportLogin

_dry_run_option = click.option("--dry-run", is_flag=True, help="Run the checks, and change nothing.")


def read_login(uri: str, password_file: Path | None, superuser_password_file: Path | None) -> ImportLogin:
    """Read the passwords. Raises `ConfigurationError` if the URI is invalid or a password is missing."""
    from holdfast.features.upgrade.importing.source import parse_uri
    from holdfast.features.upgrade.importing.types import ImportLogin
    from holdfast.postgres.config import read_secret

    parse_uri(uri)
    password = os.environ.get("PGPASSWORD", "")
    if password_file is not None:
        password = read_secret(password_file, "--password-file")
    if not password:
        raise ConfigurationError("the password of the source's role is missing: use --password-file or PGPASSWORD")
    if superuser_password_file is None:
        raise ConfigurationError(
            "an import restores the source's schema as the cluster's superuser: give --superuser-password-file. "
            "`holdfast init` has written that password to operator/superuser"
        )
    return ImportLogin(uri, password, read_secret(superuser_password_file, "--superuser-password-file"))


def run_import(login: ImportLogin, excluded: list[str], dry_run: bool, as_json: bool) -> None:
    from holdfast.cli.procedure import print_plan
    from holdfast.features.upgrade.importing.operations import start_import

    progress = StepPrinter(quiet=as_json)
    steps, check = run_with_cluster(
        partial(start_import, login=login, excluded=excluded, progress=progress, dry_run=dry_run)
    )
    if dry_run:
        print_plan(steps, as_json, databases=check.databases, notices=check.notices)
    elif as_json:
        print_json({"ok": True, "dry_run": False, "databases": check.databases, "notices": check.notices})
    else:
        echo(expand_commands("The cluster follows the source. Stop the clients, and run `holdfast adopt cutover`."))


@click.command()
@cluster_options
@json_option
def status(as_json: bool) -> None:
    """Show the progress of an import. Exits with 1 if it has stopped, or the source's schema has changed."""
    from holdfast.api.procedure.rules import describe_status
    from holdfast.api.procedure.runner import list_procedures
    from holdfast.api.procedure.types import ProcedureKind
    from holdfast.features.upgrade.importing.operations import ImportStatus, read_status
    from holdfast.features.upgrade.importing.rules import describe_progress

    async def read(cluster: ClusterClient) -> tuple[list[ProcedureStatus], ImportStatus]:
        return await list_procedures(cluster, ProcedureKind.IMPORT), await read_status(cluster)

    procedures, result = run_with_cluster(read)
    if as_json:
        print_json({"procedure": asdict(procedures[0]) if procedures else None, **asdict(result)})
    else:
        lines = [describe_status(procedures[0]) if procedures else "no import is in progress"]
        lines += map(describe_progress, result.databases)
        lines += (f"PROBLEM: {problem}" for problem in result.problems)
        echo(expand_commands("\n".join(lines)))
    if result.problems or any(procedure.error for procedure in procedures):
        raise click.exceptions.Exit(1)


@click.command()
@click.option("--terminate", "terminates", is_flag=True, help="End the sessions that remain in the source's databases.")
@click.option("--without-password", multiple=True, metavar="ROLE", help="Accept that this role has no password.")
@_dry_run_option
@cluster_options
@json_option
def cutover(dry_run: bool, as_json: bool, **choices: Any) -> None:
    """End an import: close the source's databases, complete the copy, and admit clients to the cluster."""
    from holdfast.features.upgrade.importing.operations import ImportCutoverOptions, cut_over

    progress = StepPrinter(quiet=as_json)
    options = ImportCutoverOptions(**choices)
    notices = run_with_cluster(partial(cut_over, options=options, progress=progress, dry_run=dry_run))
    done = "The import is complete, and the source's databases refuse connections. Start the clients on the cluster."
    _print_result("The checks have passed. Nothing was changed." if dry_run else done, notices, dry_run, as_json)


@click.command()
@click.option("--without-source", is_flag=True, help="Do not clean up the source, because it is lost.")
@_dry_run_option
@cluster_options
@json_option
def abort(without_source: bool, dry_run: bool, as_json: bool) -> None:
    """Remove an import's slots and publications from the source, and its databases and roles from the cluster."""
    from holdfast.features.upgrade.importing.operations import abort_import

    progress = StepPrinter(quiet=as_json)
    notices = run_with_cluster(partial(abort_import, progress=progress, without_source=without_source, dry_run=dry_run))
    _print_result(f"The import {'can be' if dry_run else 'is'} aborted.", notices, dry_run, as_json)


def _print_result(message: str, notices: list[str], dry_run: bool, as_json: bool) -> None:
    if as_json:
        print_json({"ok": True, "dry_run": dry_run, "notices": notices})
        return
    for notice in notices:
        echo(expand_commands(f"NOTICE: {notice}"))
    echo(message)
