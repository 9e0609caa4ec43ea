"""The allowlist of what gives the same result on a standby as on the primary, as a part of `catalog_queries`.

Every other built-in object, kind of relation and language is marked. `stateful_objects` extends the marks to the
objects that use them. See docs/internals/read-routing.md, "Eligible objects".
"""

from __future__ import annotations

from typing import Final

from holdfast.core.sql.builtin_functions import LOCAL_EXTENSIONS, Trait, build_function_pattern
from holdfast.core.sql.read_only_transactions import PrimaryNeed
from holdfast.core.sql.readonly import READ_ONLY_FUNCTIONS

NEED_BY_MARK: Final = {b"holdfast_preferred": PrimaryNeed.PREFERRED, b"holdfast_required": PrimaryNeed.REQUIRED}
"""The source texts with which `DEPENDENCE_SQL` marks an object."""
SERVER_IDENTITY_KEYS: Final = frozenset(
    (
        b"pg_is_in_recovery(",
        b"pg_backend_pid(",
        b"inet_server_addr(",
        b"inet_server_port(",
        b"pg_settings",
        b"pg_cursors",
    )
)
"""Like SHOW, these describe the server of a read-only transaction if its own statements name them."""
FUNCTIONS_RATED_BY_TEXT: Final = "current_setting, version"
"""The first depends on its argument. The key of the second would also match a column, as in ``t.version``."""

_VIEWS: Final = (
    "pg_group, pg_indexes, pg_matviews, pg_policies, pg_roles, pg_rules, pg_stats, pg_tables, pg_timezone_abbrevs, "
    "pg_timezone_names, pg_user, pg_views"
)
"""The allowed views of pg_catalog. Its tables are replicated, and the information schema describes them."""
_PARAMETERS: Final = (
    "[a-z0-9_]+[.][a-z0-9_.]+|application_name|datestyle|role|search_path|timezone|transaction_isolation"
)
"""Parameters that follow the session."""

DEPENDENCE_SQL: Final = f"""
UNION ALL SELECT DISTINCT ''::text, proname || '(', '',
    CASE WHEN proname ~ '{build_function_pattern(Trait.STANDBY_REJECTS)}' THEN 'holdfast_preferred'
      ELSE 'holdfast_required' END
  FROM pg_proc WHERE '' = ANY ($1) AND oid < 16384 AND pronamespace = 'pg_catalog'::regnamespace AND provolatile <> 'i'
    AND proname <> ALL ('{{{FUNCTIONS_RATED_BY_TEXT}, {", ".join(sorted(READ_ONLY_FUNCTIONS))}}}')
    AND proname !~ '{build_function_pattern(Trait.ON_STANDBY)}' AND 'internal'::regtype::oid <> ALL (proargtypes)
    AND proname NOT IN (SELECT typname FROM pg_type WHERE oid < 16384 AND typtype = 'b')
    AND oid NOT IN (SELECT oprcode::oid FROM pg_operator WHERE oid < 16384
      UNION ALL SELECT unnest(ARRAY[typinput, typoutput, typsend]::oid[]) FROM pg_type WHERE oid < 16384)
UNION ALL SELECT '', relname, '', 'holdfast_required' FROM pg_class
  WHERE '' = ANY ($1) AND oid < 16384 AND relnamespace = 'pg_catalog'::regnamespace AND relkind = 'v'
    AND relname <> ALL ('{{{_VIEWS}}}')
UNION ALL SELECT relname, relname, '', 'holdfast_required' FROM relations WHERE relkind NOT IN ('r', 'p', 'v', 'm', 'c')
UNION ALL SELECT name, name, (SELECT relname FROM pg_class WHERE oid = used_relations[1]), '' FROM parts
  WHERE role = 'child'
UNION ALL SELECT proname, proname || '(', '', 'holdfast_required' FROM routines p
  WHERE provolatile <> 'i' AND prolang NOT IN (SELECT oid FROM pg_language WHERE lanname IN ('sql', 'plpgsql'))
    AND NOT EXISTS (SELECT FROM pg_depend JOIN pg_extension e ON e.oid = refobjid
      WHERE classid = p.tableoid AND objid = p.oid AND deptype = 'e' AND extname = ANY ('{{{LOCAL_EXTENSIONS}}}'))
UNION ALL SELECT name, key, '', 'holdfast_required' FROM objects
  WHERE body ~* '[[:<:]](version"?[[:space:]]*[(]|current_setting[[:>:]](?![("[:space:]]+''+({_PARAMETERS})''))'
UNION ALL SELECT name, key, '', 'holdfast_preferred' FROM objects
  WHERE body ~* '[[:<:]](insert|update|delete|merge|truncate|lock)[[:>:]]'
UNION ALL SELECT name, key, '', 'holdfast_preferred' FROM keyed WHERE writes AND catalog = 'pg_proc'::regclass
UNION ALL SELECT '', '', key, '' FROM keyed
  WHERE class = 'pg_operator'::regclass AND key ~ '^ ([<=>]|[<>]=|<>|!?~~?[*]?)$'
UNION ALL SELECT DISTINCT name, key, used, '' FROM keyed, LATERAL (
    SELECT relname::text FROM pg_class WHERE oid = ANY (used_relations) AND oid::int8 < 16384
    UNION ALL SELECT proname || '(' FROM pg_proc
      WHERE oid = ANY (used_routines) AND oid::int8 < 16384 AND provolatile <> 'i' OFFSET 0
  ) AS builtins (used) WHERE (key !~ '=$' OR class = 'pg_operator'::regclass) AND (catalog <> 'pg_proc'::regclass
    OR (SELECT provolatile <> 'i' OR proargdefaults IS NOT NULL FROM pg_proc WHERE oid = owner))"""
"""Further rows for the query of definitions.

The functions of `READ_ONLY_FUNCTIONS`, and those that implement a type or an operator, need no `Trait`.
Every statement counts as a use of the operators that keywords such as IN and LIKE stand for. The last part finds the
uses of built-in objects, which pg_depend omits.
"""
