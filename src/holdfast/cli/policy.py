"""``holdfast config policy``, ``pause``, ``resume`` and ``approve``."""

import json
from typing import Any

import click

from holdfast.cli.cluster_lookup import run_with_cluster
from holdfast.cli.output import cluster_options, echo, expand_commands, json_option, print_json
from holdfast.core.config.removed_settings import describe_removed_settings
from holdfast.core.model.errors import ConfigurationError


@click.group()
def policy() -> None:
    """Show or change the cluster-wide policy, such as durability and promotion rules."""


@policy.command("show")
@cluster_options
@json_option
def show(as_json: bool) -> None:
    """Show the current policy with a description of each setting."""
    from holdfast.core.config.policy import Policy

    current = run_with_cluster(lambda cluster: cluster.read_policy())
    if as_json:
        print_json(current.model_dump(mode="json"))
        return
    for name in Policy.model_fields:
        if name not in ("nodes", "classes", "format"):
            echo(f"{name:30} {_format_value(getattr(current, name)):14} {Policy.describe_field(name)}")
    for node, tags in sorted(current.nodes.items()):
        for name in type(tags).model_fields:
            echo(f"{node + '.' + name:30} {_format_value(getattr(tags, name)):14} {tags.describe_field(name)}")
    for name, traffic_class in current.get_traffic_classes().items():
        values = traffic_class.model_dump(mode="json")
        summary = "  ".join(f"{key}={json.dumps(value)}" for key, value in values.items() if value != [])
        echo(f"classes.{name:22} {summary}".rstrip())


@policy.command("set")
@click.argument("changes", nargs=-1, required=True, metavar="NAME=VALUE...")
@cluster_options
@json_option
def set_policy(changes: tuple[str, ...], as_json: bool) -> None:
    """Validate policy changes and apply them to all nodes.

    NAME is a setting listed by `holdfast config policy show`, NODE.TAG, or classes.CLASS.SETTING. Examples:
    `durability=degrading`, `synchronous_node_count=2`, `n3.promotable=false`, `classes.background.users=etl,reports`.
    An empty VALUE resets a setting, or a whole class (`classes.background=`), to its default.
    """
    parsed = parse_changes(changes)
    if removed := describe_removed_settings("policy", parsed):
        raise ConfigurationError("; ".join(removed))
    submit_request("/policy", parsed, as_json)


@click.command()
@cluster_options
@json_option
def pause(as_json: bool) -> None:
    """Enter maintenance mode: agents take no action until `holdfast resume`."""
    submit_request("/policy", {"paused": True}, as_json)


@click.command()
@cluster_options
@json_option
def resume(as_json: bool) -> None:
    """Leave maintenance mode and resume automatic failover."""
    submit_request("/policy", {"paused": False}, as_json)


@click.command()
@cluster_options
@json_option
def approve(as_json: bool) -> None:
    """Approve a pending failover (when the policy has promotion=approved)."""
    submit_request("/approve", {}, as_json)


def parse_changes(assignments: tuple[str, ...]) -> dict[str, Any]:
    """Parse ``NAME=VALUE`` arguments into nested policy changes. Raises `ConfigurationError`."""
    changes: dict[str, Any] = {}
    for assignment in assignments:
        name, equals, text = assignment.partition("=")
        if not equals or not name:
            raise ConfigurationError(
                f"{assignment!r} is not NAME=VALUE, such as durability=degrading or n2.priority=10"
            )
        node, dot, tag = name.rpartition(".")  # a node's name may contain dots
        if name.startswith("classes."):
            _apply_class_change(changes.setdefault("classes", {}), assignment, name.removeprefix("classes."), text)
        elif dot:
            changes.setdefault("nodes", {}).setdefault(node, {})[tag] = _parse_value(text)
        else:
            changes[name] = _parse_value(text)
    return changes


def _apply_class_change(changes: dict[str, Any], assignment: str, name: str, text: str) -> None:
    """Apply ``CLASS.SETTING=VALUE``, or ``CLASS=`` to reset a class."""
    traffic_class, dot, setting = name.partition(".")
    if not dot:
        if text:
            example = f"use `classes.{name}.weight=20`, or `classes.{name}=` to reset the class"
            raise ConfigurationError(f"{assignment!r} does not name a setting of the class: {example}")
        changes[traffic_class] = None
        return
    value = _parse_value(text)
    if setting in _LIST_SETTINGS and value is not None and not isinstance(value, list):
        value = [part.strip() for part in text.split(",")]
    fields = changes.get(traffic_class)
    changes[traffic_class] = {**(fields or {}), setting: value}


_LIST_SETTINGS = ("users", "databases", "application_names")


def _parse_value(text: str) -> object:
    if text == "":
        return None
    try:
        return json.loads(text)
    except json.JSONDecodeError:
        return text


def _format_value(value: object) -> str:
    if isinstance(value, list | tuple):
        value = ",".join(value)
    return "-" if value is None or value == "" else str(value).lower() if isinstance(value, bool) else str(value)


def submit_request(path: str, body: dict[str, Any], as_json: bool) -> None:
    """Send an operator request to an agent, and print its reply."""
    from holdfast.api.requests import send_request

    message = run_with_cluster(lambda cluster: send_request(cluster, path, body))
    if as_json:
        print_json({"ok": True, "message": message})
    else:
        for line in expand_commands(message).splitlines():
            echo(line)
