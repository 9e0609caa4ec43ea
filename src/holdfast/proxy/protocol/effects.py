"""The proof, from the catalog, that statements act only inside their database.

Every word of a text is taken for the name of all routines and relations that have it, in any schema. From these, the
proof follows everything that the server can run on their behalf. See
docs/internals/proxy.md#effects-outside-the-database.

An object's *key* is ``n`` and a name, ``p`` and the OID of a routine, ``r`` and the OID of a relation, or one of the
two constants below.
"""

from __future__ import annotations

import re
from collections.abc import Callable, Iterable
from dataclasses import dataclass, field
from enum import IntEnum
from typing import Final

from holdfast.core.sql.builtin_functions import LOCAL_EXTENSIONS, Trait, has_trait
from holdfast.core.sql.catalog_walk import SOURCE_BYTES_MAX, build_walk
from holdfast.core.sql.lexer import Statement
from holdfast.core.sql.script import analyze
from holdfast.proxy.protocol.catalog_queries import CATALOG_SETTINGS
from holdfast.proxy.protocol.inspection import InspectionRow, build_statement, build_transaction
from holdfast.proxy.protocol.prerequisites import runs_no_user_code


class Effect(IntEnum):
    """The most that code can do. Each value includes the lower ones."""

    READS = 0
    WRITES = 1
    """It may change this database or the session, or queue a notification."""
    UNLOGGED = 2
    """It may use an unlogged table or sequence, which a failover resets."""
    LOCKS = 3
    """It may take an explicit lock."""
    UNKNOWN = 4


_IMPLICIT: Final = b"implicit"
"""The key of the code that runs without being named, such as that of operators, casts, types and domains."""
_UNUSUAL: Final = b"unusual"
"""The key of all names with other characters than ASCII letters, digits and underscores. They depend on encodings."""

_NAME_BYTES_MAX: Final = 63
_NAME: Final = re.compile(rb'"([^"]*+)"|[a-z_\x80-\xff][\w$\x80-\xff]*+')
_PLAIN_NAME: Final = re.compile(rb"\w++")
_LOCK: Final = re.compile(rb"for (?:update|share|no key update|key share)\b")
_LOCK_COMMAND: Final = re.compile(rb'(?<![."])\block\b')
_WRITE: Final = re.compile(rb"\b(?:insert|update|delete|merge|notify)\b|^(?:re)?set\b(?! (?:local|transaction) )")
_SELECT_INTO: Final = re.compile(rb"(?>.*?\b(?:perform|query)\b).*\binto\b")
"""PERFORM and RETURN QUERY pass an INTO clause to the server. They fail, but only after event triggers have run."""
_OTHER_COMMAND: Final = re.compile(
    rb"""(?<![."])\b(?:
        alter|analy[sz]e|call|checkpoint|cluster|comment\s+on|copy|create|deallocate|discard|drop|execute|explain|grant
      | import|listen|load|prepare|reassign|refresh|reindex|repack|revoke|security\s+label|truncate|unlisten|vacuum
      | do(?!\s+(?:nothing|update)\b) | with\s+hold | transaction\s+snapshot
    )\b""",
    re.VERBOSE,
)
"""All commands in the manual's "SQL Commands" that a replayed routine must not contain, wherever they appear."""

_EFFECT_BY_TRAIT: Final = {Trait.LOCKS: Effect.LOCKS, Trait.WRITES: Effect.WRITES, Trait.READS: Effect.READS}
_EXCLUDED_COMPILED: Final = "checkauthtrigger, gettransactionid, st_fromflatgeobuftotable"
"""The exceptions in `LOCAL_EXTENSIONS`, all from PostGIS. They use a lock, the transaction ID, and DDL."""

_NEVER_IMPLICIT: Final = (
    "pg_proc, pg_rewrite, pg_trigger, pg_attrdef, pg_policy, pg_constraint, pg_class, pg_statistic_ext, "
    "pg_event_trigger, pg_foreign_data_wrapper, pg_language, pg_transform"
)
"""The routines on which any other object depends, such as a type or a text search parser, can run without a name."""

_OBJECTS_SQL: Final = f"""
WITH routines AS (
  SELECT 'p' || p.oid AS key, tableoid, p.*, (SELECT lanname FROM pg_language l WHERE l.oid = prolang AND lanpltrusted)
  FROM pg_proc p WHERE p.oid = ANY ($2::oid[]) OR proname = ANY ($1::name[])
), relations AS (SELECT tableoid, * FROM pg_class WHERE oid = ANY ($3::oid[]) OR relname = ANY ($1)
), types AS (SELECT tableoid, * FROM pg_type WHERE $4::bool AND oid >= 16384 AND typtype = 'd'
), {build_walk("$4")}, keyed AS (
  SELECT CASE owner_class WHEN 'pg_proc'::regclass THEN 'p' || owner WHEN 'pg_class'::regclass THEN 'r' || owner
      ELSE 'implicit' END AS key,
    CASE WHEN role IN ('write', 'cascade') THEN 'write' ELSE 'use' END AS kind, *
  FROM parts WHERE (class, oid) NOT IN (SELECT tableoid, oid FROM pg_event_trigger
    WHERE evtevent NOT IN ('ddl_command_start', 'ddl_command_end') OR 'SELECT INTO' <> ALL (evttags))
)
SELECT key, kind, 'p' || unnest(used_routines) FROM keyed
UNION SELECT key, kind, 'r' || unnest(used_relations) FROM keyed
UNION ALL SELECT key, 'effect', 'UNKNOWN' FROM keyed WHERE is_too_large
UNION ALL SELECT key, 'effect', 'LOCKS' FROM keyed WHERE locks_rows
UNION ALL SELECT key, 'effect', 'WRITES' FROM keyed WHERE writes AND catalog = 'pg_proc'::regclass
UNION ALL SELECT 'implicit', 'use', 'p' || refobjid FROM pg_depend
  WHERE $4 AND refclassid = 'pg_proc'::regclass AND refobjid >= 16384
    AND classid <> ALL ('{{{_NEVER_IMPLICIT}}}'::regclass[])
UNION ALL SELECT 'n' || proname, 'use', 'p' || oid FROM routines WHERE proname = ANY ($1)
UNION ALL SELECT 'n' || relname, 'use', 'r' || oid FROM relations WHERE relname = ANY ($1)
UNION ALL SELECT 'unusual', 'use', 'p' || oid FROM pg_proc WHERE $5::bool AND oid >= 16384 AND proname ~ '[^a-zA-Z0-9_]'
UNION ALL SELECT 'unusual', 'use', 'r' || oid FROM pg_class WHERE $5 AND oid >= 16384 AND relname ~ '[^a-zA-Z0-9_]'
UNION ALL SELECT 'r' || oid, 'effect',
    CASE WHEN relkind NOT IN ('r', 'p', 'v', 'm', 'S', 'c', 'i', 'I', 't') THEN 'UNKNOWN'
      WHEN relpersistence = 'u' THEN 'UNLOGGED' ELSE 'READS' END
  FROM relations
UNION ALL SELECT 'p' || oid, CASE provolatile WHEN 'v' THEN 'volatile' ELSE 'stable' END, proname::text
  FROM pg_proc WHERE oid = ANY (ARRAY(
    SELECT oid FROM (SELECT oid FROM routines UNION SELECT unnest(used_routines) FROM parts) AS used WHERE oid < 16384))
UNION ALL SELECT key, 'source', prosrc FROM routines
  WHERE oid >= 16384 AND lanname IN ('sql', 'plpgsql') AND octet_length(prosrc) <= {SOURCE_BYTES_MAX}
UNION ALL SELECT key, 'effect', CASE
    WHEN octet_length(prosrc) > {SOURCE_BYTES_MAX} THEN 'UNKNOWN'
    WHEN lanname IN ('sql', 'plpgsql') AND prosrc !~* '[[:<:]](re)?set[[:>:]]'
      AND (lanname = 'plpgsql' OR prosrc !~* 'into') THEN 'READS'
    WHEN lanname IN ('sql', 'plpgsql') OR prokind = 'a'
      OR prolang = 12 AND prosrc ~ '^(multi)?range_constructor[0-3]$'
      OR prolang IN (12, 13) AND (SELECT extname FROM pg_extension e WHERE e.oid = (
        SELECT refobjid FROM pg_depend WHERE classid = 'pg_proc'::regclass AND objid = routines.oid AND deptype = 'e'
      )) = ANY ('{{{LOCAL_EXTENSIONS}}}') AND proname <> ALL ('{{{_EXCLUDED_COMPILED}}}')
    THEN CASE WHEN provolatile = 'v' AND 'internal'::regtype::oid <> ALL (proargtypes) THEN 'WRITES' ELSE 'READS' END
    ELSE 'UNKNOWN' END
  FROM routines WHERE oid >= 16384"""
"""The rows for `ObjectReader`. The languages 12 and 13 are internal and C.

Planning the query costs more than running it. To save further queries, it also returns the complete rows of the
objects that have the names, and of the built-in routines that any of its objects uses.

Index support functions, which take the type internal, are volatile only because they declare nothing. So are
most routines in SQL and PL/pgSQL. Their volatility counts only if they may write in a way that `_WRITE` does not find.
"""


@dataclass(slots=True)
class CodeSummary:
    """The effect of statements or of an object itself, and the keys of the objects that they can run."""

    effect: Effect = Effect.READS
    uses: set[bytes] = field(default_factory=set)
    write_uses: set[bytes] = field(default_factory=set)
    """The objects that only a write can run, such as triggers and defaults."""

    def add_effect(self, effect: Effect) -> None:
        self.effect = max(self.effect, effect)

    def add_text(self, sql: bytes, *, is_routine: bool = False) -> None:
        """Add a client's text, whose commands the caller has checked, or the source of a routine."""
        facts = analyze(sql)
        if not facts.is_known:
            self.add_effect(Effect.UNKNOWN)
        for statement in facts.statements:
            code = statement.compact_code
            if is_routine and _OTHER_COMMAND.search(statement.code):
                self.add_effect(Effect.UNKNOWN)
            elif _LOCK.search(code) or (is_routine and _LOCK_COMMAND.search(statement.code)):
                self.add_effect(Effect.LOCKS)
            elif _WRITE.search(code) or (is_routine and _SELECT_INTO.match(code)):
                self.add_effect(Effect.WRITES)
            if is_routine or not runs_no_user_code(statement.sql):
                self.uses |= _find_keys(statement)


def summarize_texts(texts: Iterable[bytes]) -> CodeSummary:
    """Return the effect that a client's statements have by their text alone, and the keys of the objects they name."""
    summary = CodeSummary()
    for text in texts:
        summary.add_text(text)
    return summary


def _find_keys(statement: Statement) -> set[bytes]:
    keys = {_IMPLICIT}
    for match in _NAME.finditer(statement.code):
        name = match[0] if match[1] is None else statement.sql[match.start(1) : match.end(1)]
        parts = _PLAIN_NAME.findall(name)  # the server's truncation can remove the unusual characters
        keys.update(b"n" + part[:_NAME_BYTES_MAX] for part in parts)
        if parts != [name]:
            keys.add(_UNUSUAL)
    return keys


def _rate_builtin(name: str, *, is_volatile: bool) -> Effect:
    if not is_volatile:
        return Effect.UNKNOWN if has_trait(name, Trait.NOT_REPEATABLE) else Effect.READS
    return next((effect for trait, effect in _EFFECT_BY_TRAIT.items() if has_trait(name, trait)), Effect.UNKNOWN)


def build_objects_query(keys: set[bytes]) -> bytes:
    """Return the messages that read the rows for `ObjectReader`."""
    arrays = [
        b"{%b}" % b",".join(b'"%b"' % key[1:] for key in sorted(keys) if key.startswith(prefix))
        for prefix in (b"n", b"p", b"r")
    ]
    flags = [b"t" if key in keys else b"f" for key in (_IMPLICIT, _UNUSUAL)]
    return build_transaction(CATALOG_SETTINGS, build_statement(_OBJECTS_SQL, *arrays, *flags))


def summarize_routine(source: bytes) -> CodeSummary:
    """Do the work of `summarize_texts` for the source of a function or procedure."""
    summary = CodeSummary()
    summary.add_text(source, is_routine=True)
    return summary


class ObjectReader:
    """The summaries of objects, from the rows of `build_objects_query`."""

    def __init__(self, keys: set[bytes], summarize: Callable[[bytes], CodeSummary | None]) -> None:
        """``summarize`` is `summarize_routine`, but may return None for a source that takes too long."""
        self._summarize = summarize
        self._keys = keys
        self.restart()

    def restart(self) -> None:
        """Discard the rows of a canceled query. The next one may not complete them, if an object has been renamed."""
        self._objects = {key: CodeSummary() for key in self._keys}
        self._dropped = {key for key in self._keys if key.startswith((b"p", b"r"))}

    def receive(self, row: InspectionRow) -> None:
        key, kind, value = row
        self._dropped.discard(key)
        summary = self._objects.setdefault(key, CodeSummary())
        match kind:
            case b"use":
                summary.uses.add(value)
            case b"write":
                summary.write_uses.add(value)
            case b"source":
                source = self._summarize(value) or CodeSummary(Effect.UNKNOWN)
                summary.add_effect(source.effect)
                summary.uses |= source.uses
            case b"volatile" | b"stable":
                summary.add_effect(_rate_builtin(value.decode(), is_volatile=kind == b"volatile"))
            case _:
                summary.add_effect(Effect[value.decode()])

    def finish(self) -> dict[bytes, CodeSummary]:
        """Return the summaries by key, after the last row."""
        return self._objects | {key: CodeSummary(Effect.UNKNOWN) for key in self._dropped}


class EffectGraph:
    """The part of one database's catalog that has been read."""

    def __init__(self) -> None:
        self._objects: dict[bytes, CodeSummary] = {}

    def add(self, objects: dict[bytes, CodeSummary]) -> None:
        self._objects.update(objects)

    def rate(self, code: CodeSummary) -> Effect | set[bytes]:
        """Return the highest effect that ``code`` can reach, or the keys of the objects that are still missing.

        In the second case, the caller reads those objects (`build_objects_query`), calls `add`, and asks again.
        """
        result = self._follow(code, is_writing=False) if code.effect is Effect.READS else code.effect
        may_write = isinstance(result, Effect) and Effect.READS < result < Effect.UNKNOWN
        return self._follow(code, is_writing=True) if may_write else result

    def _follow(self, code: CodeSummary, *, is_writing: bool) -> Effect | set[bytes]:
        effect = Effect.READS
        seen: set[bytes] = set()
        pending = [code]
        while pending:
            summary = pending.pop()
            effect = max(effect, summary.effect)
            if effect is Effect.UNKNOWN:
                return effect
            found = (summary.uses | summary.write_uses if is_writing else summary.uses) - seen
            seen |= found
            pending += (self._objects[key] for key in found if key in self._objects)
        return {key for key in seen if key not in self._objects} or effect
