"""What PostgreSQL's built-in functions do, beyond what their declared volatility says.

All analyses of the catalog use this table, which must be reviewed for each major version. A volatile function that it
omits is not repeated. Unless a function is immutable, it needs a trait to run on a standby.
See docs/internals/proxy.md, "The catalog walk".
"""

from __future__ import annotations

import re
from enum import Flag, auto
from functools import lru_cache
from typing import Final


class Trait(Flag):
    """A property of a function."""

    READS = auto()
    """It is volatile, but changes nothing."""
    WRITES = auto()
    """It changes nothing but this database, the session, or the queue of notifications."""
    LOCKS = auto()
    NOT_REPEATABLE = auto()
    """Although it may be stable, an equal result on another server proves nothing."""

    ON_STANDBY = auto()
    """A standby gives the result of the primary."""
    STANDBY_REJECTS = auto()

    SETS_STATE = auto()
    RUNS_QUERY = auto()
    """It reads relations that the statement names in a string, or not at all."""
    NOTIFIES = auto()
    READS_SEQUENCE = auto()
    SHOWS_PROTOCOL = auto()
    """Its result shows whether the running statement was sent as a simple query."""


SESSION_TRAITS: Final = (
    Trait.SETS_STATE | Trait.RUNS_QUERY | Trait.NOTIFIES | Trait.READS_SEQUENCE | Trait.SHOWS_PROTOCOL
)
"""The traits for which the proxy must examine the code that calls a function."""

# Each entry is a regular expression for Python and PostgreSQL. Those with `SESSION_TRAITS` or `LOCKS` are plain names.
_FUNCTIONS: Final = {
    Trait.READS | Trait.ON_STANDBY: """
        random random_normal array_sample array_shuffle gen_random_uuid uuidv4 uuidv7 clock_timestamp timeofday
        current_query pg_sleep pg_sleep_for pg_sleep_until system bernoulli""",
    Trait.READS: "pg_is_in_recovery",
    Trait.WRITES: """
        RI_FKey_[a-z_]+ unique_key_recheck suppress_redundant_updates_trigger tsvector_update_trigger(_column)?""",
    Trait.WRITES | Trait.STANDBY_REJECTS: "nextval",
    Trait.STANDBY_REJECTS: "setval pg_export_snapshot",  # a standby would export its own snapshot
    Trait.READS_SEQUENCE | Trait.STANDBY_REJECTS: "currval lastval",
    Trait.NOTIFIES | Trait.WRITES | Trait.STANDBY_REJECTS: "pg_notify",
    Trait.SETS_STATE | Trait.WRITES | Trait.ON_STANDBY: "set_config",
    Trait.SETS_STATE: "setseed",
    Trait.SHOWS_PROTOCOL: "statement_timestamp pg_cursor pg_stat_get_activity",
    Trait.SETS_STATE | Trait.LOCKS: """
        pg_advisory_lock pg_advisory_lock_shared pg_try_advisory_lock pg_try_advisory_lock_shared pg_advisory_unlock
        pg_advisory_unlock_shared pg_advisory_unlock_all""",
    Trait.LOCKS: """
        pg_advisory_xact_lock pg_advisory_xact_lock_shared pg_try_advisory_xact_lock
        pg_try_advisory_xact_lock_shared""",
    Trait.RUNS_QUERY: """
        ts_stat ts_rewrite query_to_xml query_to_xml_and_xmlschema table_to_xml table_to_xml_and_xmlschema schema_to_xml
        schema_to_xml_and_xmlschema database_to_xml database_to_xml_and_xmlschema""",
    # A transaction ID can match by chance, but in another epoch.
    Trait.NOT_REPEATABLE | Trait.STANDBY_REJECTS: "txid_current pg_current_xact_id",
    Trait.NOT_REPEATABLE: "txid_current_if_assigned pg_current_xact_id_if_assigned .*_to_xml.*",
    Trait.ON_STANDBY: """
        extract in_range overlaps date_(add|subtract) jsonb?_[a-z_]+ xml_is_well_formed ts_(debug|parse|token_type)
        get_current_ts_config lo_(open|close|get|lseek(64)?|tell(64)?) loread current_(database|schemas?|user)
        session_user getpgusername getdatabaseencoding row_security_active has_[a-z_]+_privilege pg_has_role aclexplode
        format_type oidvectortypes to_reg[a-z]+ (col|obj|shobj)_description pg_[a-z_]+_is_visible
        pg_get_([a-z_]+def|expr|function_[a-z_]+|userbyid|serial_sequence|keywords)
        pg_(typeof|basetype|collation_for|column_size|client_encoding|encoding_to_char|char_to_encoding)
        pg_(input_is_valid|input_error_info|partition_tree|partition_ancestors|my_temp_schema|is_other_temp_schema)
        pg_options_to_table pg_index(am|_column)?_has_property""",
}

LOCAL_EXTENSIONS: Final = (
    "bloom, btree_gin, btree_gist, citext, cube, dict_int, dict_xsyn, earthdistance, fuzzystrmatch, hstore, intarray, "
    "isn, ltree, moddatetime, pg_trgm, pgcrypto, postgis, seg, unaccent, uuid-ossp, vector"
)
"""Extensions whose compiled functions only compute values."""


def list_functions(traits: Trait) -> list[str]:
    """Return the entries that have any of ``traits``."""
    return [name for found, names in _FUNCTIONS.items() if found & traits for name in names.split()]


def build_function_pattern(traits: Trait) -> str:
    """Return a regular expression for the names of the functions that have any of ``traits``."""
    return f"^({'|'.join(list_functions(traits))})$"


@lru_cache(maxsize=4096)
def has_trait(name: str, traits: Trait) -> bool:
    """Return whether the built-in function ``name`` has any of ``traits``."""
    return re.match(build_function_pattern(traits), name) is not None
