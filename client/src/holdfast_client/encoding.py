"""The hash of a call's arguments, and the stored form of its result."""

from __future__ import annotations

import dataclasses
import datetime
import hashlib
import json
from collections.abc import Mapping
from decimal import Decimal
from enum import Enum
from typing import Any
from uuid import UUID


def hash_call(name: str, arguments: Mapping[str, Any]) -> bytes:
    """Return a hash that is the same in every process. Raise TypeError for a value that has no stable form."""
    return hashlib.sha256(json.dumps([name, _normalize(arguments)]).encode()).digest()


def _normalize(value: Any) -> Any:
    if isinstance(value, Enum):
        return _normalize_object(value, value.value)
    if value is None or isinstance(value, str | int | float):
        return value
    if isinstance(value, tuple) and hasattr(value, "_fields"):
        return _normalize_object(value, list(value))
    if isinstance(value, list | tuple):
        return [_normalize(item) for item in value]
    if isinstance(value, Mapping):
        return {"map": sorted((json.dumps(_normalize(key)), _normalize(item)) for key, item in value.items())}
    if isinstance(value, set | frozenset):
        return {"set": sorted(json.dumps(_normalize(item)) for item in value)}
    if isinstance(value, bytes | bytearray | memoryview):
        return {"bytes": hashlib.sha256(value).hexdigest()}
    if isinstance(value, UUID | Decimal | datetime.date | datetime.time | datetime.timedelta):
        return str(value)
    if dataclasses.is_dataclass(value):
        return _normalize_object(value, {field.name: getattr(value, field.name) for field in dataclasses.fields(value)})
    if hasattr(value, "model_dump"):  # pydantic; that method would omit excluded fields and those of subclasses
        return _normalize_object(value, {name: item for name, item in value})  # noqa: C416 - a field may be named keys
    raise TypeError(
        f"could not hash an argument of type {type(value).__name__}. "
        "Pass plain data such as an identifier, or name the parameter in transaction(ignore=...)."
    )


def _normalize_object(value: object, content: Any) -> Any:
    # Deposit(5) and Withdrawal(5) differ only in their class.
    return {"class": type(value).__name__, "content": _normalize(content)}


def encode_result(value: object) -> str:
    """Return `value` as JSON, or raise TypeError."""
    try:
        return json.dumps(value, allow_nan=False)
    except (TypeError, ValueError) as error:
        raise TypeError(
            f"could not store the result of the transaction, which was rolled back: {error}. "
            "Return only JSON types, for example str(order.id)."
        ) from error
