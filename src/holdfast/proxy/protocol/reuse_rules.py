"""Rules that tell whether ``DISCARD ALL`` undoes everything that a session has done.

It keeps loaded libraries and their state, the placeholders of custom settings, the random seed and the temporary
schema, and PostgreSQL reports few of these. The rules therefore list what is known to leave none of them.
See docs/internals/decisions/2027-01-01-connection-reuse.md.
"""

from __future__ import annotations

import re
import struct
from collections.abc import Iterable, Mapping, Sequence
from dataclasses import dataclass, field
from functools import lru_cache
from typing import Final

from holdfast.core.model.role_lookup import NAME_BYTES_MAX
from holdfast.core.pgwire import messages as m
from holdfast.core.pgwire.frames import HEADER_BYTES
from holdfast.core.sql.builtin_functions import Trait, build_function_pattern
from holdfast.core.sql.catalog_walk import build_walk
from holdfast.proxy.protocol.catalog_queries import LAST_BUILTIN_OID
from holdfast.proxy.protocol.commit_tracking import TOKEN_SUPPORT_SQL
from holdfast.proxy.protocol.fast_batch import iter_messages

_CACHED_CODE_BYTES_MAX: Final = 2048
INPUT_BYTES_MAX: Final = 64 * 1024
"""Input of a session beyond which it is not examined."""

_SETTING: Final = rb"""(?:
    application_name|bytea_output|client_encoding|client_min_messages|datestyle|extra_float_digits|intervalstyle|jit
    |(?:default_)?transaction_(?:isolation|read_only|deferrable)|(?:idle_in_transaction_session|lock|statement)_timeout
    |search_path|standard_conforming_strings|synchronous_commit|timezone|work_mem)"""
"""Parameters that every role may set, and that RESET restores without a trace."""
_STARTUP_PARAMETER: Final = re.compile(rb"user|database|options|" + _SETTING, re.VERBOSE)
_STARTUP_OPTIONS: Final = re.compile(
    rb"(?>(?:\s*+(?:-c\s*+|--)(?:%b|holdfast\.\w++)=[^\s\\]*+)*)\s*+" % _SETTING, re.VERBOSE
)
_COMMAND: Final = re.compile(
    rb"""[\s(]*+(?:\Z
    |(?:select|insert|update|delete|merge|with|values|table|show|lock|notify|begin|start|commit|end|rollback|abort
       |savepoint|release|prepare|execute|deallocate|declare|fetch|move|close|discard)\b
    |(?:re)?set\s++(?:(?:session|local)\s++)?
       (?:%b|all|characteristics|constraints|names|role|time|transaction)(?![\w$]|\s*+\.))"""
    % _SETTING,
    re.VERBOSE,
)
# A nested comment or an unusual name does not match as a whole, and thus remains for `_UNKNOWN_SYNTAX`.
_QUOTED: Final = re.compile(
    rb"""'[^']*+'|--[^\n\r]*+|/\*(?>(?:[^*/]|\*(?!/)|/(?!\*))*)\*/|"([a-z_]\w*+)"(?!")|(".*|/\*.*)""", re.DOTALL
)
_UNKNOWN_SYNTAX: Final = re.compile(rb"""[^\s!-~]|['"\\]|/\*|\$(?!\d)|\w\$""")
_WORD: Final = re.compile(rb"[a-z_]\w*+")
_CALL: Final = re.compile(rb"\b([a-z_]\w*+)\s*+\(")
_OPERATOR: Final = re.compile(rb"[-+*/<>=~!@#%^&|`?]++")
_NUMBER: Final = re.compile(rb"\b\d++\b")
_TOKEN: Final = re.compile(rb"(?>(?:\w++\s*+\.\s*+(?=\w))*)(\w++|::|\S)")  # of a qualified name, the last part
_WITH_QUERY: Final = re.compile(rb"\b(\w++)\s++as\s*+(?:(?:not\s++)?materialized\s*+)?\(")
_TARGET: Final = re.compile(rb"\b(?:(insert|merge)\s++)?into\b")
_RELATION_LIST_STARTS: Final = frozenset((b"from", b"join", b"using", b"into", b"update", b"table"))
_RELATION_LIST_ENDS: Final = frozenset((b"select", b"where", b"group", b"order", b"returning", b";"))
_MESSAGES_WITHOUT_CODE: Final = frozenset((m.BIND, m.DESCRIBE, m.EXECUTE, m.CLOSE, m.FLUSH, m.SYNC))

BACKEND_SQL: Final = f"""SELECT /* holdfast: reuse, backend */
  pg_catalog.current_setting('plpgsql.print_strict_params', true) IS NULL
  AND pg_catalog.pg_my_temp_schema() OPERATOR(pg_catalog.=) '0'
  AND pg_catalog.current_setting('idle_session_timeout') OPERATOR(pg_catalog.=) '0',
  {TOKEN_SUPPORT_SQL}"""
"""A row that tells whether the backend is like a new one, and whether it can write commit tokens."""

_HARMLESS_CLASSES: Final = (
    "pg_namespace, pg_extension, pg_collation, pg_constraint, pg_trigger, pg_publication, pg_language"
)
"""The kinds of object, besides routines, relations and types, whose use runs no code of their own."""
_NAMED_CLASSES: Final = (
    "pg_proc, pg_class, pg_type, pg_rewrite, pg_policy, pg_attrdef, pg_constraint, pg_trigger, pg_operator, pg_cast, "
    "pg_am, pg_amop, pg_amproc, pg_opclass, pg_opfamily, pg_language, pg_statistic_ext, pg_publication_rel, "
    "pg_foreign_data_wrapper, pg_foreign_server, pg_user_mapping, pg_ts_template, pg_ts_dict"
)
"""The kinds of object that a statement reaches only through a routine, relation, type or operator that it names."""
_IS_UNKNOWN_CLASS: Final = f"<> ALL ('{{pg_proc, pg_class, pg_type, {_HARMLESS_CLASSES}}}'::regclass[])"

# An object is unsafe if it has code that is not known to be harmless, or if one of its parts uses an unsafe object.
# PL/pgSQL is left to `BACKEND_SQL`, which sees whether any has run. Comparisons and casts need not be spelled out in a
# statement, so they make the whole database unsafe, unless only a value of an extension's type can reach them.
# A plain index scan would hide the dead entries that `CatalogVersion.history` counts.
NAMES_SQL: Final = f"""SET /* holdfast: reuse */ search_path = pg_catalog, pg_temp;
SET /* holdfast: reuse */ statement_timeout = '1s';
SET /* holdfast: reuse */ jit = off;
SET /* holdfast: reuse */ enable_indexscan = off;
WITH /* holdfast: reuse, names */ RECURSIVE builtin AS (
  SELECT tableoid, oid, proname, (provolatile <> 'v' OR proname ~ '{build_function_pattern(Trait.DISCARDED)}')
    AND proname !~ '{build_function_pattern(Trait.NOT_DISCARDED)}' AS is_safe
  FROM pg_proc WHERE oid < 16384
), base_types AS (SELECT oid FROM pg_type WHERE oid >= 16384 AND typtype = 'b' AND typcategory <> 'A'
), routines AS (SELECT tableoid, * FROM pg_proc WHERE oid >= 16384
), relations AS (SELECT tableoid, * FROM pg_class WHERE oid >= 16384 AND relkind NOT IN ('i', 'I', 't')
), types AS (SELECT tableoid, * FROM pg_type WHERE oid >= 16384
), {build_walk("false")}, uses (class, object, used_class, used) AS MATERIALIZED (
  SELECT owner_class, owner, used_class, used FROM dependencies
  UNION SELECT owner_class, owner, 'pg_proc'::regclass, unnest(used_routines) FROM parts
  UNION SELECT owner_class, owner, 'pg_class'::regclass, unnest(used_relations) FROM parts
), unsafe (class, object) AS (
  SELECT p.tableoid, p.oid FROM routines p JOIN pg_language l ON l.oid = prolang
    WHERE lanname <> 'plpgsql' OR proargdefaults IS NOT NULL OR prosupport <> 0
  UNION SELECT tableoid, oid FROM builtin WHERE NOT is_safe
  UNION SELECT tableoid, oid FROM pg_class WHERE relkind = 'f' OR relname ~ '^pg_statistic'
    OR relkind = 'v' AND oid < 16384
      AND relname NOT IN ('pg_stat_activity', 'pg_stat_ssl', 'pg_locks', 'pg_prepared_statements', 'pg_cursors')
  UNION SELECT owner_class, owner FROM parts WHERE is_too_large
  UNION SELECT used_class, used FROM uses WHERE used_class {_IS_UNKNOWN_CLASS}
  UNION SELECT uses.class, uses.object FROM uses JOIN unsafe ON (used_class, used) = (unsafe.class, unsafe.object)
), operators AS (
  SELECT *, oprname ~ '^([<>]?=?|<>|!?~~?[*]?)$' AS is_implicit FROM pg_operator WHERE oid >= 16384
)
SELECT 'callable', string_agg(name, ' ') FROM (
  SELECT proname::text FROM builtin UNION SELECT word FROM pg_get_keywords()
  UNION SELECT relname FROM pg_class UNION SELECT typname FROM pg_type) AS known (name) WHERE name !~ '[^!-~]'
UNION ALL SELECT 'columns', string_agg(DISTINCT attname, ' ') FROM pg_attribute
  WHERE attrelid >= 16384 AND attnum > 0 AND attname !~ '[^!-~]'
UNION ALL SELECT 'unsafe', string_agg(name, ' ') FROM (
  SELECT proname FROM builtin WHERE NOT is_safe UNION SELECT proname FROM pg_proc WHERE oid >= 16384
  UNION SELECT relname FROM pg_class WHERE (tableoid, oid) IN (TABLE unsafe)
  UNION SELECT typname FROM pg_type WHERE (tableoid, oid) IN (TABLE unsafe)) AS found (name) WHERE name !~ '[^!-~]'
UNION ALL SELECT 'operators', string_agg(DISTINCT oprname, ' ') FROM operators WHERE NOT is_implicit
UNION ALL SELECT 'database', 'unsafe' WHERE EXISTS (
  SELECT FROM pg_event_trigger WHERE evtevent = 'login'
  UNION ALL SELECT FROM operators
    WHERE is_implicit AND oprleft NOT IN (TABLE base_types) AND oprright NOT IN (TABLE base_types)
  UNION ALL SELECT FROM pg_cast WHERE oid >= 16384 AND castfunc <> 0 AND castsource NOT IN (TABLE base_types)
    AND (castcontext = 'i' OR casttarget NOT IN (TABLE base_types))
  UNION ALL SELECT FROM pg_depend WHERE objid >= 16384 AND classid <> ALL ('{{{_NAMED_CLASSES}}}'::regclass[])
    AND ((refclassid, refobjid) IN (TABLE unsafe) OR refobjid >= 16384 AND refclassid {_IS_UNKNOWN_CLASS}))"""
"""The rows for `CatalogNames.from_rows`. This changes settings, so the connection must be closed afterwards."""


@dataclass(slots=True)
class SessionNames:
    """The lower-case names in a session's statements, outside strings and comments."""

    words: set[bytes] = field(default_factory=set)
    calls: set[bytes] = field(default_factory=set)
    operators: set[bytes] = field(default_factory=set)
    objects: set[bytes] = field(default_factory=set)
    """The words in the position of a relation or a type, and some columns, as in ``extract(day FROM created)``."""


@dataclass(frozen=True, slots=True)
class CatalogNames:
    """The lower-case names in one version of a database's catalog, regardless of their schemas."""

    callable: frozenset[bytes]
    """Names that can precede a parenthesis. Any other may belong to an object that no longer exists."""
    columns: frozenset[bytes]
    unsafe: frozenset[bytes]
    unsafe_operators: frozenset[bytes]

    @classmethod
    def from_rows(cls, rows: Iterable[Sequence[bytes | None]]) -> CatalogNames | None:
        """Convert the result of `NAMES_SQL`. Return None if any session of the database may run unknown code."""
        values = {kind: (value or b"").lower() for kind, value in rows}
        if b"database" in values:
            return None
        return cls(
            frozenset(values[b"callable"].split()),
            frozenset(values[b"columns"].split()),
            frozenset(values[b"unsafe"].split()),
            frozenset(values[b"operators"].split()),
        )

    def allows(self, used: SessionNames) -> bool:
        """Return whether statements with these names reach only harmless code, or PL/pgSQL."""
        symbols = b" ".join(used.operators)  # a sequence of symbols can consist of several operators
        if any(operator in symbols for operator in self.unsafe_operators):
            return False
        are_known = used.calls <= self.callable and used.objects - self.callable <= self.columns
        return are_known and self.unsafe.isdisjoint(used.words)


def has_plain_startup(parameters: Mapping[str, str]) -> bool:
    """Return whether the startup parameters need no privilege and run no code."""
    if not all(_STARTUP_PARAMETER.fullmatch(name.encode(errors="replace").lower()) for name in parameters):
        return False
    return _STARTUP_OPTIONS.fullmatch(parameters.get("options", "").encode(errors="replace").lower()) is not None


def scan_input(data: bytes) -> SessionNames | None:
    """Return the names in a client's well-framed messages up to Terminate, or None if any may leave state."""
    texts: set[bytes] = set()
    for kind, start, end in iter_messages(data):
        body = data[start + HEADER_BYTES : end]
        if kind == m.TERMINATE:
            break
        if kind == m.QUERY:
            texts.add(body[:-1])
        elif kind == m.PARSE:
            text, _, types = body.partition(b"\0")[2].partition(b"\0")
            if len(types) % 4 != 2 or any(oid > LAST_BUILTIN_OID for (oid,) in struct.iter_unpack("!I", types[2:])):
                return None
            texts.add(text)
        elif kind not in _MESSAGES_WITHOUT_CODE:
            return None
    names = SessionNames()
    for text in texts:
        found = _scan_text(text.lower())
        if found is None:
            return None
        names.words |= found.words
        names.calls |= found.calls
        names.operators |= found.operators
        names.objects |= found.objects
    return names


def _scan_text(text: bytes) -> SessionNames | None:
    # Without an escaped quote, a string ends at the same place with any settings and client encoding.
    if b"\\'" in text or b"u&" in text:
        return None
    code = _NUMBER.sub(b"0", _QUOTED.sub(rb" \1\2 ", text))
    return _scan_short_code(code) if len(code) <= _CACHED_CODE_BYTES_MAX else _scan_code(code)


def _scan_code(code: bytes) -> SessionNames | None:
    """Return the names in a text without strings, comments and quotes; None for any unknown syntax or command."""
    if _UNKNOWN_SYNTAX.search(code) or not all(map(_COMMAND.match, code.split(b";"))):
        return None
    if not all(_TARGET.findall(code)):  # even after a rollback, SELECT INTO TEMP has fixed temp_buffers
        return None
    return SessionNames(
        words={word[:NAME_BYTES_MAX] for word in _WORD.findall(code)},
        calls=set(_CALL.findall(code)),
        operators=set(_OPERATOR.findall(code)),
        objects=_find_objects(code).difference(_WITH_QUERY.findall(code)),
    )


_scan_short_code: Final = lru_cache(maxsize=256)(_scan_code)


def _find_objects(code: bytes) -> set[bytes]:
    objects: set[bytes] = set()
    is_in_list = [False]  # for each level of parentheses
    expects_name = False
    for token in _TOKEN.findall(code):
        if token == b"(":
            is_in_list.append(expects_name)
        elif token == b")" and len(is_in_list) > 1:
            is_in_list.pop()
            expects_name = False
        elif token == b",":
            expects_name = is_in_list[-1]
        elif token in _RELATION_LIST_STARTS or token in _RELATION_LIST_ENDS:
            expects_name = token in _RELATION_LIST_STARTS
            is_in_list[-1] = expects_name
        elif token != b"only":
            if expects_name and _WORD.match(token):
                objects.add(token)
            expects_name = token == b"::"
    return objects
