"""JSON serialization and format versions of stored records."""

import json
import re
from collections.abc import Callable
from functools import cache
from typing import Any, Self

from pydantic import TypeAdapter, ValidationError

from holdfast.core.model.errors import StoredStateError

get_adapter: Callable[[type], TypeAdapter[Any]] = cache(TypeAdapter)
"""Cached pydantic adapter of a dataclass."""


class JsonRecord:
    """Base of dataclasses that are stored or sent as JSON."""

    __slots__ = ()

    def to_json(self) -> bytes:
        """Serialize the record."""
        return get_adapter(type(self)).dump_json(self)

    @classmethod
    def from_json(cls, raw: bytes) -> Self:
        """Parse a record; raise `StoredStateError` if it is malformed."""
        try:
            record: Self = get_adapter(cls).validate_json(raw)
        except ValidationError as error:
            name = re.sub(r"(?<!^)(?=[A-Z])", " ", cls.__name__).lower()
            raise StoredStateError(f"the {name} cannot be read: {error.errors()[0]['msg']}") from error
        return record


def check_format(raw: bytes, name: str, supported: int, upgrade_hint: str) -> None:
    """Raise `StoredStateError` if ``raw`` declares another format. Call it before validating the fields."""
    try:
        version = json.loads(raw).get("format")
    except (ValueError, AttributeError, RecursionError):
        return  # reported by the validation
    if isinstance(version, int) and version != supported:
        hint = upgrade_hint if version < supported else "upgrade every process of the cluster to the same version"
        raise StoredStateError(f"the {name} has format {version}, this version reads {supported}: {hint}")
