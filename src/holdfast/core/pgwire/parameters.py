"""ParameterStatus values with a cheap equality test.

Each time a session acquires a pooled connection, the proxy compares its parameters with those reported to the client.
They are almost always equal, and a full comparison would cost more than forwarding a statement.
"""

from __future__ import annotations

from collections.abc import Iterable, Mapping
from functools import lru_cache
from typing import Any


class ServerParameters(dict):  # type: ignore[type-arg]
    """Parameter values by name. Modify only by item assignment, `update` or `|=`, which reset `equality_key`."""

    __slots__ = ("equality_key",)

    def __init__(self, values: Mapping[str, str] | Iterable[tuple[str, str]] = ()) -> None:
        super().__init__(values)
        self.equality_key: object | None = None
        """An object shared by equal instances once `equals` has compared them."""

    def __setitem__(self, name: str, value: str) -> None:
        self.equality_key = None
        super().__setitem__(name, value)

    def update(self, *values: Any, **kwargs: str) -> None:
        self.equality_key = None
        super().update(*values, **kwargs)

    def __ior__(self, values: Any) -> ServerParameters:  # type: ignore[misc]
        self.update(values)
        return self

    def equals(self, other: ServerParameters) -> bool:
        """Compare two instances, and set their keys so that callers can next compare those by identity."""
        if self.equality_key is None:
            self.equality_key = _get_equality_key(frozenset(self.items()))
        if other.equality_key is None:
            other.equality_key = _get_equality_key(frozenset(other.items()))
        return self.equality_key is other.equality_key or self == other


def intern_parameters(values: Mapping[str, str]) -> ServerParameters:
    """Return a shared instance with these values, to save memory. It must not be modified."""
    return _intern_cached(frozenset(values.items()))


@lru_cache(maxsize=256)
def _intern_cached(items: frozenset[tuple[str, str]]) -> ServerParameters:
    return ServerParameters(items)


@lru_cache(maxsize=256)
def _get_equality_key(items: frozenset[tuple[str, str]]) -> object:
    return object()
