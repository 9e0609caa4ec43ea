"""JSON serialization and format versions of stored records."""

import json
import re
from collections.abc import Callable
from functools import cache
from typing import Any, Self

from pydantic import ConfigDict, TypeAdapter, ValidationError

from holdfast.core.model.compatibility import omit_unused_fields
from holdfast.core.model.errors import StoredStateError

get_adapter: Callable[[type], TypeAdapter[Any]] = cache(TypeAdapter)
"""Cached pydantic adapter of a dataclass."""


class JsonRecord:
    """Base of dataclasses that are stored or sent as JSON."""

    __slots__ = ()

    def to_json(self) -> bytes:
        """Serialize the record."""
        return omit_unused_fields(self, get_adapter(type(self)).dump_json(self))

    @classmethod
    def from_json(cls, raw: bytes) -> Self:
        """Parse a record; raise `StoredStateError` if it is malformed."""
        try:
            record: Self = get_adapter(cls).validate_json(raw)
        except ValidationError as error:
            name = re.sub(r"(?<!^)(?=[A-Z])", " ", cls.__name__).lower()
            raise StoredStateError(f"the {name} cannot be read: {describe_invalid_record(error)}") from error
        return record


class StrictRecord(JsonRecord):
    """Base of records that are unreadable with an unknown field at any depth, so that it is never ignored or erased."""

    __slots__ = ()
    __pydantic_config__ = ConfigDict(extra="forbid")


def find_unknown_field(error: ValidationError) -> str | None:
    """Return the dotted name of the first field that this version does not know."""
    kinds = ("extra_forbidden", "unexpected_keyword_argument")
    return next((".".join(map(str, e["loc"])) for e in error.errors() if e["type"] in kinds), None)


def describe_invalid_record(error: ValidationError) -> str:
    """Return the reason why a record is unreadable, as a clause for a message."""
    if name := find_unknown_field(error):
        return f"its field {name!r} is unknown: use the version of Holdfast that wrote it"
    return error.errors()[0]["msg"]


def check_format(raw: bytes, name: str, supported: int, upgrade_hint: str) -> None:
    """Raise `StoredStateError` if ``raw`` declares another format. Call it before validating the fields."""
    try:
        version = json.loads(raw).get("format")
    except ValueError, AttributeError, RecursionError:
        return  # reported by the validation
    if isinstance(version, int) and version != supported:
        hint = upgrade_hint if version < supported else "upgrade every process of the cluster to the same version"
        raise StoredStateError(f"the {name} has format {version}, this version reads {supported}: {hint}")
