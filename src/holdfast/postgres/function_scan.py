"""The search for functions that weaken durability, within the bounds of docs/internals/untrusted-input.md.

Each owner has bounds of its own, so that its functions cannot displace those of another.
"""

import asyncio
import hashlib
import json
import sys
from collections import Counter
from contextlib import suppress
from dataclasses import dataclass
from subprocess import PIPE
from typing import Any, Final

from holdfast.core.model.errors import HoldfastError, PostgresError
from holdfast.core.model.findings import NOT_EXAMINED, Finding, Severity
from holdfast.core.model.inventory import format_names
from holdfast.core.sql.commit_settings import HIDES_WARNINGS, SKIPS_WAIT
from holdfast.postgres.session import SuperuserSession, is_rejection
from holdfast.system.priority import Subgroup, apply_priority
from holdfast.system.waiting import Wait

BODY_BYTES_MAX: Final = 1024**2
SEARCHED_BYTES_MAX: Final = 64 * 1024**2
"""Limit on the text in which the server searches for the names of the parameters."""
RATED_BYTES_MAX: Final = 4 * 1024**2
"""Limit on the text that names them, and that the agent therefore receives."""
_COMPRESSION_RATIO_MAX: Final = 256
_ROW_BYTES: Final = 1024
"""The charge for a row, which limits their number."""
_DEPARSED_OWNERS_MAX: Final = 10
_TIMEOUT_MS: Final = 10_000
_RATING_TIMEOUT_S: Final = 20
RISK_DETAIL: Final = "Acknowledged commits can be lost in a crash or failover."
_RATING_COMMAND: Final = (sys.executable, "-m", "holdfast.postgres.function_rating")

# octet_length and pg_column_size read no TOAST data. The order of the running totals gives all owners equal shares.
# A body in standard SQL is stored as a tree. It can change a parameter only through set_config or pg_settings.
_FUNCTIONS_QUERY: Final = f"""
WITH sized AS (
  SELECT oid, proowner, prosrc, proconfig, prosqlbody,
         octet_length(prosrc)::int8 + coalesce(octet_length(prosqlbody::text), 0) + coalesce(
           pg_column_size(proconfig)::int8
           * CASE WHEN pg_column_compression(proconfig) IS NULL THEN 1 ELSE {_COMPRESSION_RATIO_MAX} END, 0) AS bytes
    FROM pg_proc WHERE oid >= 16384
), shares AS (
  SELECT *, sum(bytes) OVER (PARTITION BY proowner ORDER BY bytes, oid) AS share FROM sized
), searched AS MATERIALIZED (
  SELECT oid, proowner, bytes, CASE
      WHEN bytes > {BODY_BYTES_MAX} OR sum(bytes) OVER (ORDER BY share, oid) > {SEARCHED_BYTES_MAX} THEN NULL
      WHEN prosqlbody::text LIKE ANY (ARRAY['%:funcid 2078 %', '%:relid ' || 'pg_settings'::regclass::oid || ' %'])
        THEN true
      ELSE lower(prosrc COLLATE "C") LIKE ANY ('{{%synchronous_commit%,%client_min_messages%}}')
        OR concat(proconfig) LIKE '%synchronous_commit=%'
    END AS is_found
    FROM shares
), found AS (
  SELECT *, sum(bytes + {_ROW_BYTES}) OVER (PARTITION BY proowner ORDER BY bytes, oid) AS share
    FROM searched WHERE is_found
), selected AS (
  SELECT oid, proowner, sum(bytes + {_ROW_BYTES}) OVER (ORDER BY share, oid) <= {RATED_BYTES_MAX} AS fits FROM found
  UNION ALL SELECT oid, proowner, false FROM searched WHERE is_found IS NULL
)
SELECT pg_get_userbyid(p.proowner), 1, p.oid, pronamespace::regnamespace || '.' || quote_ident(proname),
       CASE WHEN prosqlbody IS NULL THEN convert_to(prosrc, getdatabaseencoding()) END,
       convert_to(coalesce(array_to_string(proconfig, ';'), ''), getdatabaseencoding()),
       EXISTS (SELECT FROM pg_depend WHERE classid = 'pg_proc'::regclass AND objid = p.oid AND deptype = 'e')
  FROM selected JOIN pg_proc p USING (oid) WHERE fits
UNION ALL (SELECT pg_get_userbyid(proowner), count(*), NULL, NULL, NULL, NULL, NULL
  FROM selected WHERE NOT fits GROUP BY proowner ORDER BY proowner LIMIT 1000)
ORDER BY 4, 3, 1
"""
# This waits for locks on the tables that a function uses. The function may have been replaced since it was measured.
_DEPARSE_QUERY: Final = f"""
SELECT oid, convert_to(replace(pg_get_function_sqlbody(oid), '::text', ''), getdatabaseencoding()) FROM (
  SELECT oid, sum(octet_length(prosqlbody::text)) OVER (ORDER BY oid) AS bytes FROM pg_proc WHERE oid = ANY (%s::oid[])
) AS sized WHERE bytes <= {RATED_BYTES_MAX} / %s
"""


@dataclass(slots=True)
class _Function:
    owner: str
    oid: int
    name: str
    body: bytes | None
    clauses: bytes
    is_in_extension: bool


class FunctionScanner:
    """The scanner of one database. It starts a process only if the relevant functions have changed."""

    def __init__(self) -> None:
        self._digest = b""
        self._flags: list[int | None] = []

    async def scan(self, session: SuperuserSession, database: str) -> list[Finding]:
        """Return the findings. ``session`` must have a ``lock_timeout``. Raises `HoldfastError`."""
        rows = await session.fetch(_FUNCTIONS_QUERY, deadline_ms=_TIMEOUT_MS)
        omitted = Counter({owner: count for owner, count, oid, *_ in rows if oid is None})
        functions = [_Function(owner, *columns) for owner, _, *columns in rows if columns[0] is not None]
        await _deparse(session, [function for function in functions if function.body is None])
        await session.close()  # it would block DROP DATABASE meanwhile
        lowering = []
        hiding = []
        for function, flags in zip(functions, await self._rate(functions), strict=True):
            if flags is None or function.body is None:
                omitted[function.owner] += 1
            if (flags or 0) & SKIPS_WAIT:
                lowering.append(function)
            if (flags or 0) & HIDES_WARNINGS and not function.is_in_extension:  # the operator cannot change those
                hiding.append(function)
        return _describe(database, lowering, hiding, omitted)

    async def _rate(self, functions: list[_Function]) -> list[int | None]:
        if not functions:
            return []
        texts = [(f.owner, (f.body or b"").decode("latin-1"), f.clauses.decode("latin-1")) for f in functions]
        request = json.dumps(texts).encode()
        digest = hashlib.sha256(request).digest()
        if digest != self._digest:
            self._flags = json.loads(await _run_rating(request))
            self._digest = digest
        return self._flags


async def _run_rating(request: bytes) -> bytes:
    try:
        process = await asyncio.create_subprocess_exec(*_RATING_COMMAND, stdin=PIPE, stdout=PIPE, cwd="/")
    except OSError as error:
        raise HoldfastError(f"could not start the rating of the functions: {error}") from error
    apply_priority(process.pid, Subgroup.POSTGRESQL)  # the other checks of durability wait for it
    try:
        async with Wait(_RATING_TIMEOUT_S, lambda: [process.pid]):
            output, _ = await process.communicate(request)
    except TimeoutError:
        raise HoldfastError(f"the rating of the functions took more than {_RATING_TIMEOUT_S} s") from None
    finally:
        with suppress(ProcessLookupError):
            process.kill()
    if process.returncode != 0:
        raise HoldfastError(f"the rating of the functions ended with status {process.returncode}")
    return output


async def _deparse(session: SuperuserSession, functions: list[_Function]) -> None:
    """Set the bodies that can be read, owner by owner, because each can lock its tables."""
    owners = sorted({function.owner for function in functions})[:_DEPARSED_OWNERS_MAX]
    for owner in owners:
        own = {function.oid: function for function in functions if function.owner == owner}
        rows: list[tuple[Any, ...]] = []
        try:
            rows = await session.fetch(_DEPARSE_QUERY, (list(own), len(owners)))
        except PostgresError as error:
            if not is_rejection(error):
                raise
        for oid, body in rows:
            own[oid].body = body


def _describe(
    database: str, lowering: list[_Function], hiding: list[_Function], omitted: Counter[str]
) -> list[Finding]:
    findings = []
    if lowering:
        message = f'functions in database "{database}" lower synchronous_commit'
        detail = f"{RISK_DETAIL} Functions: {_format_functions(lowering)}."
        findings.append(Finding("durability_opt_out", Severity.WARNING, message, detail))
    if hiding:
        message = f'functions in database "{database}" can suppress the warning about a cancelled commit'
        detail = f"Their callers commit more slowly. They change client_min_messages: {_format_functions(hiding)}."
        hint = "Use the SET clause of CREATE FUNCTION instead, which ends before the commit."
        findings.append(Finding("commit_warning_hidden", Severity.WARNING, message, detail, hint))
    if omitted:
        message = f'some functions in database "{database}" were not examined'
        owners = format_names([f"{owner} ({count:,})" for owner, count in sorted(omitted.items())])
        detail = f"They are too large, too many or locked, and may lower synchronous_commit. Owners: {owners}."
        findings.append(Finding(NOT_EXAMINED, Severity.WARNING, message, detail))
    return findings


def _format_functions(functions: list[_Function]) -> str:
    """Name the first function of every owner before any second one."""
    counts = Counter[str]()
    ranked = []
    for function in functions:
        counts[function.owner] += 1
        ranked.append((counts[function.owner], function.name))
    return format_names([name for _, name in sorted(ranked)])
