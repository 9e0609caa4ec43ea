"""Parsing of a declaration, and the checks that need no cluster.

Errors quote no line of the file, in which the operator may have put a password by mistake.
"""

import json
import re
import tomllib
from collections.abc import Callable, Iterable, Iterator
from pathlib import Path
from typing import Any, Final

import yaml
from pydantic import ValidationError

from holdfast.core.config.removed_settings import describe_removed_settings
from holdfast.core.config.validation import format_validation_error
from holdfast.core.model.errors import ConfigurationError
from holdfast.features.deploy.apply.rules import check_declaration
from holdfast.features.deploy.apply.types import Declaration, DeclaredMembers, DeclaredSetup
from holdfast.postgres.config import validate_parameters

_JSON_SCALAR: Final = re.compile(r"true|false|null|-?(0|[1-9][0-9]*)(\.[0-9]*[1-9])?(e[-+]?[0-9]+)?")
"""A fraction that ends in zero stays text, because it may be a version such as 1.10."""
_QUOTED_YAML_TEXT: Final = re.compile(r"((?<=alias)|(?<=handle)) .*")
"""The name in an error about an alias or a tag, which may be a password that begins with ``*`` or ``!``."""


class _Pairs(list[tuple[str, Any]]):
    """The entries of a mapping, before the check for duplicate keys."""


def load_declaration(path: Path, warn: Callable[[str], None] = lambda message: None) -> Declaration:
    """Read a TOML file, or YAML or JSON by its suffix, and check it without a cluster.

    Password files are not read, and need not exist yet. ``warn`` receives a message for each removed hook. Raises
    `ConfigurationError`, which names the key.
    """
    try:
        return parse_declaration(path.read_text(encoding="utf-8"), path, warn)
    except UnicodeError:
        raise ConfigurationError(f"{path}: the file is not in UTF-8") from None
    except OSError as error:
        raise ConfigurationError(f"{path}: {error.strerror}") from error
    except ConfigurationError as error:
        raise ConfigurationError(f"{path}: {error}") from None


def parse_declaration(text: str, path: Path, warn: Callable[[str], None] = lambda message: None) -> Declaration:
    """Parse and check the text of the file ``path``. Raises `ConfigurationError`, which names the key."""
    try:
        document = _build_value(_parse(text, path.suffix.lower()), "")
    except RecursionError:
        raise ConfigurationError("the file is nested too deeply, or an alias refers to itself") from None
    if not isinstance(document, dict):
        raise ConfigurationError(f"the file should consist of the sections {', '.join(Declaration.model_fields)}")
    try:
        declaration = Declaration.model_validate(_normalize(document, path.parent))
    except ValidationError as error:
        raise ConfigurationError("; ".join(map(_format_error, error.errors()))) from None
    for name, value in (declaration.parameters or {}).items():
        if value is not None:
            validate_parameters({name: value}, f"parameters.{name}")
    for message in describe_removed_settings("hooks", document.get("hooks") or ()):
        warn(message)
    declaration = _derive_members(declaration)
    check_declaration(declaration)
    return declaration


def _derive_members(declaration: Declaration) -> Declaration:
    if declaration.hosts is None:
        return declaration
    if declaration.members is not None:
        raise ConfigurationError("members: the hosts imply them: remove the section")
    if declaration.name is None:
        raise ConfigurationError("name: a file with hosts must name its cluster: add a name such as main")
    nodes = tuple(name for name, host in declaration.hosts.items() if host.kind == "node")
    witnesses = tuple(name for name, host in declaration.hosts.items() if host.kind == "witness")
    if not nodes:
        raise ConfigurationError("hosts: none is a node: add one")
    return declaration.model_copy(update={"members": DeclaredMembers(nodes=nodes, witnesses=witnesses)})


def _parse(text: str, suffix: str) -> Any:
    try:
        if suffix == ".json":
            return json.loads(text, object_pairs_hook=_Pairs)
        if suffix in (".yaml", ".yml"):
            root = yaml.compose(text, yaml.BaseLoader)
            return {} if root is None else _convert_yaml(root, ())
        return tomllib.loads(text)
    except yaml.MarkedYAMLError as error:
        place = "" if error.problem_mark is None else f" (at line {error.problem_mark.line + 1})"
        problem = _QUOTED_YAML_TEXT.sub("", error.problem or "")
        raise ConfigurationError(f"invalid syntax: {problem}{place}") from None
    except (yaml.YAMLError, ValueError) as error:
        raise ConfigurationError(f"invalid syntax: {error}") from None


def _convert_yaml(node: yaml.Node, path: tuple[str, ...]) -> Any:
    """Give scalars the types of JSON. YAML 1.1 would change the meaning of ``off``, ``no``, ``0600`` and ``12:30``."""
    if isinstance(node, yaml.SequenceNode):
        return [_convert_yaml(item, path) for item in node.value]
    if isinstance(node, yaml.ScalarNode):
        is_table = path[:-1] in ((), ("roles",), ("databases",), ("hosts",))
        if len(path) == 1 and path[0] in DeclaredSetup.model_fields:
            is_table = False
        if not node.value and node.style is None and not is_table:  # as a template's unset variable leaves it
            raise ConfigurationError(
                f"{'.'.join(path)}: has no value: write one, [] for an empty list, or null to reset a setting"
            )
        word = "null" if node.value in ("", "~") else node.value.lower()
        return json.loads(word) if node.style is None and _JSON_SCALAR.fullmatch(word) else node.value
    for key, _ in node.value:
        if not isinstance(key, yaml.ScalarNode) or key.value == "<<":
            raise ValueError(f"merge keys and complex keys are not supported (at line {key.start_mark.line + 1})")
    return _Pairs((key.value, _convert_yaml(value, (*path, key.value))) for key, value in node.value)


def _build_value(value: Any, prefix: str) -> Any:
    if isinstance(value, _Pairs):
        return _build_mapping(((key, _build_value(item, f"{prefix}{key}.")) for key, item in value), prefix)
    return [_build_value(item, prefix) for item in value] if isinstance(value, list) else value


def _build_mapping(pairs: Iterable[tuple[str, Any]], prefix: str) -> dict[str, Any]:
    mapping = {}
    for key, value in pairs:
        if key in mapping:
            raise ConfigurationError(f"{prefix}{key}: the key is given twice: remove one")
        mapping[key] = value
    return mapping


def _normalize(document: dict[str, Any], directory: Path) -> dict[str, Any]:
    _require_list(document, "hba", "")
    _require_list(document.get("members"), "witnesses", "members.")
    sections = {k: value for k, value in document.items() if value is not None or k not in Declaration.model_fields}
    if isinstance(parameters := sections.get("parameters"), dict):
        sections["parameters"] = _build_mapping(_flatten_parameters(parameters, ""), "parameters.")
    if isinstance(policy := sections.get("policy"), dict):
        for name in ("throttling", "quarantine"):  # Helm turns an unquoted on or off into a Boolean
            if isinstance(policy.get(name), bool):
                policy[name] = "on" if policy[name] else "off"
    for section in ("roles", "databases", "hosts"):
        if isinstance(objects := sections.get(section), dict):
            sections[section] = {name: {} if value is None else value for name, value in objects.items()}
    if isinstance(roles := sections.get("roles"), dict):
        for name, role in roles.items():
            _require_list(role, "member_of", f"roles.{name}.")
            _resolve_paths(role, directory, "password_file")
    _resolve_paths(sections, directory, "superuser_password_file", "standby_of", "vip_hook")
    _resolve_paths(sections.get("backup"), directory, "s3_key_file", "s3_ca_file")
    _resolve_paths(sections.get("certificates"), directory, "directory")
    return sections


def _resolve_paths(table: object, directory: Path, *keys: str) -> None:
    for key in keys:
        if isinstance(table, dict) and isinstance(table.get(key), str):
            table[key] = directory / table[key]


def _require_list(table: object, key: str, prefix: str) -> None:
    """Refuse the null that remains in YAML after the last item is deleted. It would leave that item in effect."""
    if isinstance(table, dict) and key in table and table[key] is None:
        raise ConfigurationError(f"{prefix}{key}: has no value: write [] for none, or omit the key to change nothing")


def _flatten_parameters(table: dict[str, Any], prefix: str) -> Iterator[tuple[str, str | None]]:
    for key, value in table.items():
        name = prefix + key.strip().lower()
        if isinstance(value, dict):  # TOML reads an extension's a.b = 1 as a nested table
            yield from _flatten_parameters(value, f"{name}.")
        elif isinstance(value, bool):
            yield name, "on" if value else "off"
        elif isinstance(value, int | float):
            yield name, str(value).removesuffix(".0")  # Helm writes 1000000 as 1e+06
        elif value is None or isinstance(value, str):
            yield name, value
        else:
            raise ConfigurationError(f"parameters.{name}: should be a string, a number or a Boolean")


def _format_error(error: Any) -> str:
    key = ".".join(str(part) for part in error["loc"] if part != "[key]")
    if error["type"] == "extra_forbidden":
        hint = "use password_file" if key.endswith(".password") else "see `holdfast manual admin/apply`"
        return f"{key}: the key is not known: {hint}"
    kind = {"model_type": "dict_type", "path_type": "string_type"}.get(error["type"], error["type"])
    return f"{key}: {format_validation_error(kind, error['msg'], error.get('ctx'))}"
