"""Record the formats of this version as those of the last release: ``python tools/formats.py``.

tests/lint/test_formats.py compares every later version with the record; see docs/internals/formats.md.
"""

import dataclasses
import importlib
import json
import re
from collections.abc import Iterator
from pathlib import Path
from types import ModuleType
from typing import Any

from pydantic import TypeAdapter
from pydantic.json_schema import GenerateJsonSchema

from holdfast import __version__
from holdfast.agent.worker import ALLOWED_METHODS
from holdfast.api.worker import get_method_types
from holdfast.core.config.policy import Policy
from holdfast.core.config.settings import FILE_MODELS
from holdfast.core.model.compatibility import parse_release
from holdfast.core.model.dcs_keys import DcsKeys
from holdfast.core.model.json_record import JsonRecord, StrictRecord
from holdfast.features.deploy.apply.types import Declaration
from holdfast.features.deploy.provision.types import Inventory
from holdfast_lab.sandbox.layout import ClusterFile

ROOT = Path(__file__).resolve().parents[1]
SNAPSHOT = ROOT / "tests/lint/released_formats.json"

Formats = dict[str, dict[str, Any]]
"""Properties by dotted name. ``*`` stands for any key of a mapping, and ``[]`` for any item of a list."""

FILES = {kind.__name__: kind for kind in FILE_MODELS}
FIXED = frozenset({
    "ArchiveState", "BackupRecord", "ClusterMove", "Event", "FencingRecord", "FinishedMigration",
    "HoldAcknowledgement", "HoldRequest", "IsolationRecord", "MoveReport", "NetworkFenceRecord", "QuarantinedQuery",
    "RemoteRegion", "RepositoryRecord", "SlotMarker", "StoredConfiguration", "_Trial",
})  # fmt: skip
"""Records that a process can neither reject nor read in part without a risk, so that they cannot gain fields."""

OTHER_RECORDS = frozenset({
    "AbsentAnswers", "BackendWaits", "BackupRequest", "CatalogVersion", "CertificateCheck", "ClientTrust",
    "ConnectionShortage", "HbaRule", "InterruptedCommits", "LoginCheck", "LoginCheckResult", "Md5Check", "PeerReply",
    "PeerRequest", "Policy", "ProxyBackends", "QuorumProgress", "ReplicationProgress", "RoleAccess", "RoleLookup",
    "ServerSocket", "SocketLogin",
})  # fmt: skip
"""Types that are stored or exchanged, but are no `JsonRecord`."""

_CONSTANT = r"(?:[A-Z_]+_FORMAT|(?!_?UNDEFINED)[A-Z_]*_FILE|API_VERSION|FORMAT_VERSION)"
_DEFINITION = re.compile(rf"(?m)^class |^{_CONSTANT}\b|^[A-Z_]+_DCS_KEY\b")
_LOWER_BOUNDS = ("minimum", "exclusiveMinimum", "minItems", "minLength")
_UPPER_BOUNDS = ("maximum", "exclusiveMaximum", "maxItems", "maxLength", "maxProperties")


class _SchemaGenerator(GenerateJsonSchema):
    def handle_invalid_for_json_schema(self, schema: object, error_info: str) -> dict[str, Any]:
        return {}


def describe_formats() -> Formats:
    """Describe everything that this version stores or exchanges."""
    formats: Formats = {"release": {"value": __version__}}
    formats |= {f"key {name}": {"value": key} for name, key in vars(DcsKeys("c")).items() if isinstance(key, str)}
    records: dict[str, type] = {}
    for module in _import_modules():
        for name, value in vars(module).items():
            if re.fullmatch(_CONSTANT, name) and isinstance(value, int | str):
                key = f"file {value}" if name.endswith("_FILE") else name
                assert formats.setdefault(key, {"value": value})["value"] == value, f"two constants are named {name}"
            elif name.endswith("_DCS_KEY"):
                entry = {"value": DcsKeys("c").build(value)}
                key = f"key {name.removesuffix('_DCS_KEY').lower()}"
                assert formats.setdefault(key, entry) == entry, f"two keys are named {name}"
            elif isinstance(value, type) and _is_record(value):
                assert records.setdefault(value.__name__, value) is value, f"two records are named {name}"
    missing = (FIXED | OTHER_RECORDS) - records.keys()
    assert not missing, f"no module defines {', '.join(sorted(missing))}"
    for name, kind in records.items():
        is_strict = issubclass(kind, StrictRecord | Policy)
        formats |= describe_type(name, kind, "strict" if is_strict else "fixed" if name in FIXED else "report")
    files: dict[str, type] = {
        **FILES,
        "HostInventory": Inventory,
        "ClusterFile": ClusterFile,
        "Declaration": Declaration,
    }
    for name, kind in files.items():
        formats |= describe_type(name, kind, "file")
    return formats | _describe_worker() | _describe_routes(records)


def _import_modules() -> Iterator[ModuleType]:
    for root, package in ((ROOT / "src", "holdfast"), (ROOT / "lab/src", "holdfast_lab/sandbox")):
        for path in sorted((root / package).rglob("*.py")):
            parts = path.relative_to(root).with_suffix("").parts
            if parts[-1] != "__main__" and _DEFINITION.search(path.read_text()):
                yield importlib.import_module(".".join(parts).removesuffix(".__init__"))


def _is_record(kind: type) -> bool:
    """Decide by the name and the bases alone, so that a record can move to another module."""
    return kind.__name__ in OTHER_RECORDS or (dataclasses.is_dataclass(kind) and JsonRecord in kind.__mro__)


def _describe_worker() -> Formats:
    formats: Formats = {}
    for kind, methods in ALLOWED_METHODS.items():
        for method in methods:
            name = f"worker {kind.__name__} {method.__name__}"
            types = get_method_types(method)
            formats[name] = {"value": sorted(types.arguments)}
            for part, adapter in (types.arguments | {"result": types.result}).items():
                formats |= describe_type(f"{name} {part}", adapter, "report")
    return formats


def _describe_routes(records: dict[str, type]) -> Formats:
    formats: Formats = {}
    for server in ("agent", "proxy"):
        document = json.loads((ROOT / f"docs/reference/openapi-{server}.json").read_text())
        definitions = document["components"]["schemas"] | {name: {"type": name} for name in records}
        for path, operations in document["paths"].items():
            for method, operation in operations.items():
                name = f"{server} {method.upper()} {path}"
                formats[name] = {"value": operation["security"]}
                formats |= {f"{name}?{parameter['name']}": {} for parameter in operation["parameters"]}
                bodies = {"request": operation.get("requestBody", {}), "response": operation["responses"]["200"]}
                for part, body in bodies.items():
                    if schema := body.get("content", {}).get("application/json", {}).get("schema"):
                        formats[f"{name} {part}"] = {"rule": "report"}
                        _flatten(f"{name} {part}", schema, definitions, formats)
    return formats


def describe_type(name: str, kind: type | TypeAdapter[Any], rule: str) -> Formats:
    """Describe a type that may change according to ``rule``: strict, fixed, report or file."""
    adapter = kind if isinstance(kind, TypeAdapter) else TypeAdapter(kind)
    schema = adapter.json_schema(schema_generator=_SchemaGenerator)
    formats: Formats = {name: {"rule": rule}}
    _flatten(name, schema, schema.get("$defs", {}), formats)
    for properties in formats.values() if rule == "file" else ():
        properties.pop("default", None)
    return formats


def _flatten(name: str, schema: dict[str, Any], definitions: dict[str, Any], formats: Formats) -> None:
    properties = formats.setdefault(name, {})
    for key in ("default", "pattern", "x-added-in", *_LOWER_BOUNDS, *_UPPER_BOUNDS):
        if key in schema and not isinstance(schema[key], dict):  # the fields of an object have their own defaults
            properties[key] = schema[key]
    values = [schema["const"]] if "const" in schema else schema.get("enum", [])
    if accepted := [f"={value}" for value in values] or schema.get("type", "").split():
        properties["accepts"] = sorted({*properties.get("accepts", ()), *accepted})
    if target := schema.get("$ref", "").rpartition("/")[2]:
        _flatten(name, definitions[target], definitions | {target: {}}, formats)  # a type may contain itself
    for alternative in (*schema.get("anyOf", ()), *schema.get("oneOf", ())):
        _flatten(name, alternative, definitions, formats)
    children = [*schema.get("properties", {}).items(), *enumerate(schema.get("prefixItems", ()))]
    children += [("[]", schema.get("items")), ("*", schema.get("additionalProperties"))]
    children += [("*", child) for child in schema.get("patternProperties", {}).values()]
    children.append(("(key)", schema.get("propertyNames")))
    for child_name, child in children:
        if isinstance(child, dict):
            _flatten(f"{name}.{child_name}", child, definitions, formats)
    for child_name in schema.get("required", ()):
        formats[f"{name}.{child_name}"]["required"] = True


def find_incompatibilities(old: Formats, new: Formats) -> dict[str, str]:
    """Return, by name, the changes that would break a rolling upgrade from ``old`` or the return to it."""
    problems = {}
    for name in sorted((old.keys() | new.keys()) - {"release"}):
        rule = old.get(name.partition(".")[0], {}).get("rule")
        parent = name.rpartition(".")[0]
        if name not in new:
            problem = None if parent in old and parent not in new else "was removed or renamed"
        elif name in old:
            problem = _check_change(rule, old[name], new[name])
        elif rule and parent in old:
            problem = _check_addition(rule, new[name], old["release"]["value"], new["release"]["value"])
        else:
            problem = None
        if problem:
            problems[name] = problem
    return problems


def _check_addition(rule: str, properties: dict[str, Any], released: str, current: str) -> str | None:
    if properties.get("required"):
        return "is new and has no default"
    if rule == "fixed":
        return "is new, and the last release would ignore or erase it"
    if rule == "strict":
        if not parse_release(released) < parse_release(properties.get("x-added-in", "")) <= parse_release(current):
            return "is new, and the last release would reject it: annotate it with AddedIn and the next version"
        if "default" not in properties:
            return "needs a default that is a scalar, None or ()"
    return None


def _check_change(rule: str | None, old: dict[str, Any], new: dict[str, Any]) -> str | None:
    keys = old.keys() | new.keys()
    if "x-added-in" not in new:  # the last release reads the field, so it may always be written
        keys.discard("x-added-in")
    for key in sorted(keys):
        before = old.get(key, "nothing")
        after = new.get(key, "nothing")
        if before != after and not (rule == "file" and key in old and _is_wider(key, before, new.get(key))):
            return f"changed {key} from {before} to {after}"
    return None


def _is_wider(key: str, before: Any, after: Any) -> bool:
    return bool(
        after is None
        or (key == "accepts" and set(before) <= set(after))
        or (key in _LOWER_BOUNDS and after < before)
        or (key in _UPPER_BOUNDS and after > before)
    )


def main() -> None:
    lines = [f"{json.dumps(name)}: {json.dumps(value, sort_keys=True)}" for name, value in describe_formats().items()]
    SNAPSHOT.write_text("{\n" + ",\n".join(sorted(lines)) + "\n}\n")


if __name__ == "__main__":
    main()
