"""The primary's report on code of which a proxy must know, which spares the proxies from polling the catalogs."""

from __future__ import annotations

from dataclasses import dataclass
from typing import Final

from holdfast.core.model.json_record import JsonRecord

# Defaults and constraints count only if they call a function that matters, because temporary tables have them too.
_CODE_SQL: Final = """
WITH calls AS (
  SELECT 'funcid (' || string_agg(oid::text, '|') || ') ' FROM pg_proc WHERE proname = ANY ('{
    set_config, setseed, ts_stat, ts_rewrite, pg_advisory_lock, pg_advisory_lock_shared, pg_try_advisory_lock,
    pg_try_advisory_lock_shared, pg_advisory_unlock, pg_advisory_unlock_shared, pg_advisory_unlock_all, query_to_xml,
    table_to_xml, schema_to_xml, database_to_xml, query_to_xml_and_xmlschema, table_to_xml_and_xmlschema,
    schema_to_xml_and_xmlschema, database_to_xml_and_xmlschema}')
), code (version, tree) AS (
  SELECT xmin, concat(prosqlbody, proargdefaults) FROM pg_proc WHERE oid >= 16384
  UNION ALL SELECT xmin, concat(ev_action, ev_qual) FROM pg_rewrite WHERE oid >= 16384
  UNION ALL SELECT xmin, tgqual::text FROM pg_trigger WHERE NOT tgisinternal
  UNION ALL SELECT xmin, concat(polqual, polwithcheck) FROM pg_policy
  UNION ALL SELECT xmin, NULL FROM pg_foreign_table
  UNION ALL SELECT * FROM (
    SELECT xmin, adbin::text FROM pg_attrdef
    UNION ALL SELECT xmin, conbin::text FROM pg_constraint WHERE oid >= 16384
    UNION ALL SELECT xmin, typdefaultbin::text FROM pg_type WHERE oid >= 16384
    UNION ALL SELECT xmin, 'funcid ' || oprcode::oid || ' ' FROM pg_operator WHERE oid >= 16384
    UNION ALL SELECT xmin, 'funcid ' || castfunc || ' ' FROM pg_cast WHERE oid >= 16384
    UNION ALL SELECT xmin, concat_ws(' funcid ', '', aggtransfn::oid, aggfinalfn::oid, aggmtransfn::oid,
        aggminvtransfn::oid, aggmfinalfn::oid, '') FROM pg_aggregate WHERE aggfnoid >= 16384
  ) AS expressions (version, tree) WHERE tree ~ ((TABLE calls) || '|funcid [0-9]{5}')
)"""
_IS_RESTRICTED_SQL: Final = """NOT (
  has_table_privilege('public', 'pg_proc', 'select') AND has_table_privilege('public', 'pg_class', 'select')
  AND has_function_privilege('public', 3577, 'execute') AND has_function_privilege('public', 5060, 'execute'))"""
"""True if a proxy may be unable to read the catalog, or to call the two functions that write a commit token."""
_SOURCE_PATTERN: Final = (
    'set_config|setseed|advisory_(un)?lock|pg_settings|pg_temp|pg_notify|spi_|_to_xml|ts_stat|ts_rewrite|min_messages|u&"'
    "|[[:<:]](execute|(un)?listen|notify|prepare|deallocate|discard|reset|temp|temporary|hold)[[:>:]]"
    "|(^|;|[*]/|--.*|[[:<:]](begin|then|else|loop))[[:space:]]*[[:<:]]set[[:>:]]"
)

CODE_VERSION_SQL: Final = f"""{_CODE_SQL}
SELECT concat(sum(hashtext(version::text)), {_IS_RESTRICTED_SQL}) FROM code"""
"""A checksum of the current database that changes whenever the result of `HAS_STATEFUL_CODE_SQL` may."""

HAS_STATEFUL_CODE_SQL: Final = f"""{_CODE_SQL}
SELECT ({_IS_RESTRICTED_SQL} OR EXISTS (TABLE pg_foreign_table)
  OR EXISTS (SELECT FROM pg_proc WHERE oid >= 16384
    AND oid NOT IN (SELECT evtfoid FROM pg_event_trigger WHERE evtname = 'holdfast_subscriptions')
    AND (proname ~ '^dblink' OR CASE WHEN probin IS NULL THEN prosrc ~* '(?p){_SOURCE_PATTERN}'
      ELSE provolatile = 'v' AND proname ~ '(^|_)(re)?set(_|$)' AND proname !~ '^pg_stat_' END))
  OR EXISTS (SELECT FROM code WHERE tree ~ ((TABLE calls) || '|:relid ' || 'pg_settings'::regclass::oid || ' '))
)::text"""
"""``false`` only if the proxy's analysis (`stateful_objects`) would find no object in the current database that changes
session state, suppresses warnings, notifies or writes remotely. Both queries need ``search_path = pg_catalog``."""


@dataclass(frozen=True, slots=True)
class StatefulCodeReport(JsonRecord):
    """The value of the DCS key ``stateful-code``. A proxy that cannot read it polls the catalogs itself."""

    versions: dict[str, str]
    """`CODE_VERSION_SQL` by name, for each database that has stateful code or could not be examined."""
    hides_warnings: bool = False
    """True if the server's configuration sets ``client_min_messages`` above ``warning``."""
