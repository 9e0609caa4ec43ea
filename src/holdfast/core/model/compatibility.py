"""Fields that an earlier release does not know (docs/internals/formats.md)."""

import re
from collections.abc import Iterator, Mapping
from dataclasses import dataclass, fields, is_dataclass
from functools import cache
from typing import Any, NamedTuple, get_args, get_type_hints

from pydantic import BaseModel, GetJsonSchemaHandler
from pydantic_core import CoreSchema, from_json, to_json


@dataclass(frozen=True, slots=True)
class AddedIn:
    """Annotation of a field that is written only while it differs from its default, so that ``release`` can be undone.

    The default must be a constant that selects the behavior of earlier releases.
    """

    release: str

    def __get_pydantic_json_schema__(self, schema: CoreSchema, handler: GetJsonSchemaHandler) -> dict[str, Any]:
        return {**handler(schema), "x-added-in": self.release}


class _Field(NamedTuple):
    name: str
    annotation: Any
    default: Any
    release: str | None


def parse_release(text: str) -> tuple[int, ...]:
    """Return the numbers of a version such as ``0.3.0`` or ``0.3.0+site1``. Other text sorts before every release."""
    match = re.match(r"(\d{1,9})\.(\d{1,9})\.(\d{1,9})", text)
    return () if match is None else tuple(map(int, match.groups()))


def omit_unused_fields(record: object, raw: bytes) -> bytes:
    """Return ``raw``, the JSON of ``record``, without the `AddedIn` fields that have their defaults."""
    kind: type = type(record)
    if not _has_added_fields(kind):
        return raw
    document = from_json(raw)
    for path, field, value in _walk(record, ()):
        if value == field.default:
            parent = document
            for key in path:
                parent = parent.get(str(key), {}) if isinstance(parent, dict) else parent[key]
            parent.pop(field.name, None)
    return to_json(document)


def find_required_releases(record: object) -> dict[str, str]:
    """Return the release of each `AddedIn` field that is in use, by dotted name."""
    return {
        ".".join(map(str, (*path, field.name))): field.release
        for path, field, value in _walk(record, ())
        if field.release is not None and value != field.default
    }


def find_release_blocker(before: object, after: object, releases: Mapping[str, str]) -> str | None:
    """Return why a process could not read ``after``, or None. ``releases`` has "" for a process of unknown version."""
    in_use = max(map(parse_release, find_required_releases(before).values()), default=())
    for name, required in find_required_releases(after).items():
        older = [
            f"{process} runs {release or 'an unknown version'}"
            for process, release in sorted(releases.items())
            if parse_release(release) < parse_release(required)
        ]
        if older and parse_release(required) > in_use:
            return f"{name} needs Holdfast {required}, but {', '.join(older)}: upgrade and start every process first"
    return None


def _walk(value: object, path: tuple[Any, ...]) -> Iterator[tuple[tuple[Any, ...], _Field, object]]:
    """Yield each `AddedIn` field at any depth, with the path of the object that has it, and its value."""
    if isinstance(value, Mapping | tuple | list | frozenset | set):
        for key, item in value.items() if isinstance(value, Mapping) else enumerate(value):
            yield from _walk(item, (*path, key))
    kind: type = type(value)
    for field in _list_fields(kind):
        item = getattr(value, field.name)
        if field.release is not None:
            yield path, field, item
        yield from _walk(item, (*path, field.name))


@cache
def _has_added_fields(root: type) -> bool:
    pending: list[Any] = [root]
    seen: set[type] = set()
    while pending:
        annotation = pending.pop()
        pending += get_args(annotation)
        if isinstance(annotation, type) and annotation not in seen:
            seen.add(annotation)
            pending += [field.annotation for field in _list_fields(annotation)]
    return any(field.release for kind in seen for field in _list_fields(kind))


@cache
def _list_fields(kind: type) -> tuple[_Field, ...]:
    if issubclass(kind, BaseModel):
        return tuple(
            _Field(n, f.annotation, f.default, _get_release(*f.metadata)) for n, f in kind.model_fields.items()
        )
    if not is_dataclass(kind):
        return ()
    hints = get_type_hints(kind, include_extras=True)
    return tuple(_Field(f.name, hints[f.name], f.default, _get_release(*get_args(hints[f.name]))) for f in fields(kind))


def _get_release(*metadata: object) -> str | None:
    return next((item.release for item in metadata if isinstance(item, AddedIn)), None)
