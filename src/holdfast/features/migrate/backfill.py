"""An UPDATE or DELETE that the file asks to run in batches of consecutive keys."""

from dataclasses import replace
from functools import partial

from holdfast.core.model.quoting import quote_regclass
from holdfast.features.migrate.forms import Table
from holdfast.features.migrate.keys import TableKey, read_keys
from holdfast.features.migrate.pacing import Pacer
from holdfast.features.migrate.progress import MigrationProgress, Position
from holdfast.features.migrate.session import MigrationSession
from holdfast.features.migrate.statements import (
    Statement,
    can_format,
    copy_node,
    find_nodes,
    format_expression,
    format_statement,
    parse_statement,
    refuse_line,
)


async def find_batch_key(session: MigrationSession, statement: Statement) -> TableKey:
    """Return the key that divides a statement into batches. Raises `MigrationRefusedError`."""
    node = statement.node
    name = quote_regclass(*filter(None, (node.relation.schemaname, node.relation.relname)))
    ((oid,),) = await session.fetch(f"SELECT {name}::pg_catalog.regclass::pg_catalog.oid")
    query = "SELECT nspname, relname FROM pg_class c JOIN pg_namespace n ON n.oid = relnamespace WHERE c.oid = %s"
    (row,) = await session.read_catalog(query, [oid])
    assigned = {target.res_target.name for target in getattr(node, "target_list", ())}
    keys = [key for key in await read_keys(session, Table(*row)) if assigned.isdisjoint(key.columns)]
    problem = ""
    if not keys:
        problem = "the table has no primary key or unique index on NOT NULL columns that the statement leaves unchanged"
    elif not can_format(node):
        problem = "the parser cannot reproduce one of its expressions exactly"
    elif node.HasField("with_clause"):
        problem = "its WITH clause would run for each batch"
    elif sum(other.relname == node.relation.relname for other in find_nodes(node, "RangeVar")) > 1:
        problem = "it reads the table that it changes, so later batches would see the results of earlier ones"
    if problem:
        raise refuse_line(statement.line, f"it cannot run in batches: {problem}. Remove `-- holdfast: batch`")
    return keys[0]


async def run_backfill(
    session: MigrationSession, progress: MigrationProgress, pacer: Pacer, statement: Statement, started: Position
) -> None:
    """Run the statement once for each range of keys, up to the largest key at its start."""
    key = await find_batch_key(session, statement)
    after = None
    last = await session.own_transaction(lambda: key.find_last(session))
    if started.batch is not None:
        after, last = started.batch
    relation = statement.node.relation
    batches = pacer.start_batches(str(key.table))

    async def run_batch(lower: str | None, limit: str) -> int:
        upper = await key.find_end(session, lower, limit, batches.begin())
        await progress.register(replace(started, batch=(upper, limit)))
        condition = key.in_range(lower, upper, relation.alias.aliasname or relation.relname)
        node = copy_node(statement.node)
        if node.HasField("where_clause"):
            condition += f" AND ({format_expression(node.where_clause)})"
        node.where_clause.CopyFrom(parse_statement(f"SELECT WHERE {condition}").where_clause)
        with batches.measure():
            return await session.run_statement(statement, format_statement(node))

    while last is not None and after != last:
        rows = await session.transaction(partial(run_batch, after, last), begin="BEGIN")
        progress.confirm()
        assert progress.position.batch is not None
        after = progress.position.batch[0]
        await batches.finish(rows)
    session.report(f"{key.table}: {batches.total_rows:,} rows changed")
