"""The allowlist of what gives the same result on a standby as on the primary, as a part of `catalog_queries`.

Every other built-in object, kind of relation and language is marked. `stateful_objects` extends the marks to the
objects that use them. See docs/internals/read-routing.md, "Eligible objects".
"""

from __future__ import annotations

from typing import Final

from holdfast.core.sql.read_only_transactions import PrimaryNeed
from holdfast.core.sql.readonly import READ_ONLY_FUNCTIONS

LOCAL_EXTENSIONS: Final = (
    "bloom, btree_gin, btree_gist, citext, cube, dict_int, dict_xsyn, earthdistance, fuzzystrmatch, hstore, intarray, "
    "isn, ltree, moddatetime, pg_trgm, pgcrypto, postgis, seg, unaccent, uuid-ossp, vector"
)
"""Extensions whose compiled functions only compute values."""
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

_FUNCTIONS: Final = (
    "random(_normal)?|array_(sample|shuffle)|gen_random_uuid|uuidv[47]|clock_timestamp|timeofday|pg_sleep(_for|_until)?"
    "|system|bernoulli|set_config|extract|in_range|overlaps|date_(add|subtract)|jsonb?_[a-z_]+|xml_is_well_formed"
    "|ts_(debug|parse|token_type)|get_current_ts_config|lo_(open|close|get|lseek(64)?|tell(64)?)|loread"
    "|current_(database|schemas?|user|query)|session_user|getpgusername|getdatabaseencoding|row_security_active"
    "|has_[a-z_]+_privilege|pg_has_role|aclexplode|format_type|oidvectortypes|to_reg[a-z]+|(col|obj|shobj)_description"
    "|pg_[a-z_]+_is_visible|pg_get_([a-z_]+def|expr|function_[a-z_]+|userbyid|serial_sequence|keywords)"
    "|pg_(typeof|basetype|collation_for|column_size|client_encoding|encoding_to_char|char_to_encoding|options_to_table)"
    "|pg_(input_is_valid|input_error_info|partition_tree|partition_ancestors|my_temp_schema|is_other_temp_schema)"
    "|pg_index(am|_column)?_has_property"
)
"""Allowed besides `READ_ONLY_FUNCTIONS`, immutable functions, and those that implement a type or an operator."""
_PREFERRED_FUNCTIONS: Final = (
    "nextval, setval, currval, lastval, pg_notify, txid_current, pg_current_xact_id, pg_export_snapshot"
)
"""A standby rejects these itself, except that it exports its own snapshot."""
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
    CASE WHEN proname = ANY ('{{{_PREFERRED_FUNCTIONS}}}') THEN 'holdfast_preferred' ELSE 'holdfast_required' END
  FROM pg_proc WHERE '' = ANY ($1) AND oid < 16384 AND pronamespace = 'pg_catalog'::regnamespace AND provolatile <> 'i'
    AND proname <> ALL ('{{{FUNCTIONS_RATED_BY_TEXT}, {", ".join(sorted(READ_ONLY_FUNCTIONS))}}}')
    AND proname !~ '^({_FUNCTIONS})$' AND 'internal'::regtype::oid <> ALL (proargtypes)
    AND proname NOT IN (SELECT typname FROM pg_type WHERE oid < 16384 AND typtype = 'b')
    AND oid NOT IN (SELECT oprcode::oid FROM pg_operator WHERE oid < 16384
      UNION ALL SELECT unnest(ARRAY[typinput, typoutput, typsend]::oid[]) FROM pg_type WHERE oid < 16384)
UNION ALL SELECT '', relname, '', 'holdfast_required' FROM pg_class
  WHERE '' = ANY ($1) AND oid < 16384 AND relnamespace = 'pg_catalog'::regnamespace AND relkind = 'v'
    AND relname <> ALL ('{{{_VIEWS}}}')
UNION ALL SELECT relname, relname, '', 'holdfast_required' FROM relations WHERE relkind NOT IN ('r', 'p', 'v', 'm', 'c')
UNION ALL SELECT relname, relname, (SELECT relname FROM pg_class WHERE oid = inhrelid), ''
  FROM relations c JOIN pg_inherits ON inhparent = c.oid
UNION ALL SELECT proname, proname || '(', '', 'holdfast_required' FROM routines p
  WHERE provolatile <> 'i' AND prolang NOT IN (SELECT oid FROM pg_language WHERE lanname IN ('sql', 'plpgsql'))
    AND NOT EXISTS (SELECT FROM pg_depend JOIN pg_extension e ON e.oid = refobjid
      WHERE classid = p.tableoid AND objid = p.oid AND deptype = 'e' AND extname = ANY ('{{{LOCAL_EXTENSIONS}}}'))
UNION ALL SELECT name, key, '', 'holdfast_required' FROM objects
  WHERE body ~* '[[:<:]](version"?[[:space:]]*[(]|current_setting[[:>:]](?![("[:space:]]+''+({_PARAMETERS})''))'
UNION ALL SELECT name, key, '', 'holdfast_preferred' FROM objects
  WHERE body ~* '[[:<:]](insert|update|delete|merge|truncate|lock)[[:>:]]' OR class = 'pg_proc'::regclass
    AND (SELECT prosqlbody::text FROM pg_proc p WHERE p.oid = objects.oid AND strpos(body, 'holdfast_too_large') = 0)
      ~ ':commandType [^1]'
UNION ALL SELECT '', '', key, '' FROM objects
  WHERE class = 'pg_operator'::regclass AND key ~ '^ ([<=>]|[<>]=|<>|!?~~?[*]?)$'
UNION ALL SELECT DISTINCT name, key, used, '' FROM objects o, regexp_matches(
    CASE (CASE WHEN strpos(concat(body), 'holdfast_too_large') = 0 THEN class END)
      WHEN 'pg_rewrite'::regclass THEN (SELECT ev_action::text FROM pg_rewrite WHERE oid = o.oid)
      WHEN 'pg_policy'::regclass THEN (SELECT polqual::text FROM pg_policy WHERE oid = o.oid)
      WHEN 'pg_constraint'::regclass THEN (SELECT conbin::text FROM pg_constraint WHERE oid = o.oid)
      WHEN 'pg_operator'::regclass THEN (SELECT ':funcid ' || oprcode::oid FROM pg_operator WHERE oid = o.oid)
      WHEN 'pg_cast'::regclass THEN (SELECT ':funcid ' || castfunc FROM pg_cast WHERE oid = o.oid)
      WHEN 'pg_proc'::regclass THEN (SELECT concat(proargdefaults, CASE WHEN provolatile <> 'i' THEN prosqlbody END,
          (SELECT concat_ws(' :funcid ', '', aggtransfn::oid, aggfinalfn::oid, aggcombinefn::oid, aggmtransfn::oid,
            aggminvtransfn::oid, aggmfinalfn::oid) FROM pg_aggregate WHERE aggfnoid = o.oid))
        FROM pg_proc WHERE oid = o.oid) END, ':(relid|funcid) ([0-9]+)', 'g') AS found, LATERAL (
    SELECT relname::text FROM pg_class WHERE found[1] = 'relid' AND oid = found[2]::oid
    UNION ALL SELECT proname || '(' FROM pg_proc
      WHERE found[1] = 'funcid' AND oid = found[2]::oid AND provolatile <> 'i'
  ) AS builtins (used) WHERE found[2]::oid < 16384 AND (key !~ '=$' OR class = 'pg_operator'::regclass)"""
"""Further rows for the query of definitions.

Every statement counts as a use of the operators that keywords such as IN and LIKE stand for. The last part finds the
uses of built-in objects, which pg_depend omits.
"""
