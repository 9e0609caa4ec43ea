"""UPDATE and DELETE in batches of consecutive keys."""

from __future__ import annotations

import itertools
import re
from typing import Any, Final

from holdfast.migrate.context import Batch, MigrationContext
from holdfast.migrate.session import MigrationSession
from holdfast.migrate.statements import DIRECT_HINT, DmlStatement, Sql
from holdfast.migrate.types import SCHEMA, MigrationRefusedError, Operation, StatementError
from holdfast.model.quoting import quote_identifier, quote_literal
from holdfast.sql.lexer import TokenKind

_KEYS: Final = """
SELECT array_agg(a.attname::text ORDER BY k.n)
FROM pg_index i, unnest(i.indkey) WITH ORDINALITY k (attnum, n) JOIN pg_attribute a USING (attnum)
WHERE i.indrelid = %s::regclass AND a.attrelid = i.indrelid AND k.n <= i.indnkeyatts
  AND i.indisunique AND i.indisvalid AND i.indpred IS NULL AND i.indexprs IS NULL
GROUP BY i.indexrelid, i.indisprimary HAVING bool_and(a.attnotnull AND a.attgenerated = '')
ORDER BY i.indisprimary DESC, i.indexrelid
"""
_REFUSALS: Final = f"""
WITH RECURSIVE t AS (SELECT oid, relname FROM pg_class WHERE oid = $1::regclass), reader (oid) AS (
    SELECT oid FROM t UNION SELECT r.ev_class FROM reader JOIN pg_depend d ON d.refobjid = reader.oid
    JOIN pg_rewrite r ON r.oid = d.objid AND d.classid = 'pg_rewrite'::regclass
)
SELECT format('the view %I reads the table too', relname) FROM pg_class JOIN reader USING (oid)
WHERE relkind = 'v' AND relname = ANY ($2)
UNION ALL SELECT format('the function %I may read the table too', proname) FROM pg_proc p, t
WHERE proname = ANY ($3) AND p.oid >= 16384 AND provolatile <> 'i'
  AND strpos(lower(prosrc || coalesce(pg_get_function_sqlbody(p.oid), '')), lower(t.relname)) > 0
UNION ALL SELECT format('a subquery would call the volatile function %I once for each batch', proname) FROM pg_proc
WHERE proname = ANY ($3) AND provolatile = 'v' AND 'select' = ANY ($2)
UNION ALL SELECT format('the statement trigger %I would fire for each batch', tgname) FROM pg_trigger, t
WHERE tgrelid = t.oid AND tgtype & 1 = 0 AND tgtype & $4 <> 0 AND tgenabled <> 'D' AND tgname !~ '^{SCHEMA}'
UNION ALL SELECT format('the rule %I would apply to each batch', rulename) FROM pg_rewrite, t WHERE ev_class = t.oid
UNION ALL SELECT format('the constraint %I would be checked after each batch', conname) FROM pg_constraint, t
WHERE conrelid = t.oid AND ($4 = 8 AND confrelid = t.oid OR EXISTS (
    SELECT FROM pg_attribute WHERE attrelid = t.oid AND attname = ANY ($5) AND (
        attnum = ANY (conkey) AND condeferrable AND contype IN ('p', 'u', 'x')
        OR attnum = ANY (confkey) AND confrelid = t.oid)))
"""
_CAN_WATCH: Final = f"""
SELECT relkind FROM pg_class
WHERE oid = %s::regclass AND pg_has_role(relowner, 'USAGE') AND has_schema_privilege('{SCHEMA}', 'CREATE')
"""
_TRIGGER_ON_DELETE, _TRIGGER_ON_UPDATE = 8, 16
_CLOCK_TYPES: Final = {
    **dict.fromkeys(("now", "transaction_timestamp", "statement_timestamp", "current_timestamp"), "timestamptz"),
    "localtimestamp": "timestamp",
    "current_date": "date",
    "current_time": "timetz",
    "localtime": "time",
}


async def find_batch_key(
    session: MigrationSession, table: str, sql: Sql, *, sets_new_columns: bool = False
) -> list[str]:
    """Return the columns that divide a statement into batches.

    Raises `MigrationRefusedError` if the batches could have another result than the single statement.
    """
    dml, pairs = DmlStatement.parse(sql), list(itertools.pairwise((*sql.tokens, sql.tokens[0])))
    functions = {token.text for token, following in pairs if following[:2] == (TokenKind.SYMBOL, "(")}
    checked = () if sets_new_columns else dml.columns  # a new column has no former values to collide with
    arrays = [f"ARRAY[{', '.join(map(quote_literal, names))}]::name[]" for names in (sql.names, functions, checked)]
    event = _TRIGGER_ON_DELETE if sql.starts("delete") else _TRIGGER_ON_UPDATE
    values = [quote_literal(table), arrays[0], arrays[1], str(event), arrays[2]]
    reasons = [
        reason for (reason,) in await session.fetch(re.sub(r"\$(\d)", lambda m: values[int(m[1]) - 1], _REFUSALS))
    ]
    if sum(t.kind is not TokenKind.STRING and t.text == dml.table[-1] and f.text not in ".=" for t, f in pairs) > 1:
        reasons.append("it reads the table that it changes, so later batches would see the results of earlier ones")
    keys: list[list[str]] = [key for (key,) in await session.fetch(_KEYS, [table])]
    if not (usable := [key for key in keys if dml.columns.isdisjoint(key)]):
        reasons.append("it changes the table's key" if keys else "the table has no primary key")
    if reasons:
        raise MigrationRefusedError(f"{table} cannot be changed in batches: {reasons[0]}. {DIRECT_HINT}")
    return usable[0]


def freeze_time(sql: Sql, timestamp: str) -> Sql:
    """Replace the functions that return the transaction's start time, which would differ between batches."""
    text = sql.source
    for index, token in reversed(list(enumerate(sql.tokens))):
        if token.kind is TokenKind.WORD and (cast := _CLOCK_TYPES.get(token.text)):
            rest, before = sql[index + 1 : index + 4], sql[max(0, index - 2) : index]
            arguments = rest[: rest.find(")") + 1] if rest.starts("(") else rest[:0]
            is_qualified = before.starts("pg_catalog .")
            is_function = token.text in ("now", "transaction_timestamp", "statement_timestamp")
            if (is_function and len(arguments) != 2) or (str(before).endswith(".") and not is_qualified):
                continue
            start, end = (before.tokens[0] if is_qualified else token).start, (token, *arguments.tokens)[-1].end
            constant = f"({quote_literal(timestamp)}::timestamptz::{cast}{'' if is_function else arguments})"
            text = text[:start] + constant + text[end:]
    return Sql.parse(text)


async def _create_key_trigger(context: MigrationContext, operation: Operation, names: list[str]) -> None:
    """Record each change of a key under ``KEY.moved.*``, because its row may cross the position of the batches."""
    table, name = operation.table, f"{SCHEMA}_{operation.key}"
    if not (rows := await context.session.fetch(_CAN_WATCH, [table])):
        context.report(f"warning: this role cannot detect rows of {table} whose key a client changes meanwhile")
        return
    old, new = (f"ROW({', '.join(f'{row}.{column}' for column in names)})::text" for row in ("OLD", "NEW"))
    body = (
        f"BEGIN INSERT INTO {SCHEMA}.progress VALUES ('{operation.key}.moved.' || gen_random_uuid(), "
        f"to_jsonb({old} || ' to ' || {new})); RETURN NEW; END"
    )
    timing = "BEFORE" if rows == [("p",)] else "AFTER"  # a move to another partition fires no AFTER UPDATE trigger
    await context.session.execute(
        f"CREATE FUNCTION {SCHEMA}.{name}() RETURNS trigger LANGUAGE plpgsql SECURITY DEFINER "
        f"SET search_path = pg_catalog, pg_temp AS {quote_literal(body)}; "
        f"CREATE TRIGGER {name} {timing} UPDATE ON {table} FOR EACH ROW WHEN ({old} <> {new}) "
        f"EXECUTE FUNCTION {SCHEMA}.{name}()"
    )


async def drop_key_trigger(context: MigrationContext, operation: Operation) -> None:
    """Drop the trigger of a backfill, if it exists."""
    statement = f"DROP FUNCTION IF EXISTS {SCHEMA}.{SCHEMA}_{operation.key} CASCADE"
    await context.session.transaction(lambda: context.session.execute(statement))


async def run_backfill(context: MigrationContext, operation: Operation) -> None:
    """Apply a statement once to each row whose key is at most the largest key at the start.

    Raises `StatementError` at the end if a client has changed a key meanwhile.
    """
    session, table, sql = context.session, operation.table, Sql.parse(operation.statements[0])

    async def find_key(names: list[str], conditions: list[str], direction: str, offset: int = 0) -> list[str] | None:
        # JSON text is exact, and independent of DateStyle.
        values = ", ".join(f"CASE WHEN jsonb_typeof(to_jsonb({n})) = 'string' THEN to_jsonb({n}) #>> '{{}}' "
                           f"ELSE {n}::text END" for n in names)  # fmt: skip
        rows = await session.fetch(
            f"SELECT {values} FROM (SELECT {', '.join(names)} FROM {table} WHERE {' AND '.join(conditions)} "
            f"ORDER BY {', '.join(f'{name} {direction}' for name in names)} OFFSET {offset} LIMIT 1) AS last"
        )
        return list(rows[0]) if rows else None

    async def prepare() -> dict[str, Any]:
        key = await find_batch_key(session, table, sql, sets_new_columns=not operation.irreversible)
        names = [quote_identifier(name) for name in key]
        await _create_key_trigger(context, operation, names)
        ((now,),) = await session.fetch("SELECT to_json(now())")
        return {"names": names, "last": await find_key(names, ["true"], "DESC"), "now": now}

    def build_range(names: list[str], lower: list[str] | None, upper: list[str]) -> list[str]:
        bounds = [("<=", upper), *([(">", lower)] if lower else [])]
        return [f"({', '.join(names)}) {sign} ({', '.join(map(quote_literal, key))})" for sign, key in bounds]

    async def run_batch(lower: list[str] | None, max_rows: int) -> Batch:
        names, last = plan["names"], plan["last"]
        upper = await find_key(names, build_range(names, lower, last), "ASC", max_rows - 1)
        conditions = build_range([f"{quote_identifier(dml.alias)}.{name}" for name in names], lower, upper or last)
        where = " AND ".join([*conditions, *([f"({dml.condition})"] if dml.condition else [])])
        return Batch(upper, await session.execute(f"{dml.head} WHERE {where}"))

    plan = await context.progress.once(f"{operation.key}.plan", prepare)
    if plan["last"] is not None:
        dml = DmlStatement.parse(freeze_time(sql, plan["now"]))
        rows = await context.run_batches(f"{operation.key}.batches", table, run_batch)
        context.report(f"{table}: {rows:,} rows changed")
    await drop_key_trigger(context, operation)
    records = f"FROM {SCHEMA}.progress WHERE key LIKE '{operation.key}.moved.%'"
    if moved := await session.read(f"SELECT value {records} LIMIT 1"):
        raise StatementError(
            f"rows of {table} may have been changed twice or not at all: clients have changed their keys meanwhile, "
            f"such as {moved[0][0]}. List them with `SELECT value {records}`, correct them, and delete those records"
        )
