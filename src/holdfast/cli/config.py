"""``holdfast config``."""

import tomllib
from collections.abc import Callable
from dataclasses import asdict
from pathlib import Path
from typing import TYPE_CHECKING, Any

import click

from holdfast.cli.cluster_lookup import read_config, run_with_cluster
from holdfast.cli.exit_status import EXIT_FAILED
from holdfast.cli.output import (
    StepPrinter,
    cluster_options,
    echo,
    expand_commands,
    format_timestamp,
    json_option,
    print_json,
)
from holdfast.cli.trial import Trial, trial_options
from holdfast.core.model.errors import ConfigurationError
from holdfast.core.model.hba import normalize_rule

if TYPE_CHECKING:
    from holdfast.api.client import ClusterClient
    from holdfast.cluster.cluster_config import ConfigChangeResult, ConfigSnapshot, NodeStatuses
    from holdfast.core.model.cluster_config import ClusterConfig

_Values = tuple[dict[str, str], list[str]]
"""Parameters and HBA rules."""

_dry_run_option = click.option("--dry-run", is_flag=True, help="Check the change on every node, but do not store it.")


@click.group()
def config() -> None:
    """Manage the PostgreSQL parameters and HBA rules of all nodes, and Holdfast's policy."""


@config.command()
@cluster_options
@json_option
def show(as_json: bool) -> None:
    """Show the cluster-wide configuration, the nodes that override it, and the nodes that need a restart."""
    snapshot = _read_snapshot()
    current = snapshot.config
    if as_json:
        values = {"version": current.version, "parameters": current.parameters, "hba": current.hba}
        print_json({**values, "dcs_reachable": snapshot.revision is not None, "nodes": _to_dict(snapshot.nodes)})
        return
    echo(f"version {current.version}{'' if snapshot.revision is not None else ' (from the agents; etcd is down)'}")
    for name, value in current.parameters.items():
        echo(f"  {name} = '{value}'", wrap=False)
    for rule in current.hba:
        echo(f"  HBA rule: {rule}", wrap=False)
    if not current.parameters and not current.hba:
        echo("  no cluster-wide parameters or HBA rules are set")
    _print_sizing(snapshot.nodes)
    _print_nodes(snapshot.nodes, current.version)


@config.command("set")
@click.argument("assignments", nargs=-1, metavar="[NAME=VALUE]...")
@click.option("--hba", "rules", multiple=True, metavar="RULE", help="Append a pg_hba.conf line. Can be repeated.")
@trial_options
@_dry_run_option
@cluster_options
@json_option
def set_values(
    assignments: tuple[str, ...],
    rules: tuple[str, ...],
    dry_run: bool,
    as_json: bool,
    trial: Trial | None = None,
) -> None:
    """Set PostgreSQL parameters (`work_mem=64MB`) or add HBA rules on all nodes, and reload the servers.

    Every node first checks the result with its own PostgreSQL programs. Only a canary is ever restarted. For
    Holdfast's own settings, such as durability, use `holdfast config policy set`.
    """
    if not assignments and not rules:
        raise click.UsageError("Give NAME=VALUE or --hba RULE.")
    values = {}
    for assignment in assignments:
        name, equals, value = assignment.partition("=")
        if not equals:
            raise ConfigurationError(f"{assignment!r} is not NAME=VALUE, such as work_mem=64MB")
        values[name.strip().lower()] = value.strip()

    def edit(current: ClusterConfig) -> _Values:
        hba = list(current.hba)
        for rule in rules:
            if normalize_rule(rule) not in map(normalize_rule, hba):
                hba.append(rule.strip())
        return current.parameters | values, hba

    _change(edit, trial, dry_run, as_json)


@config.command()
@click.argument("names", nargs=-1, metavar="[NAME]...")
@click.option("--hba", "rules", multiple=True, metavar="RULE", help="Remove a pg_hba.conf line. Can be repeated.")
@trial_options
@_dry_run_option
@cluster_options
@json_option
def unset(
    names: tuple[str, ...], rules: tuple[str, ...], dry_run: bool, as_json: bool, trial: Trial | None = None
) -> None:
    """Remove parameters or HBA rules from the cluster-wide configuration."""
    if not names and not rules:
        raise click.UsageError("Give NAME or --hba RULE.")
    removed_names = {name.lower() for name in names}
    removed_rules = set(map(normalize_rule, rules))

    def edit(current: ClusterConfig) -> _Values:
        missing_rules = removed_rules - set(map(normalize_rule, current.hba))
        if missing := sorted((removed_names - current.parameters.keys()) | missing_rules):
            raise ConfigurationError(f"{missing[0]!r} is not set cluster-wide: see `holdfast config show`")
        kept = {name: value for name, value in current.parameters.items() if name not in removed_names}
        return kept, [rule for rule in current.hba if normalize_rule(rule) not in removed_rules]

    _change(edit, trial, dry_run, as_json)


@config.command("edit")
@click.option("--file", type=click.Path(path_type=Path), help="Take the whole configuration from this TOML file.")
@trial_options
@_dry_run_option
@cluster_options
@json_option
def edit_values(file: Path | None, dry_run: bool, as_json: bool, trial: Trial | None = None) -> None:
    """Edit the parameters and HBA rules in $EDITOR. The change is refused if another one was made meanwhile."""
    if file is not None:
        values = parse_document(read_config(file, "--file"))
        _change(lambda current: values, trial, dry_run, as_json)
        return
    import tempfile

    base = _read_snapshot()
    with tempfile.NamedTemporaryFile("w", prefix="holdfast-config-", suffix=".toml", delete=False) as draft:
        draft.write(format_document(base.config))
    path = Path(draft.name)
    is_used = False
    try:
        click.edit(filename=draft.name)
        edited = parse_document(read_config(path, "the edited file"))
        _change(lambda current: edited, trial, dry_run, as_json, base)
        is_used = not dry_run
    finally:
        if is_used:
            path.unlink()
        else:
            echo(expand_commands(f"Your edit is kept; apply it with `holdfast config edit --file {path}`"), err=True)


@config.command()
@cluster_options
@json_option
def history(as_json: bool) -> None:
    """List the last 50 changes of the configuration, with their authors and the previous values."""
    changes = _read_snapshot().config.history
    if as_json:
        print_json({"changes": [asdict(change) for change in changes]})
        return
    for change in changes:
        echo(f"version {change.version}  {format_timestamp(change.at_ms)}  {change.author}")
        for difference in change.differences:
            echo(f"  {difference}")
    if not changes:
        echo("the configuration has never been changed")


def format_document(current: ClusterConfig) -> str:
    """Return the configuration as TOML for `parse_document`."""
    import tomlkit

    rules = tomlkit.array()
    rules.extend(current.hba)
    comment = '# hba holds pg_hba.conf lines, such as "host app app 10.0.0.0/24 scram-sha-256".\n'
    return comment + tomlkit.dumps({"hba": rules.multiline(True), "parameters": current.parameters})


def parse_document(text: str) -> _Values:
    """Parse the list ``hba`` and the table ``parameters``. Raises `ConfigurationError`."""
    try:
        document = tomllib.loads(text)
    except tomllib.TOMLDecodeError as error:
        raise ConfigurationError(f"the configuration is not valid TOML: {error}") from error
    table = document.pop("parameters", None)
    rules = document.pop("hba", [])
    if document or not isinstance(table, dict) or not isinstance(rules, list):
        raise ConfigurationError("the configuration must consist of `hba = [...]`, followed by a table `[parameters]`")
    return _flatten(table, ""), [str(rule).strip() for rule in rules]


def _flatten(table: dict[str, Any], prefix: str) -> dict[str, str]:
    """Convert TOML values to PostgreSQL's syntax. TOML reads an extension's ``a.b = 1`` as a nested table."""
    parameters: dict[str, str] = {}
    for key, value in table.items():
        name = prefix + key.lower()
        if isinstance(value, dict):
            parameters |= _flatten(value, f"{name}.")
        elif isinstance(value, list):
            raise ConfigurationError(f"parameters.{name} is a list: write a string, and put `hba` before [parameters]")
        else:
            parameters[name] = ("off", "on")[value] if isinstance(value, bool) else str(value)
    return parameters


def _read_snapshot() -> ConfigSnapshot:
    from holdfast.cluster import cluster_config

    return run_with_cluster(cluster_config.read_config)


def _change(
    edit: Callable[[ClusterConfig], _Values],
    trial: Trial | None,
    dry_run: bool,
    as_json: bool,
    base: ConfigSnapshot | None = None,
) -> None:
    from holdfast.cluster import cluster_config

    async def change(cluster: ClusterClient) -> tuple[ConfigChangeResult, dict[str, Any]]:
        snapshot = base or await cluster_config.read_config(cluster)
        parameters, hba = edit(snapshot.config)
        if trial is not None and (parameters, tuple(hba)) != (snapshot.config.parameters, snapshot.config.hba):
            return await trial.change_config(cluster, snapshot, parameters, hba, dry_run=dry_run, as_json=as_json)
        progress = StepPrinter(quiet=as_json)
        result = await cluster_config.change_config(
            cluster, snapshot, parameters, hba, dry_run=dry_run, progress=progress
        )
        return result, {}

    result, fields = run_with_cluster(change)
    if as_json:
        nodes = {"nodes": _to_dict(result.nodes), "pending_nodes": result.pending_nodes}
        print_json({"ok": result.ok, "dry_run": dry_run, **asdict(result), **nodes, **fields})
    else:
        for difference in result.differences or ("the configuration already has these values",):
            echo(difference)
        for node in result.unchecked_nodes:
            echo(f"WARNING: {node} could not check the change; it does so before it uses it")
        for warning in result.warnings:
            echo(expand_commands(f"WARNING: {warning}"))
        if dry_run:
            echo("dry run: nothing was changed")
        _print_nodes(result.nodes, result.version)
        if result.pending_nodes and not dry_run:
            echo(
                f"Version {result.version} is stored, and is pending on {', '.join(result.pending_nodes)}. "
                "Their agents keep trying to apply it, and start a stopped server with it."
            )
    if not result.ok:
        raise click.exceptions.Exit(EXIT_FAILED)


def _to_dict(nodes: NodeStatuses) -> dict[str, Any]:
    return {
        name: status and {**asdict(status), "config": {"version": status.config.version}}
        for name, status in nodes.items()
    }


def _print_sizing(nodes: NodeStatuses) -> None:
    by_node = {name: status.sized_parameters for name, status in nodes.items() if status and status.sized_parameters}
    for sized in dict.fromkeys(by_node.values()):
        echo(f"sized for {', '.join(name for name in by_node if by_node[name] == sized)}")
        for parameter in sized:
            echo(f"  {parameter.name} = '{parameter.value}'  # {parameter.reason}", wrap=False)


def _print_nodes(nodes: NodeStatuses, version: int) -> None:
    for name, status in nodes.items():
        if status is None:
            echo(f"{name}: the agent does not respond")
            continue
        if status.error is not None:
            state = f"keeps version {status.config.version}: {status.error}"
        elif status.started_at is None:
            state = "PostgreSQL does not respond"
        else:
            state = "up to date" if status.is_applied and status.config.version >= version else "not reloaded yet"
        pending = f"; pending restart: {', '.join(status.pending_restart)}" if status.pending_restart else ""
        echo(f"{name}: {state}{pending}")
        for override in status.overrides:
            echo(f"  {override.name} is overridden by {override.source}: '{override.value}'")
    if any(status and status.pending_restart for status in nodes.values()):
        echo(expand_commands("Apply the pending changes with `holdfast restart --rolling --pending`."))
