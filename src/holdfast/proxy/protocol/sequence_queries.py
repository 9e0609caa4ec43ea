"""Queries that read a backend's values of ``currval()`` and ``lastval()``, and return them on another backend.

None of them changes a sequence. They have only the client's privileges.
"""

from __future__ import annotations

import json
import re
from collections.abc import Generator, Iterable, Mapping
from typing import Final, NamedTuple

from holdfast.core.config.timeouts import ProxyTimeouts
from holdfast.core.pgwire import messages as m
from holdfast.proxy.protocol.inspection import InspectionRequest, build_statement, build_transaction, fetch_rows

_LIST_SQL: Final = """SELECT seqrelid::text, relname FROM pg_sequence JOIN pg_class ON oid = seqrelid
WHERE relpersistence <> 't' ORDER BY seqrelid LIMIT %d"""
_SETUP: Final = (
    build_statement(f"SET LOCAL statement_timeout = {ProxyTimeouts.sequence_save_timeout_ms}")
    + build_statement(f"SET LOCAL lock_timeout = {ProxyTimeouts.sequence_lock_timeout_ms}")
    + build_statement("SET LOCAL search_path = pg_catalog, pg_temp")
    + build_statement("SET LOCAL jit = off")
)
# A value of the backend itself is newer than a saved one. lastval() also fails if its sequence has been dropped, so
# its saved value applies only while the set of sequences is the same and there have been no temporary ones.
# setval() changes it without defining it, so every sequence that it may stem from must be unused on this backend.
_MERGE_SQL: Final = """DO /* holdfast */ $holdfast$
DECLARE path pg_catalog.text := pg_catalog.current_setting('search_path');
BEGIN
  SET LOCAL search_path = pg_catalog, pg_temp;
  DECLARE saved jsonb := '%(saved)s'; merged jsonb; item text; number int8; items text[] := '{%(items)s}';
  BEGIN
    SELECT jsonb_build_object('checksum', sum(seqrelid::int8)) INTO merged
      FROM pg_sequence JOIN pg_class ON oid = seqrelid WHERE relpersistence <> 't';
    IF saved -> 'checksum' <> merged -> 'checksum' OR pg_my_temp_schema() <> 0 THEN saved := saved - 'last'; END IF;
    IF saved ?& '{last,partial}' THEN items := ARRAY(SELECT seqrelid::text FROM pg_sequence); END IF;
    FOREACH item IN ARRAY items || 'last'::text LOOP
      BEGIN
        IF item = 'last' THEN number := lastval(); ELSE number := currval(item::oid); END IF;
        IF coalesce(saved -> item = saved -> 'last', true) THEN saved := saved - 'last'; END IF;
      EXCEPTION
        WHEN object_not_in_prerequisite_state THEN number := (saved ->> item)::int8;
        WHEN OTHERS THEN
          number := NULL;
          merged := merged || '{"failed": 1}';
          IF saved -> item = saved -> 'last' THEN saved := saved - 'last'; END IF;
      END;
      IF number IS NOT NULL THEN merged := merged || jsonb_build_object(item, number); END IF;
    END LOOP;
    PERFORM set_config('holdfast.sequence_values', jsonb_build_object('%(tag)d', merged)::text, false);
  END;
  PERFORM set_config('search_path', path, true);
END $holdfast$"""
_LOOKUP_SQL: Final = (
    b"(SELECT COALESCE(pg_catalog.jsonb_extract_path_text("
    b"NULLIF(pg_catalog.current_setting('holdfast.sequence_values', true), '')::pg_catalog.jsonb, '%d', %b"
    b")::pg_catalog.int8, %b) AS %b)"
)

_CONSTANT: Final = rb"""\s*+(?:'[\w." $-]++'|\$\d++)(?:::(?:regclass|text|varchar))?\s*+"""
_ARGUMENT: Final = rb"%b|\s*+(?:pg_catalog\.)?pg_get_serial_sequence\(%b,%b\)\s*+" % ((_CONSTANT,) * 3)
_CALL: Final = re.compile(rb"(?:pg_catalog\.)?(?:lastval\s*+\(\s*+\)|currval\s*+\((%b)\))" % _ARGUMENT, re.IGNORECASE)
_COLUMN: Final = rb"""\s*+%b(?:::(?:int[248]?|integer|bigint|text))?(?:\s++as\s++"?\w++"?)?\s*+""" % _CALL.pattern
_COMMENT: Final = rb"(?:/\*[^*]*+\*/\s*+)?"
_LONE_SELECT: Final = re.compile(
    rb"\s*+%bselect\s%b(?:,%b)*%b;?\s*+" % (_COMMENT, _COLUMN, _COLUMN, _COMMENT), re.IGNORECASE
)


class SavedSequences(NamedTuple):
    """The sequence values of a session's earlier backends."""

    values: Mapping[str, int] = {}
    """By the sequence's OID, with the keys ``last`` and ``checksum`` for ``lastval()``.

    The key ``partial`` exists if the sequence of ``lastval()`` may not be among them.
    """
    names: frozenset[bytes] | None = frozenset()
    """The names of all sequences for which the session has had a value; None if they are not known."""


NO_SEQUENCES: Final = SavedSequences()
UNKNOWN_SEQUENCES: Final = SavedSequences(names=None)


def build_merge(values: Mapping[str, int], oids: Iterable[str], tag: int) -> str:
    """Return SQL that stores the session's values for `rewrite_select`. The ``tag`` rules out an earlier result."""
    return _MERGE_SQL % {"saved": json.dumps(values), "items": ",".join(oids), "tag": tag}


def rewrite_select(sql: bytes, tag: int) -> bytes | None:
    """Make a SELECT prefer the values of `build_merge`. Return None if it does more, and so might call nextval()."""

    def look_up(call: re.Match[bytes]) -> bytes:
        if call[1] is None:
            return _LOOKUP_SQL % (tag, b"'last'", call[0], b"lastval")
        oid = b"(%b)::pg_catalog.regclass::pg_catalog.oid::pg_catalog.text" % call[1]
        return _LOOKUP_SQL % (tag, oid, call[0], b"currval")

    return _CALL.sub(look_up, sql) if _LONE_SELECT.fullmatch(sql) else None


def fetch_sequences(
    earlier: SavedSequences, limit: int
) -> Generator[InspectionRequest, m.ErrorReport | None, SavedSequences]:
    """Add the backend's values to the ``earlier`` ones, for ``lastval()`` and at most ``limit`` sequences."""
    rows = yield from fetch_rows(build_transaction(_SETUP, build_statement(_LIST_SQL % (limit + 1))))
    if isinstance(rows, m.ErrorReport):
        return UNKNOWN_SEQUENCES
    if not rows:
        return NO_SEQUENCES
    names = {oid.decode(): name for oid, name in rows[:limit]}
    known = dict(earlier.values)
    if "partial" in known:  # validating it would read all sequences while clients are held
        del known["last"]
    merge = build_statement(build_merge(known, names, 0), is_own=False)
    result = yield from fetch_rows(build_transaction(_SETUP, merge, build_statement("SHOW holdfast.sequence_values")))
    if isinstance(result, m.ErrorReport):
        return UNKNOWN_SEQUENCES
    values: dict[str, int] = json.loads(result[0][0])["0"]
    has_failed = values.pop("failed", 0)
    if "last" not in values:
        del values["checksum"]
    elif len(rows) > limit or list(values.values()).count(values["last"]) == 1:
        values["partial"] = 1
    has_failed |= "last" in earlier.values and "last" not in values
    if has_failed or len(rows) > limit or earlier.names is None:
        return SavedSequences(values, None)
    return SavedSequences(values, earlier.names | {name for oid, name in names.items() if oid in values})
