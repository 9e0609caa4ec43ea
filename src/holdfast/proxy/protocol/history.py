"""The names that a session with a dedicated connection has used since the server last reported its state.

They are compared with the catalog only when that is known to have changed, or when the session moves to another
connection. See docs/internals/proxy.md.
"""

from __future__ import annotations

import re
from bisect import bisect_left
from collections.abc import Iterable
from typing import Final, NamedTuple

from holdfast.core.sql.lexer import Statement
from holdfast.core.sql.script import analyze
from holdfast.proxy.protocol.inspection import InspectionRow
from holdfast.proxy.protocol.stateful_objects import Hazards, StateChangeRisk, find_used_keys, split_words

STATEMENTS_MAX: Final = 256
"""The number of a session's statements at which their names are merged."""
NAMES_BYTES_MAX: Final = 64 * 1024
"""A session whose distinct names take more space counts as having used every object."""
_CACHE_BYTES_MAX: Final = 1024 * 1024
_CACHE_ENTRY_BYTES: Final = 256

_NAME: Final = rb'\s++(?:"?\w++"?\.)?"?(\w{1,63})'
_CALLED: Final = re.compile(rb'\b(?:select|call|from|join)(?=%b"?\s*+\()' % _NAME)
_DEFINED: Final = re.compile(
    rb"\s*+create\s++(?:or\s++replace\s++)?(?:function|procedure|(?:materialized\s++)?view)" + _NAME
)
_RUNS_NO_CODE: Final = re.compile(
    rb"\s*+(?:drop|grant|revoke|comment|(?:alter|create(?:\s++or\s++replace)?)\s++(?:function|procedure|trigger|view))\s"
)
_NEEDS_TEXT: Final = re.compile(rb"_to_xml|ts_stat|ts_rewrite|pg_settings")
"""Built-in objects that the fast path accepts, although they run the code in a string or change a setting."""


class UsedNames(NamedTuple):
    """The names in one or more statements. Zero bytes separate them, which takes a tenth of the space of a set."""

    keys: bytes
    """The keys (`stateful_objects`) of the objects that may have run."""
    called: bytes
    """Words that are either keywords, or name a routine or type."""
    defined: bytes
    """The routines and views that were created, and whose source the proxy has therefore seen."""


def _find_names(statements: Iterable[Statement]) -> tuple[UsedNames, bool]:
    """Return the names, and whether they would be the same with other string constants."""
    keys: set[bytes] = set()
    called: list[bytes] = []
    defined: list[bytes] = []
    is_plain = True
    for statement in statements:
        code = statement.code
        command = statement.head[0]
        if match := _DEFINED.match(code):
            defined.append(match[1])
        if _RUNS_NO_CODE.match(code):
            keys.add(command)  # the key of event triggers
            continue
        if b"(" in code:
            called += _CALLED.findall(code)
        if command == b"do" or _NEEDS_TEXT.search(code):
            is_plain = False
            code = statement.sql.lower()
        keys |= find_used_keys(code)
    return UsedNames(b"\0".join(keys), b"\0".join(called), b"\0".join(defined)), is_plain


def _split(lists: Iterable[bytes]) -> set[bytes]:
    return set(b"\0".join(lists).split(b"\0")) - {b""}


class NameCache:
    """The names in a database's recent statements, by `headers.hash_names`. Its sessions share them."""

    def __init__(self) -> None:
        self.by_hash: dict[int, UsedNames] = {}
        self._bytes = 0

    def add(self, text_hash: int, names: UsedNames) -> None:
        if self._bytes > _CACHE_BYTES_MAX:
            self.by_hash.clear()
            self._bytes = 0
        self.by_hash[text_hash] = names
        self._bytes += _CACHE_ENTRY_BYTES + sum(map(len, names))

    def list_keys(self) -> set[bytes]:
        return _split(names.keys for names in self.by_hash.values())


class SessionHistory:
    """The unverified work of one session. Its size is bounded."""

    __slots__ = ("__weakref__", "_bytes", "_cache", "_merged", "_trusted", "is_complete", "recent", "risk", "settings")

    def __init__(self, cache: NameCache) -> None:
        self._cache = cache
        self.recent: dict[int, UsedNames] = {}
        """The statements that need not be added again. The fast path keeps a reference to this dictionary."""
        self._merged: tuple[UsedNames, ...] = ()
        self._trusted = b""
        self._bytes = 0
        self.is_complete = True
        """False if names were dropped."""
        self.risk = StateChangeRisk.NONE
        """The highest risk of the work, according to any version of the catalog that the proxy has seen since."""
        self.settings: tuple[bytes, ...] = ()
        """The parameters that the work may have set."""

    @property
    def is_empty(self) -> bool:
        return self.is_complete and not (self.recent or self._merged or self.risk)

    def add(self, text_hash: int, sql: bytes) -> bool:
        """Record a statement that is not in `recent`. Return False if each execution needs an analysis of its text."""
        names = self._cache.by_hash.get(text_hash)
        is_plain = True
        if names is None:
            names, is_plain = _find_names(analyze(sql).possible_statements)
            if is_plain:
                self._cache.add(text_hash, names)
        if is_plain:
            self.recent[text_hash] = names
        elif names not in self._merged:
            self._merged += (names,)
        self._bytes += len(names.keys) + len(names.called) + len(names.defined)
        if len(self.recent) + len(self._merged) > STATEMENTS_MAX or self._bytes > 2 * NAMES_BYTES_MAX:
            self._merge()
        return is_plain

    def _merge(self) -> None:
        merged = UsedNames(*(b"\0".join(_split(lists)) for lists in zip(*self._list_names(), strict=True)))
        self.recent.clear()
        self._bytes = 0
        self.is_complete &= sum(map(len, merged)) <= NAMES_BYTES_MAX
        self._merged = (merged,) if self.is_complete else ()

    def _list_names(self) -> list[UsedNames]:
        return [*self._merged, *self.recent.values()]

    def list_keys(self) -> set[bytes]:
        return _split(names.keys for names in self._list_names())

    def list_defined(self) -> set[bytes]:
        return _split((self._trusted, *(names.defined for names in self._list_names())))

    def list_called(self) -> set[bytes]:
        return _split(names.called for names in self._list_names())

    def add_risk(self, risk: StateChangeRisk, settings: Iterable[bytes] = ()) -> None:
        """Record that the session may have state of which the proxy does not know."""
        self.risk = max(self.risk, risk)
        self.settings = tuple({*self.settings, *settings})
        if sum(map(len, self.settings)) > NAMES_BYTES_MAX:
            self.risk = StateChangeRisk.OPAQUE
            self.settings = ()

    def apply_hazards(self, hazards: Hazards) -> None:
        """Add the risk of those of the objects that the session may have used."""
        if hazards.risks and not self.is_empty:
            risk = hazards.rate_keys(self.list_keys()) if self.is_complete else max(hazards.risks.values())
            if risk:
                self.add_risk(risk, hazards.settings)

    def copy_from(self, other: SessionHistory) -> None:
        self._merged = tuple(other._list_names())
        self._trusted = other._trusted
        self.is_complete = other.is_complete
        self.add_risk(other.risk, other.settings)

    def clear(self, absent: Iterable[bytes] = ()) -> None:
        """Forget the work, whose effect is known. Later calls of the ``absent`` routines are no sign of a DROP."""
        trusted = b"\0".join(self.list_defined().union(absent))
        self._trusted = trusted if len(trusted) <= NAMES_BYTES_MAX else b""
        self.recent.clear()
        self._merged = ()
        self._bytes = 0
        self.is_complete = True
        self.risk = StateChangeRisk.NONE
        self.settings = ()


def build_texts(keys: Iterable[bytes]) -> list[bytes]:
    """Return pseudo-statements for which a catalog check reads all objects that ``keys`` can reach."""
    return [b"insert", *keys]


class CatalogSurvey:
    """The result of `catalog_queries.build_survey_query`, which began at the monotonic time ``began_s``."""

    def __init__(self, rows: list[InspectionRow], began_s: float) -> None:
        (has_stateful_code,), (next_xid, callable_names), *ages = rows
        self.began_s = began_s
        self.has_stateful_code = has_stateful_code != b"false"
        self.next_xid = int(next_xid)
        self._callable = frozenset(split_words(callable_names))
        self._ages = sorted((int(age), key) for age, key in ages)
        self.checked_keys: set[bytes] = set()
        """The keys whose objects have been read since."""

    def count_xids_since(self, xid: int) -> int:
        """Return the distance from an earlier ``next_xid``, which is negative if the server is behind it."""
        return (self.next_xid - xid + 2**31) % 2**32 - 2**31

    def list_changed(self, history: SessionHistory, xid: int) -> list[bytes]:
        """Return the keys of the routines and views that other sessions have written since ``xid`` was the next."""
        newer = self._ages[: bisect_left(self._ages, (self.count_xids_since(xid) + 1,))]
        own = history.list_defined() if newer else ()
        return [key for _, key in newer if key.rstrip(b"(").lower() not in own]

    def list_absent(self, history: SessionHistory) -> set[bytes]:
        """Return the routines that the session has called, has not created, and that do not exist."""
        return history.list_called() - self._callable - history.list_defined()
