"""The parameters that a server reports, compared at a glance.

A session that is given a shared connection must know whether the server there reports what the client was told. The
two are nearly always equal, and comparing a dozen names and values each time costs more than most of a statement does.
"""

from __future__ import annotations

from collections.abc import Iterable, Mapping
from functools import lru_cache
from typing import Any


class ServerParameters(dict):  # type: ignore[type-arg]
    """Names and values. They change by item, by ``update`` and by ``|=``, and in no other way."""

    __slots__ = ("equality_key",)

    def __init__(self, values: Mapping[str, str] | Iterable[tuple[str, str]] = ()) -> None:
        super().__init__(values)
        self.equality_key: object | None = None
        """One for all that are equal, once they were compared and until they change."""

    def __setitem__(self, name: str, value: str) -> None:
        self.equality_key = None
        super().__setitem__(name, value)

    def update(self, *values: Any, **kwargs: str) -> None:
        """As of any dictionary."""
        self.equality_key = None
        super().update(*values, **kwargs)

    def __ior__(self, values: Any) -> ServerParameters:  # type: ignore[misc]
        self.update(values)
        return self

    def equals(self, other: ServerParameters) -> bool:
        """Whether the two are equal; where the stamps are, nobody needs to ask."""
        if self.equality_key is None:
            self.equality_key = _get_equality_key(frozenset(self.items()))
        if other.equality_key is None:
            other.equality_key = _get_equality_key(frozenset(other.items()))
        return self.equality_key is other.equality_key or self == other


def intern_parameters(values: Mapping[str, str]) -> ServerParameters:
    """One object for all that know the same, so that many sessions take little room; nobody may change it."""
    return _intern_cached(frozenset(values.items()))


@lru_cache(maxsize=256)
def _intern_cached(items: frozenset[tuple[str, str]]) -> ServerParameters:
    return ServerParameters(items)


@lru_cache(maxsize=256)
def _get_equality_key(items: frozenset[tuple[str, str]]) -> object:
    """One for all that are equal, as long as it is remembered."""
    return object()
