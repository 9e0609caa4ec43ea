"""The INSERT statements that are known to use only the tables that they name."""

from typing import Final

import postgast

from holdfast.features.migrate.forms import Insertion
from holdfast.features.migrate.session import MigrationSession
from holdfast.features.migrate.statements import Node, Statement, find_nodes, get_kind

_KINDS: Final = (
    "A_ArrayExpr", "A_Const", "A_Expr", "BoolExpr", "Boolean", "ColumnRef", "Float", "FuncCall", "InsertStmt",
    "Integer", "List", "NullTest", "RangeVar", "ResTarget", "SQLValueFunction", "SelectStmt", "SetToDefault", "String",
    "TypeCast", "TypeName",
)  # fmt: skip
_FUNCTIONS: Final = ("gen_random_uuid", "now")
_DEFAULT_FUNCTIONS: Final = (*_FUNCTIONS, "nextval", "date", "timestamp", "timestamptz")
_UNKNOWN_CODE: Final = """
WITH target AS (SELECT %s::oid AS oid), expressions (tree) AS (
    SELECT adbin::text FROM pg_attrdef WHERE adrelid = (TABLE target)
    UNION ALL SELECT conbin::text FROM pg_constraint WHERE conrelid = (TABLE target)
    UNION ALL SELECT concat(indexprs, indpred) FROM pg_index WHERE indrelid = (TABLE target)),
named (name) AS (SELECT unnest(%s::name[])),
custom AS (
    SELECT p.oid FROM pg_proc p JOIN pg_language l ON l.oid = prolang
    WHERE p.oid >= 16384 AND lanname NOT IN ('c', 'internal'))
SELECT FROM pg_class WHERE oid = ANY (%s::oid[]) AND (
    oid < 16384 OR relkind <> 'r' OR relpersistence = 't' OR relispartition OR relhassubclass OR relhasrules
    OR relrowsecurity)
UNION ALL SELECT FROM pg_trigger WHERE tgrelid = (TABLE target) AND tgtype & 4 <> 0  -- on INSERT, also of a foreign key
UNION ALL SELECT FROM expressions WHERE tree ~ 'COERCETODOMAIN'
UNION ALL SELECT FROM expressions, regexp_matches(tree, 'funcid ([0-9]+)', 'g') AS m JOIN pg_proc p ON p.oid = m[1]::oid
          WHERE p.oid IN (TABLE custom) OR provolatile <> 'i' AND proname <> ALL (%s::name[])
UNION ALL SELECT FROM pg_type WHERE oid >= 16384 AND typtype <> 'e' AND (
          typname IN (TABLE named) OR oid IN (SELECT atttypid FROM pg_attribute WHERE attrelid = (TABLE target)))
UNION ALL SELECT FROM pg_proc WHERE proname IN (TABLE named) AND oid IN (TABLE custom)
UNION ALL SELECT FROM pg_operator WHERE oprname IN (TABLE named) AND oprcode IN (TABLE custom)
UNION ALL SELECT FROM pg_cast WHERE castfunc IN (TABLE custom)
"""
"""A row for each way in which the statement could run a user's code, or reach another table."""


async def read_insertion(session: MigrationSession, statement: Statement) -> Insertion | None:
    """Return the tables of an INSERT that reads at most one table and runs no user's code, or else None."""
    node = statement.node
    if statement.kind != "InsertStmt" or not all(_is_known(child) for _, child in postgast.walk(node)):
        return None
    sources = list(find_nodes(node.select_stmt, "RangeVar"))
    if len(sources) > 1:
        return None
    oids = [await session.find_relation(r.schemaname, r.relname) for r in (node.relation, *sources)]
    names = [item.names[-1].string.sval for item in find_nodes(node, "TypeName")]
    names += [item.name[-1].string.sval for item in find_nodes(node, "A_Expr")]
    names += _FUNCTIONS
    if 0 in oids or await session.read_catalog(_UNKNOWN_CODE, [oids[0], names, oids, [*_DEFAULT_FUNCTIONS]]):
        return None
    return Insertion(*oids)


def _is_known(node: Node) -> bool:
    kind = get_kind(node)
    if kind == "FuncCall":
        return node.funcname[-1].string.sval in _FUNCTIONS
    if kind == "ColumnRef":  # table.name can be a function call
        return len(node.fields) == 1
    if kind == "A_Expr":  # BETWEEN does not name its operators
        return "BETWEEN" not in node.name[-1].string.sval
    return kind in _KINDS
