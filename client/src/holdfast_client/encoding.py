"""The hash of a call's arguments, and the stored form of its result."""

import dataclasses
import hashlib
import json
from collections import OrderedDict, deque
from collections.abc import Mapping
from contextlib import suppress
from enum import Enum
from typing import Any

_TEXT_MODULES = {"datetime", "decimal", "fractions", "ipaddress", "pathlib", "uuid", "zoneinfo"}
_DJANGO_MODULES = {"django.db.models.base", "django.db.models.query"}
_PYDANTIC_TEXT_CLASSES = {"_BaseUrl", "_BaseMultiHostUrl", "Url", "MultiHostUrl", "NameEmail"}


def hash_call(name: str, arguments: Mapping[str, Any]) -> bytes:
    """Return a hash that is the same in every process. Raise TypeError for a value that has no stable form."""
    return hashlib.sha256(json.dumps([name, _normalize(arguments)]).encode()).digest()


def capture_state(arguments: Mapping[str, Any]) -> dict[str, str]:
    """Return the content that has a stable form: of the arguments, their items, and the attributes of these.

    Of the objects in attributes, only those of an ORM are examined further, because others may be shared services.
    """
    state = {}
    seen: dict[int, object] = {}
    pending = deque((name, argument, True) for name, argument in arguments.items())
    while pending:
        name, value, is_owned = pending.popleft()
        with suppress(TypeError, RecursionError):
            state[name] = repr(_normalize(value))
        if id(value) in seen:
            continue
        seen[id(value)] = value
        if name not in state and isinstance(value, dict | list | tuple | set | frozenset):
            items = list(value.items() if isinstance(value, dict) else enumerate(value))
            if found := [(f"{name}[{key!r}]", item, is_owned) for key, item in items if is_owned or _is_mapped(item)]:
                state[name] = f"{len(found)} items"  # an object that was added may have been changed too
                pending += found
        if is_owned or _is_mapped(value):
            pending += ((f"{name}.{key}", item, False) for key, item in getattr(value, "__dict__", {}).copy().items())
    return state


def _is_mapped(value: object) -> bool:
    kind = type(value)
    return hasattr(kind, "_sa_class_manager") or any(base.__module__ in _DJANGO_MODULES for base in kind.__mro__)


def _normalize(value: Any) -> Any:
    if isinstance(value, Enum):
        return _normalize_object(value, value.value)
    if value is None or isinstance(value, str | int | float):
        return value
    if isinstance(value, tuple) and hasattr(value, "_fields"):
        return _normalize_object(value, list(value))
    if isinstance(value, list | tuple | range):
        return [_normalize(item) for item in value]
    if isinstance(value, Mapping):
        # The items of a form or a query string omit all values of a repeated name but one.
        get_all = getattr(value, "getlist", None) or getattr(value, "getall", None)
        if get_all or isinstance(value, OrderedDict):
            return _normalize_object(value, [(key, get_all(key) if get_all else value[key]) for key in value])
        return {"map": sorted((json.dumps(_normalize(key)), _normalize(item)) for key, item in value.items())}
    if isinstance(value, set | frozenset):
        return {"set": sorted(json.dumps(_normalize(item)) for item in value)}
    if isinstance(value, bytes | bytearray | memoryview):
        return {"bytes": hashlib.sha256(value).hexdigest()}
    if isinstance(value, type):
        return {"type": f"{value.__module__}.{value.__qualname__}"}
    if hasattr(value, "get_secret_value"):  # its text is the same for all secrets
        return _normalize(value.get_secret_value())
    if any(map(_has_complete_text, type(value).__mro__)):
        return str(value)
    if dataclasses.is_dataclass(value):
        return _normalize_object(value, {field.name: getattr(value, field.name) for field in dataclasses.fields(value)})
    if hasattr(value, "model_dump"):  # pydantic; that method would omit excluded fields and those of subclasses
        return _normalize_object(value, {name: item for name, item in value})  # noqa: C416 - a field may be named keys
    raise TypeError(
        f"could not hash an argument of type {type(value).__name__}. "
        "Pass plain data such as an identifier, or name the parameter in transaction(ignore=...)."
    )


def _has_complete_text(kind: type) -> bool:
    package = kind.__module__.partition(".")[0]
    return kind.__name__ in _PYDANTIC_TEXT_CLASSES if package.startswith("pydantic") else package in _TEXT_MODULES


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
