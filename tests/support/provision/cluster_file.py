"""An output directory that follows a cluster file."""

import json
from datetime import datetime
from pathlib import Path
from typing import Any

from holdfast.features.deploy.apply.parsing import parse_declaration
from holdfast.features.deploy.provision.directory import write_directory
from holdfast.features.deploy.provision.operations import OutputPlan, plan_output
from holdfast.features.deploy.provision.rules import InitRequest


def declare_hosts(*numbers: int) -> dict[str, dict[str, str]]:
    return {f"n{number}": {"address": f"127.78.0.{number}"} for number in numbers}


def run_init(
    directory: Path, *, created: bool = True, now: datetime | None = None, allow: tuple[str, ...] = (), **keys: Any
) -> OutputPlan:
    """Apply a file of three nodes, in which ``keys`` are replaced."""
    text = json.dumps({"name": "main", "hosts": declare_hosts(1, 2, 3)} | keys)
    declaration = parse_declaration(text, directory.with_name("cluster.json"))
    plan = plan_output(directory, InitRequest(declaration, is_created=created, allowed_changes=allow), now)
    write_directory(directory, plan.files, is_new=plan.is_new)
    return plan


def read_tree(directory: Path) -> dict[str, str]:
    return {str(path.relative_to(directory)): path.read_text() for path in directory.rglob("*") if path.is_file()}


def edit(path: Path, old: str, new: str) -> None:
    assert old in path.read_text()
    path.write_text(path.read_text().replace(old, new))


def remove_records(directory: Path) -> None:
    """Remove the records of the generated files and of the cluster's creation."""
    for path in (directory / "generated.json", *directory.glob("hosts/*/*.json")):
        path.unlink()
    inventory = json.loads((directory / "inventory.json").read_text())
    del inventory["creation"]
    (directory / "inventory.json").write_text(json.dumps(inventory))
