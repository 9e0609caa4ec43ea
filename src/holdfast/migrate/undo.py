"""The SQL that undoes a transaction, derived from the catalog before and after it."""

from __future__ import annotations

from collections.abc import Collection, Sequence
from typing import Final, NamedTuple

from holdfast.migrate.session import MigrationSession
from holdfast.migrate.statements import Sql
from holdfast.migrate.types import SCHEMA
from holdfast.model.quoting import quote_identifier, quote_literal

VERSION_TABLE: Final = "alembic_version"
"""The one table whose rows are restored, because clients do not write to it."""

_OBJECT, _COLUMN, _FOREIGN_KEY, _VERSION = 0, 1, 8, 10
_FACTS: Final = f"""
WITH rel AS MATERIALIZED (
    SELECT c.oid, c.relname, c.relkind, c.relowner, c.relacl, c.relrowsecurity, c.relforcerowsecurity,
           c.relnamespace::regnamespace::text AS nsp, c.oid::regclass::text AS name,
           'ALTER TABLE IF EXISTS ' || c.oid::regclass || ' ' AS alter,
           CASE c.relkind WHEN 'v' THEN 'VIEW ' WHEN 'm' THEN 'MATERIALIZED VIEW ' WHEN 'S' THEN 'SEQUENCE '
                WHEN 'f' THEN 'FOREIGN TABLE ' ELSE 'TABLE ' END AS kind
    FROM pg_class c
    WHERE c.relname = ANY ($1)
      AND c.relkind IN ('r', 'p', 'v', 'm', 'S', 'f') AND c.oid >= 16384 AND c.relpersistence <> 't'
      AND c.relnamespace::regnamespace::text !~ '^{SCHEMA}'
), col AS MATERIALIZED (
    SELECT rel.*, a.attname, a.attnum, a.attnotnull, a.attgenerated, rel.oid || '.' || a.attnum AS id,
           rel.alter || format('ALTER COLUMN %I ', a.attname) AS alter_column,
           format_type(a.atttypid, a.atttypmod) || CASE WHEN a.attcollation <> t.typcollation
               THEN ' COLLATE ' || a.attcollation::regcollation ELSE '' END AS type
    FROM rel JOIN pg_attribute a ON a.attrelid = rel.oid JOIN pg_type t ON t.oid = a.atttypid
    WHERE a.attnum > 0 AND NOT a.attisdropped
), fact (key, rank, owner, value, drop, restore, name, rename) AS (
    SELECT oid::text, {_OBJECT}, '', '', 'DROP ' || kind || 'IF EXISTS ' || name, '', relname::text,
           'ALTER TABLE ' || nsp || '.' FROM rel
    UNION ALL SELECT oid::text, {_OBJECT}, '', '', format('DROP SCHEMA %I', nspname), '', '', ''
    FROM pg_namespace WHERE nspname = ANY ($1)
    UNION ALL SELECT oid::text, {_OBJECT}, '', '', format('DROP EXTENSION %I', extname), '', '', ''
    FROM pg_extension WHERE extname = ANY ($1)
    UNION ALL SELECT oid::text, {_OBJECT}, '', '', 'DROP TYPE ' || oid::regtype, '', '', '' FROM pg_type
    WHERE typname = ANY ($1) AND typrelid NOT IN (SELECT oid FROM rel) AND oid >= 16384 AND typarray <> 0
      AND NOT EXISTS (SELECT FROM pg_depend WHERE objid = oid AND deptype IN ('e', 'i'))
    UNION ALL SELECT oid::text, {_OBJECT}, '', pg_get_functiondef(oid), 'DROP ROUTINE ' || oid::regprocedure,
           pg_get_functiondef(oid), '', '' FROM pg_proc
    WHERE proname = ANY ($1) AND oid >= 16384 AND prokind <> 'a'
      AND NOT EXISTS (SELECT FROM pg_depend WHERE objid = oid AND deptype IN ('e', 'i'))
    UNION ALL SELECT id, {_COLUMN}, oid::text, type, alter || format('DROP COLUMN IF EXISTS %I', attname),
           alter_column || 'TYPE ' || type, attname, alter || 'RENAME COLUMN ' FROM col
    UNION ALL SELECT 'default ' || d.oid, 2, id, '', alter_column || 'DROP DEFAULT',
           alter_column || 'SET DEFAULT ' || pg_get_expr(d.adbin, d.adrelid), '', ''
    FROM col JOIN pg_attrdef d ON (d.adrelid, d.adnum) = (col.oid, attnum) WHERE attgenerated = ''
    UNION ALL SELECT 'sequence ' || oid, 3, oid::text, s::text, '', format(
           'ALTER SEQUENCE %s AS %s INCREMENT %s MINVALUE %s MAXVALUE %s START %s CACHE %s %s CYCLE', name,
           seqtypid::regtype, seqincrement, seqmin, seqmax, seqstart, seqcache, CASE WHEN NOT seqcycle THEN 'NO' END),
           '', '' FROM rel JOIN pg_sequence s ON seqrelid = oid
    UNION ALL SELECT 'options ' || oid, 3, oid::text, concat(relrowsecurity, relforcerowsecurity), '',
           alter || format('%s ROW LEVEL SECURITY, %s FORCE ROW LEVEL SECURITY', CASE WHEN relrowsecurity
           THEN 'ENABLE' ELSE 'DISABLE' END, CASE WHEN NOT relforcerowsecurity THEN 'NO' END), '', '' FROM rel
    UNION ALL SELECT concat('grant ', oid, ' ', grantee, privilege_type, is_grantable), 4, oid::text, '',
           'REVOKE ' || privilege || ' FROM ' || role,
           'GRANT ' || privilege || ' TO ' || role || CASE WHEN is_grantable THEN ' WITH GRANT OPTION' ELSE '' END,
           '', ''
    FROM rel, aclexplode(relacl), concat(privilege_type, ' ON ', name) AS privilege,
         concat(CASE grantee WHEN 0 THEN 'PUBLIC' ELSE grantee::regrole::text END) AS role WHERE grantee <> relowner
    UNION ALL SELECT 'null ' || id, 5, id, '', alter_column || 'DROP NOT NULL', alter_column || 'SET NOT NULL', '', ''
    FROM col WHERE attnotnull
    UNION ALL SELECT 'index ' || i.oid, 7, rel.oid::text, '', 'DROP INDEX IF EXISTS ' || i.oid::regclass,
           replace(pg_get_indexdef(i.oid), ' ON ONLY ', ' ON '), i.relname, 'ALTER INDEX ' || nsp || '.'
    FROM rel JOIN pg_index ON indrelid = rel.oid JOIN pg_class i ON i.oid = indexrelid WHERE NOT i.relispartition
      AND NOT EXISTS (SELECT FROM pg_constraint WHERE conrelid = rel.oid AND conindid = i.oid AND contype <> 'f')
    UNION ALL SELECT concat('constraint ', c.oid, convalidated), CASE contype WHEN 'f' THEN {_FOREIGN_KEY} ELSE 6 END,
           rel.oid::text, '', alter || format('DROP CONSTRAINT IF EXISTS %I', conname),
           alter || format('ADD CONSTRAINT %I ', conname) || pg_get_constraintdef(c.oid), conname,
           alter || 'RENAME CONSTRAINT '
    FROM rel JOIN pg_constraint c ON conrelid = rel.oid
    WHERE contype NOT IN ('n', 't') AND conislocal AND conparentid = 0
    UNION ALL SELECT concat('trigger ', t.oid, ' ', t.xmin), 9, rel.oid::text, '',
           format('DROP TRIGGER IF EXISTS %I ON %s', tgname, name), pg_get_triggerdef(t.oid), '', ''
    FROM rel JOIN pg_trigger t ON tgrelid = rel.oid WHERE NOT tgisinternal AND tgparentid = 0
    UNION ALL SELECT 'policy ' || p.oid, 9, rel.oid::text, '', format('DROP POLICY IF EXISTS %I ON %s', polname, name),
           '', '', '' FROM rel JOIN pg_policy p ON polrelid = rel.oid
    UNION ALL SELECT concat('comment ', objoid, '.', objsubid, description), 9, o.owner, '',
           format('COMMENT ON %s IS NULL', target), format('COMMENT ON %s IS %L', target, description), '', ''
    FROM (SELECT oid, 0, oid::text, kind || name FROM rel
          UNION ALL SELECT oid, attnum, id, format('COLUMN %s.%I', name, attname) FROM col
          UNION ALL SELECT indexrelid, 0, oid::text, 'INDEX ' || indexrelid::regclass
          FROM rel JOIN pg_index ON indrelid = oid) AS o (oid, sub, owner, target)
    JOIN pg_description ON (objoid, classoid, objsubid) = (o.oid, 'pg_class'::regclass, o.sub)
)
SELECT * FROM fact
"""


class Fact(NamedTuple):
    """An object, or one of its properties. Objects of a higher rank may depend on those of a lower one."""

    key: str
    rank: int
    owner: str
    """The key of its table or column."""
    value: str
    """The part of the definition that ``restore`` changes in place."""
    drop: str
    restore: str
    name: str = ""
    rename: str = ""
    """The start of the statement that renames it."""


async def list_names(session: MigrationSession, statements: Sequence[str]) -> set[str]:
    """Return the names in statements, and the tables of the indexes among them, which outlast DROP INDEX."""
    names = {name for statement in statements for name in Sql.parse(statement).names}
    query = """SELECT t.relname FROM pg_class i JOIN pg_index ON indexrelid = i.oid JOIN pg_class t ON t.oid = indrelid
               WHERE i.relname = ANY (%s)"""
    return names | {name for (name,) in await session.fetch(query, [list(names)])}


async def read_facts(session: MigrationSession, names: Collection[str]) -> list[Fact]:
    """Return the facts about the objects with one of ``names``, in the current transaction."""
    array = f"ARRAY[{', '.join(map(quote_literal, names))}]::name[]"
    ((path,),) = await session.fetch("SHOW search_path")
    await session.execute("SET LOCAL search_path = ''; SET LOCAL jit = off")  # the first qualifies all names
    facts = [Fact(*row) for row in await session.fetch(_FACTS.replace("$1", array))]
    for table in [
        fact.drop.removeprefix("DROP TABLE IF EXISTS ") for fact in facts if fact[1:7:5] == (_OBJECT, VERSION_TABLE)
    ]:
        for (version,) in await session.fetch(f"SELECT quote_literal(version_num) FROM {table}"):
            drop, restore = (
                f"DELETE FROM {table} WHERE version_num = {version}",
                f"INSERT INTO {table} VALUES ({version})",
            )
            facts.append(Fact(f"version {table} {version}", _VERSION, "", "", drop, restore))
    await session.execute("SELECT set_config('search_path', %s, true)", [path])
    return facts


def list_created(before: Sequence[Fact], after: Sequence[Fact]) -> list[str]:
    """Return the keys of the new objects and columns."""
    known = {fact.key for fact in before}
    return [fact.key for fact in after if fact.rank <= _COLUMN and fact.key not in known]


def derive_undo(before: Sequence[Fact], after: Sequence[Fact], created: Collection[str] = ()) -> list[str]:
    """Return the statements that lead from ``after`` to ``before``.

    ``created`` has the keys of what earlier steps created. Their undo drops it, so its properties are not restored.
    """
    new_keys = set(list_created(before, after))

    def is_relevant(fact: Fact) -> bool:
        owners = {fact.owner, fact.owner.partition(".")[0]}
        if fact.rank == _FOREIGN_KEY and fact in after:  # it may prevent dropping another new table
            return True
        if fact.rank != 2 and fact.rank < 6 and owners & new_keys:  # the others may use a newer function
            return False
        return not any(owner in created for owner in owners)

    old, new = ({fact.key: fact for fact in facts if is_relevant(fact)} for facts in (before, after))
    added, removed = [f for f in new.values() if f.key not in old], [f for f in old.values() if f.key not in new]
    rebuilt = {fact.restore for fact in added if fact.restore} & {fact.restore for fact in removed}
    added = [fact for fact in added if fact.restore not in rebuilt]
    removed = [fact for fact in removed if fact.restore not in rebuilt]
    changed = [fact for fact in old.values() if fact.key in new and new[fact.key].value != fact.value]

    def get_drop_order(fact: Fact) -> tuple[float, int]:
        is_view = fact.drop.startswith(("DROP VIEW", "DROP MATERIALIZED"))
        return _COLUMN + 0.5 if is_view else fact.rank, int(fact.key) if fact.rank == _OBJECT else 0

    drops = [fact.drop for fact in sorted(added, key=get_drop_order, reverse=True)]
    functions = [fact for fact in changed if fact.rank == _OBJECT]  # their new definitions may use what is dropped
    restores = sorted((fact for fact in changed + removed if fact not in functions), key=lambda fact: fact.rank)
    renames = _derive_renames(
        [(new[f.key], f.name) for f in old.values() if f.key in new and new[f.key].name != f.name]
    )
    statements = [*(fact.restore for fact in functions), *drops, *renames, *(fact.restore for fact in restores)]
    return [statement for statement in statements if statement]


def _derive_renames(renamed: Sequence[tuple[Fact, str]]) -> list[str]:
    """Return the statements that restore names: those in a table first, and by way of free names if two are swapped."""
    statements = []
    for is_object in (False, True):
        moves = [(f.rename, f.name, name) for f, name in renamed if (f.rank == _OBJECT) == is_object]
        if {current for _, current, _ in moves} & {former for _, _, former in moves}:
            free = [(prefix, current, f"{SCHEMA}_{n}") for n, (prefix, current, _) in enumerate(moves)]
            moves = free + [(prefix, f"{SCHEMA}_{n}", former) for n, (prefix, _, former) in enumerate(moves)]
        for prefix, current, former in moves:
            keyword = "RENAME TO" if prefix.endswith(".") else "TO"
            statements.append(f"{prefix}{quote_identifier(current)} {keyword} {quote_identifier(former)}")
    return statements
