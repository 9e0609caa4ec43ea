"""The places where the system catalogs store code, and the query that follows them from an object to what it runs.

This list must be reviewed for each major version. Each analysis selects objects, and rates the rows of `build_walk`.
See the PostgreSQL manual, "System Catalogs", and docs/internals/proxy.md, "The catalog walk".
"""

from __future__ import annotations

from typing import Final, NamedTuple

TREE_BYTES_MAX: Final = 16 * 1024**2
"""Limit on a stored expression, which is many times larger than its text."""
SOURCE_BYTES_MAX: Final = 512 * 1024
"""Limit on the source text of a routine."""


class CodeCatalog(NamedTuple):
    """A catalog whose rows are *parts* of an object. All fields but the first are SQL about one row."""

    name: str
    owner: str
    role: str = "'read'"
    """When the part runs:

    - ``read``: with any use of its owner.
    - ``write``: only with a write. ``cascade``: likewise, and it writes to the other relation of a foreign key.
    - ``plan``: with a write, or when the planner evaluates its immutable functions.
    - ``refresh``: it is the query of a materialized view.
    - ``child``, ``parent``: it is the link to such a table.
    """
    trees: tuple[str, ...] = ()
    routines: tuple[str, ...] = ()
    relation: str = ""
    text: str = ""
    """The ``trees`` as SQL, unless they must be immutable. Deparsing locks the relations that they name."""
    address: str = "tableoid, oid"
    """The part's class and OID in pg_depend."""
    condition: str = "true"

    def build_tree(self) -> str:
        """Return SQL for a text in the format of a stored expression, which also names the other columns' objects."""
        calls = (f"' :funcid ', {routine}::oid" for routine in self.routines)
        relations = (f"' :relid ', {self.relation}",) if self.relation else ()
        return f"concat({', '.join((*self.trees, *calls, *relations, _SPACE))})"


_SPACE: Final = "' '"
_AGGREGATE_FUNCTIONS: Final = ("trans", "final", "combine", "serial", "deserial", "mtrans", "minvtrans", "mfinal")
_CASCADING_TRIGGERS: Final = "1646, 1647, 1650, 1651, 1652, 1653"
"""The functions for CASCADE, SET NULL and SET DEFAULT."""
_NO_ADDRESS: Final = "0::oid, 0::oid"

_ROUTINE_PARTS: Final = (
    CodeCatalog(
        "pg_proc",
        owner="oid",
        trees=("prosqlbody", "proargdefaults"),
        routines=("prosupport",),
        text="concat_ws(';', pg_get_function_sqlbody(oid), pg_get_expr(proargdefaults, 0))",
        condition="oid::int8 >= 16384",
    ),
    CodeCatalog(
        "pg_aggregate",
        owner="aggfnoid",
        routines=tuple(f"agg{step}fn" for step in _AGGREGATE_FUNCTIONS),
        address=_NO_ADDRESS,
        condition="aggfnoid::int8 >= 16384",
    ),
)
_RELATION_PARTS: Final = (
    CodeCatalog("pg_class", owner="oid"),
    CodeCatalog(
        "pg_rewrite",
        owner="ev_class",
        role="CASE WHEN ev_type <> '1' THEN 'write' WHEN selected.relkind = 'm' THEN 'refresh' ELSE 'read' END",
        trees=("ev_action", "ev_qual"),
        text="pg_get_ruledef(oid)",
    ),
    CodeCatalog(
        "pg_trigger",
        owner="tgrelid",
        role=f"CASE WHEN tgfoid IN ({_CASCADING_TRIGGERS}) THEN 'cascade' ELSE 'write' END",
        trees=("tgqual",),
        routines=("tgfoid",),
        relation="tgconstrrelid",
        text="replace(pg_get_triggerdef(oid), ' EXECUTE ', ' ')",
    ),
    CodeCatalog(
        "pg_policy",
        owner="polrelid",
        trees=("polqual", "polwithcheck"),
        text="concat_ws(';', pg_get_expr(polqual, polrelid), pg_get_expr(polwithcheck, polrelid))",
    ),
    CodeCatalog("pg_attrdef", owner="adrelid", role="'write'", trees=("adbin",), text="pg_get_expr(adbin, adrelid)"),
    CodeCatalog(
        "pg_constraint", owner="conrelid", role="'plan'", trees=("conbin",), text="pg_get_expr(conbin, conrelid)"
    ),
    CodeCatalog(
        "pg_index",
        owner="indrelid",
        role="'plan'",
        trees=("indexprs", "indpred"),
        address="'pg_class'::regclass::oid, indexrelid",
    ),
    CodeCatalog("pg_statistic_ext", owner="stxrelid", role="'plan'", trees=("stxexprs",)),
    CodeCatalog("pg_partitioned_table", owner="partrelid", role="'plan'", trees=("partexprs",), address=_NO_ADDRESS),
    CodeCatalog("pg_inherits", owner="inhparent", role="'child'", relation="inhrelid", address=_NO_ADDRESS),
    CodeCatalog("pg_inherits", owner="inhrelid", role="'parent'", relation="inhparent", address=_NO_ADDRESS),
)
_TYPE_PARTS: Final = (
    CodeCatalog(
        "pg_type", owner="oid", role="'write'", trees=("typdefaultbin",), relation="typrelid", text="typdefault"
    ),
    CodeCatalog("pg_constraint", owner="contypid", trees=("conbin",), text="pg_get_expr(conbin, conrelid)"),
)
UNNAMED_PARTS: Final = (
    CodeCatalog("pg_operator", owner="oid", routines=("oprcode",)),
    CodeCatalog("pg_cast", owner="oid", routines=("castfunc",)),
    CodeCatalog("pg_amproc", owner="oid", routines=("amproc",)),
    CodeCatalog("pg_event_trigger", owner="oid", role="'write'", routines=("evtfoid",)),
)
"""Objects that a statement can run without naming them or an owner."""
ALL_PARTS: Final = (*_ROUTINE_PARTS, *_RELATION_PARTS, *_TYPE_PARTS, *UNNAMED_PARTS)
_SELECTIONS: Final = (
    ("routines", "proname", _ROUTINE_PARTS),
    ("relations", "relname", _RELATION_PARTS),
    ("types", "typname", _TYPE_PARTS),
)


def _select_parts(catalog: CodeCatalog, condition: str) -> str:
    # octet_length reads no TOAST data.
    size = " + ".join(("0", *(f"coalesce(octet_length({tree}::text)::int8, 0)" for tree in catalog.trees)))
    tree = f"CASE WHEN {size} <= {TREE_BYTES_MAX} THEN {catalog.build_tree()} END"
    columns = f"tableoid, {catalog.address}, {catalog.role}::text, {tree}"
    return f"SELECT {columns} FROM {catalog.name} WHERE {catalog.owner} {condition} AND {catalog.condition}"


def build_walk(includes_unnamed: str) -> str:
    """Return ``WITH`` queries for one step from the objects that the preceding queries have selected.

    These are ``routines``, ``relations`` and ``types``, with rows of pg_proc, pg_class and pg_type including
    ``tableoid``. `UNNAMED_PARTS` are added if the SQL condition ``includes_unnamed`` holds; they are their own owners,
    and have the empty name. The results are:

    - ``parts``: ``owner_class``, ``owner`` and ``name``; the part's ``catalog``, address (``class``, ``oid``) and
      ``role``; the OIDs of its ``used_routines`` and ``used_relations``, including built-in ones, which pg_depend
      omits; and whether it ``locks_rows``, ``writes`` or ``is_too_large`` to be read.
    - ``dependencies``: the columns of ``parts``, and ``used_class``, ``used`` and ``deptype`` from pg_depend.

    Nothing here locks a user's relation.
    """
    branches = [
        f"""SELECT selected.tableoid, selected.oid, selected.{name}::text, part.* FROM {selection} selected, LATERAL (
          {" UNION ALL ".join(_select_parts(catalog, "= selected.oid") for catalog in catalogs)}) AS part"""
        for selection, name, catalogs in _SELECTIONS
    ]
    unnamed = " UNION ALL ".join(_select_parts(catalog, ">= 16384") for catalog in UNNAMED_PARTS)
    branches.append(f"SELECT class, oid, '', * FROM ({unnamed}) AS part (catalog, class, oid) WHERE {includes_unnamed}")
    return f"""parts AS MATERIALIZED (
  SELECT owner_class, owner, name, catalog, class, oid, role, tree IS NULL AS is_too_large,
    strpos(tree, '{{ROWMARKCLAUSE') > 0 AS locks_rows, tree ~ ':commandType [^1]' AS writes,
    ARRAY(SELECT DISTINCT found[1]::oid FROM regexp_matches(
      tree, ':(?:funcid|opfuncid|aggfnoid|winfnoid|tsmhandler) ([1-9][0-9]*)', 'g') AS found) AS used_routines,
    ARRAY(SELECT DISTINCT found[1]::oid
      FROM regexp_matches(tree, ':relid ([1-9][0-9]*)', 'g') AS found) AS used_relations
  FROM ({" UNION ALL ".join(branches)} OFFSET 0) AS part (owner_class, owner, name, catalog, class, oid, role, tree)
), dependencies AS (
  SELECT * FROM parts, LATERAL (SELECT refclassid, refobjid, deptype FROM pg_depend
    WHERE classid = class AND objid = oid AND refobjid::int8 >= 16384 OFFSET 0) AS dependency (used_class, used)
)"""


def build_part_text(default: str) -> str:
    """Return SQL for the `CodeCatalog.text` of a row of ``parts``, or for ``default`` if its catalog has none."""
    texts = {catalog.name: catalog.text for catalog in ALL_PARTS if catalog.text}
    cases = (
        f"WHEN '{name}'::regclass THEN (SELECT {text} FROM {name} WHERE oid = parts.oid)"
        for name, text in texts.items()
    )
    return f"CASE catalog {' '.join(cases)} ELSE {default} END"
