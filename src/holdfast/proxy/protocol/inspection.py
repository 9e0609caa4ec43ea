"""Queries that the proxy runs in a client's session, between transactions, to read its state and the catalog.

They run with the client's privileges in a read-only transaction, and leave the unnamed prepared statement alone. All
results are ``bytea`` in binary format, so that ``client_encoding`` and other output settings do not matter.
"""

from __future__ import annotations

import re
from collections.abc import Callable, Generator, Iterable, Sequence
from functools import lru_cache
from typing import Final

from holdfast.pgwire import messages as m
from holdfast.pgwire.frames import HEADER_BYTES, FrameDecoder

SET_CONFIG_OID: Final = 2078
_NAME: Final = b"holdfast_inspection\0"
_CLOSE: Final = m.message(m.CLOSE, b"S" + _NAME)
_RUN: Final = m.message(m.BIND, b"\0" + _NAME + b"\0\0\0\0\0\1\0\1") + m.message(m.EXECUTE, bytes(5))
_BEGIN: Final = "BEGIN ISOLATION LEVEL READ COMMITTED, READ ONLY"
_COMMIT: Final = "COMMIT /* holdfast */"
_CATALOG_SETTINGS: Final = (
    "SELECT WHERE pg_catalog.concat(pg_catalog.set_config('search_path', 'pg_catalog, pg_temp', true), "
    "pg_catalog.set_config('statement_timeout', '10s', true), pg_catalog.set_config('lock_timeout', '1s', true), "
    "pg_catalog.set_config('jit', 'off', true)) IS NULL"
)
_PARAMETER_NAME: Final = re.compile(r"[a-z_][\w$]*(?:\.[a-z_][\w$]*)*", re.ASCII)
_CANCELED: Final = "57014"

# Objects created after initdb have OIDs from 16384 on (FirstNormalObjectId).
VERSION_SQL: Final = """/* holdfast: catalog version */
WITH temporary AS (SELECT oid FROM pg_class WHERE oid >= 16384 AND relpersistence = 't')
SELECT int8send(count(*)), int8send(coalesce(sum(hashtext(oid || ' ' || version)), 0)),
       convert_to(set_config('client_min_messages', NULL, true), 'SQL_ASCII') FROM (
  SELECT oid, xmin::text || ctid::text FROM pg_proc
  UNION ALL SELECT oid, relname::text || relispartition || relpersistence::text FROM pg_class
    WHERE relpersistence <> 't' AND relkind NOT IN ('t', 'S')
  UNION ALL SELECT oid, xmin::text FROM pg_rewrite
  UNION ALL SELECT oid, xmin::text FROM pg_trigger
  UNION ALL SELECT oid, xmin::text FROM pg_policy
  UNION ALL SELECT oid, xmin::text FROM pg_attrdef WHERE adrelid NOT IN (TABLE temporary)
  UNION ALL SELECT oid, xmin::text FROM pg_constraint WHERE conrelid NOT IN (TABLE temporary)
  UNION ALL SELECT oid, xmin::text FROM pg_type WHERE typtype = 'd'
  UNION ALL SELECT oid, xmin::text FROM pg_operator
  UNION ALL SELECT oid, xmin::text FROM pg_cast
  UNION ALL SELECT oid, xmin::text FROM pg_event_trigger
) AS objects (oid, version) WHERE oid >= 16384"""
"""One row: the number of user objects, a checksum that changes with their definitions, and the value to which RESET
would set ``client_min_messages``, which a configuration reload changes without notice."""

# pg_depend has no entries for built-in functions, so stored expressions are searched for their OIDs. Only those
# that match are deparsed, because deparsing locks the relations.
DEFINITIONS_SQL: Final = """/* holdfast: catalog definitions */
WITH builtin AS (
  SELECT oid, prosrc, proname || '(' AS call FROM pg_proc WHERE oid < 16384
    AND (proname ~ '^(set_config|setseed|pg_(try_)?advisory_|ts_(stat|rewrite)$)'
      OR proname ~ '^(query|table|schema|database)_to_xml')
), pattern AS (SELECT 'funcid (' || string_agg(oid::text, '|') || ') ' FROM builtin
), objects (class, oid, key, body) AS MATERIALIZED (SELECT * FROM (
  SELECT p.tableoid, p.oid, proname || '(', concat_ws(';',
      CASE WHEN lanname = 'internal' THEN (SELECT min(call) FROM builtin b WHERE b.prosrc = p.prosrc)
           WHEN lanname <> 'c' THEN prosrc
           WHEN provolatile = 'v' AND proname ~ '(^|_)(re)?set(_|$)' THEN 'reset' END,
      CASE WHEN prokind = 'a' THEN (SELECT min(call) FROM pg_aggregate JOIN builtin b
        ON b.oid IN (aggtransfn, aggfinalfn, aggmtransfn, aggminvtransfn, aggmfinalfn) WHERE aggfnoid = p.oid) END,
      CASE WHEN prosqlbody::text ~ (TABLE pattern) THEN pg_get_function_sqlbody(p.oid) END,
      CASE WHEN proargdefaults::text ~ (TABLE pattern) THEN pg_get_expr(proargdefaults, 0) END)
    FROM pg_proc p JOIN pg_language l ON l.oid = prolang
  UNION ALL SELECT tableoid, oid, relname::text, NULL FROM pg_class WHERE relkind NOT IN ('i', 'I', 't', 'S')
  UNION ALL SELECT c.tableoid, indexrelid, relname || '=', NULL FROM pg_index JOIN pg_class c ON c.oid = indrelid
  UNION ALL SELECT tableoid, oid, typname::text,
      CASE WHEN typdefaultbin::text ~ (TABLE pattern) THEN typdefault END FROM pg_type
  UNION ALL SELECT tableoid, oid, ' ' || oprname, (SELECT call FROM builtin b WHERE b.oid = oprcode) FROM pg_operator
  UNION ALL SELECT r.tableoid, r.oid, relname || CASE ev_type WHEN '1' THEN '' ELSE '=' END,
      CASE WHEN ev_action::text || ev_qual::text ~ (TABLE pattern) THEN pg_get_ruledef(r.oid) END
    FROM pg_rewrite r JOIN pg_class c ON c.oid = ev_class
  UNION ALL SELECT t.tableoid, t.oid, relname || '=',
      CASE WHEN tgqual::text ~ (TABLE pattern) THEN replace(pg_get_triggerdef(t.oid), ' EXECUTE ', ' ') END
    FROM pg_trigger t JOIN pg_class c ON c.oid = tgrelid
  UNION ALL SELECT p.tableoid, p.oid, relname::text, CASE WHEN concat(polqual, polwithcheck) ~ (TABLE pattern)
      THEN concat_ws(';', pg_get_expr(polqual, polrelid), pg_get_expr(polwithcheck, polrelid)) END
    FROM pg_policy p JOIN pg_class c ON c.oid = polrelid
  UNION ALL SELECT d.tableoid, d.oid, relname || '=',
      CASE WHEN adbin::text ~ (TABLE pattern) THEN pg_get_expr(adbin, adrelid) END
    FROM pg_attrdef d JOIN pg_class c ON c.oid = adrelid
  UNION ALL SELECT k.tableoid, k.oid, coalesce(relname || '=', typname::text),
      CASE WHEN conbin::text ~ (TABLE pattern) THEN pg_get_expr(conbin, conrelid) END
    FROM pg_constraint k LEFT JOIN pg_class c ON c.oid = conrelid LEFT JOIN pg_type t ON t.oid = contypid
  UNION ALL SELECT k.tableoid, k.oid, coalesce(typname::text, ''), (SELECT call FROM builtin b WHERE b.oid = castfunc)
    FROM pg_cast k LEFT JOIN pg_type t ON t.oid IN (castsource, casttarget) AND t.oid >= 16384
  UNION ALL SELECT e.tableoid, e.oid, word, NULL
    FROM pg_event_trigger e, unnest('{create,alter,drop,grant,revoke,refresh}'::text[]) AS word
    WHERE evtname <> 'holdfast_subscriptions'
) AS o WHERE oid >= 16384
), uses AS (
  SELECT a.key, b.key AS used, classid, refclassid FROM pg_depend
    JOIN objects a ON (a.class, a.oid) = (classid, objid) JOIN objects b ON (b.class, b.oid) = (refclassid, refobjid)
  WHERE deptype = 'n' AND classid <> 'pg_cast'::regclass OR refclassid = 'pg_proc'::regclass
    OR classid = 'pg_type'::regclass AND refclassid = classid
)
SELECT convert_to(key, getdatabaseencoding()), convert_to(used, getdatabaseencoding()),
       convert_to(body, getdatabaseencoding()) FROM (
  SELECT key, '', body FROM objects WHERE body <> ''
  UNION ALL SELECT 'holdfast_call_' || oid || '(', key, '' FROM objects WHERE class = 'pg_proc'::regclass
  UNION ALL SELECT relname || '=', '', 'update pg_settings' FROM pg_rewrite r JOIN pg_class c ON c.oid = ev_class
    WHERE r.oid >= 16384 AND strpos(ev_action::text, ':relid ' || 'pg_settings'::regclass::oid || ' ') > 0
  UNION ALL SELECT relname::text, '', 'unlogged' FROM pg_class WHERE relpersistence = 'u' AND relkind = 'r'
  UNION ALL SELECT relname || '=', '', 'holdfast_remote' FROM pg_class WHERE relkind = 'f'
  UNION ALL SELECT key, '', 'holdfast_remote' FROM objects WHERE key ~ '^dblink(_exec|_open|_send_query)?[(]'
  UNION ALL SELECT DISTINCT key, used, '' FROM uses
  UNION ALL SELECT DISTINCT CASE WHEN key ~ '[(=]$' THEN key ELSE key || '=' END, used || '=', '' FROM uses
    WHERE refclassid = 'pg_class'::regclass AND classid IN ('pg_rewrite'::regclass, 'pg_proc'::regclass)
  UNION ALL SELECT a.relname || '=', b.relname || '=', '' FROM (
      SELECT inhparent, inhrelid FROM pg_inherits UNION ALL SELECT confrelid, conrelid FROM pg_constraint
      WHERE confdeltype IN ('c', 'n', 'd') OR confupdtype IN ('c', 'n', 'd')
    ) AS cascades (parent, child) JOIN pg_class a ON a.oid = parent JOIN pg_class b ON b.oid = child
) AS definitions (key, used, body)"""
"""Rows for `HazardsBuilder`. C functions have no source: those named like ``set_limit`` count as setters."""

# This query reads search_path and therefore cannot set it: every name and operator is qualified.
# set_config(name, NULL, true) returns the value that RESET would restore.
_STATE_SQL: Final = """/* holdfast: session state */
WITH listed AS (SELECT pg_catalog.lower(name) AS name, setting, source, context FROM pg_catalog.pg_settings),
asked AS (SELECT pg_catalog.unnest('{%s}'::pg_catalog.text[]) AS name),
custom AS MATERIALIZED (
  SELECT name, pg_catalog.current_setting(name, true) AS setting FROM (TABLE asked EXCEPT SELECT name FROM listed) AS n
  WHERE name OPERATOR(pg_catalog.~) '[.]')
SELECT pg_catalog.convert_to(kind, encoding), pg_catalog.convert_to(name, encoding),
       pg_catalog.convert_to(setting, encoding) FROM pg_catalog.getdatabaseencoding() AS encoding, (
  SELECT CASE WHEN source OPERATOR(pg_catalog.<>) 'session' THEN 'default'
              WHEN context OPERATOR(pg_catalog.=) 'user' THEN 'set' ELSE 'privileged' END, name, setting
    FROM listed WHERE source OPERATOR(pg_catalog.=) 'session' OR name OPERATOR(pg_catalog.=) ANY (TABLE asked)
  UNION ALL SELECT CASE WHEN setting IS NULL THEN 'default'
      WHEN setting OPERATOR(pg_catalog.=) pg_catalog.set_config(name, NULL, true) THEN 'initial' ELSE 'set' END,
      name, setting FROM custom
  UNION ALL SELECT 'identity', 'session_authorization', pg_catalog.current_setting('session_authorization')
  UNION ALL SELECT 'identity', 'role', pg_catalog.current_setting('role')
  UNION ALL SELECT 'lock', '', '' WHERE EXISTS (SELECT FROM pg_catalog.pg_locks
    WHERE locktype OPERATOR(pg_catalog.=) 'advisory' AND pid OPERATOR(pg_catalog.=) pg_catalog.pg_backend_pid())
  UNION ALL SELECT 'temporary', '', '' WHERE EXISTS (SELECT FROM pg_catalog.pg_depend
    WHERE refclassid OPERATOR(pg_catalog.=) 'pg_catalog.pg_namespace'::pg_catalog.regclass::pg_catalog.oid
    AND refobjid OPERATOR(pg_catalog.=) pg_catalog.pg_my_temp_schema())
  UNION ALL SELECT 'listen', channel, '' FROM pg_catalog.pg_listening_channels() AS channel
  UNION ALL SELECT 'cursor', name, '' FROM pg_catalog.pg_cursors WHERE is_holdable
  UNION ALL SELECT 'prepared', name, '' FROM pg_catalog.pg_prepared_statements WHERE from_sql
) AS state (kind, name, setting)"""
_INITIAL_ROLE_SQL: Final = (
    "SELECT 'initial role'::pg_catalog.bytea, ''::pg_catalog.bytea, "
    "pg_catalog.convert_to(pg_catalog.set_config('role', NULL, true), pg_catalog.getdatabaseencoding())"
)

InspectionRow = Sequence[bytes]
InspectionRequest = tuple[bytes, Callable[[InspectionRow], None]]
"""Messages up to a Sync, and the receiver of the rows."""
InspectionSteps = Generator[InspectionRequest, m.ErrorReport | None, None]
"""A sequence of requests; the generator is sent the error of each, or None."""


@lru_cache(maxsize=64)
def _build_batch(*statements: str) -> bytes:
    parses = (m.message(m.PARSE, _NAME + sql.encode() + b"\0\0\0") for sql in statements)
    return b"".join(_CLOSE + parse + _RUN for parse in parses) + _CLOSE + m.SYNC_MESSAGE


def build_catalog_query(sql: str) -> bytes:
    """Return the messages that run a query with ``pg_catalog`` as the search path."""
    return _build_batch(_BEGIN, _CATALOG_SETTINGS, sql, _COMMIT)


def build_state_query(settings: Iterable[str]) -> bytes:
    """Return the messages that read the rows for `SessionState.reconcile`, including the parameters named."""
    names = ",".join(f'"{name}"' for name in sorted(set(settings)) if _PARAMETER_NAME.fullmatch(name))
    return _build_batch(_BEGIN, _STATE_SQL % names, _INITIAL_ROLE_SQL, _COMMIT)


class Inspection:
    """Driver that runs `InspectionSteps` on a server connection with no pending responses."""

    def __init__(self, steps: InspectionSteps, write: Callable[[bytes], None]) -> None:
        self.is_done = False
        self.fatal: m.ErrorReport | None = None
        """The error with which the server ended the session."""
        self.client_data = bytearray()
        """Bytes that are meant for the client, such as notifications."""
        self._steps, self._write = steps, write
        self._buffer = FrameDecoder()
        self._error: m.ErrorReport | None = None
        self._advance()

    def _advance(self) -> None:
        error, self._error = self._error, None
        try:
            data, self._receive = self._steps.send(error)
        except StopIteration:
            self.is_done = True
        else:
            self._write(data)

    def feed(self, data: bytes) -> None:
        """Process bytes from the server. Raises `ProtocolViolationError`."""
        buffer, frames = self._buffer.feed(data)
        for kind, start, end in frames:
            if self.is_done or kind in (m.NOTIFICATION, m.PARAMETER_STATUS):
                self.client_data += buffer[start:end]
            elif kind == m.DATA_ROW:
                self._receive([value or b"" for value in m.read_data_row(buffer[start + HEADER_BYTES : end])])
            elif kind == m.ERROR:
                self._error = m.read_error_report(buffer[start + HEADER_BYTES : end])
                if self._error.is_fatal:
                    self.fatal = self._error
                    return
            elif kind == m.READY_FOR_QUERY:
                if buffer[end - 1] == m.IDLE:
                    self._advance()
                else:
                    self._write(_build_batch("ROLLBACK"))
        if self.is_done and frames:
            self.client_data += buffer[frames[-1][2] :]


def fetch_rows(data: bytes) -> Generator[InspectionRequest, m.ErrorReport | None, list[InspectionRow] | m.ErrorReport]:
    """Return the rows of a request, or its error. Retry once if a late cancel request of the client hits it."""
    rows: list[InspectionRow] = []
    error = yield data, rows.append
    if error is not None and error.sqlstate == _CANCELED:
        rows.clear()
        error = yield data, rows.append
    return rows if error is None else error
