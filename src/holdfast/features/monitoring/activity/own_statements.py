"""Recognition of the statements that Holdfast sends as a client's role."""

import re
from typing import Final

_OWN_STATEMENT: Final = re.compile(
    r"select (case when |\(\S+ operator\(pg_catalog\.\|\|\) pg_catalog\.left\()?pg_catalog\."
    r"pg_(current_wal_insert_lsn|current_xact_id_if_assigned|last_wal_replay_lsn|is_in_recovery|walfile_name|"
    r"logical_emit_message|cancel_backend)\(|"
    r"select pg_catalog\.inet_client_addr\(\)$|"
    r"select count\(\*\) > current_setting\(.* from pg_stat_get_activity\(|"
    r"select r\.oid, concat_ws\(.{1,9} case when not r\.rolcanlogin or |"
    r"select backend_type, wait_event_type, wait_event from pg_catalog\.pg_stat_get_activity\(|"
    r"select rolname, rolpassword, extract\(\S+ from rolvaliduntil\) from pg_catalog\.pg_authid |"
    r"begin isolation level read committed; set local statement_timeout = \?; set local (jit|search_path) |"
    r"select a\.pid, w\.relation::regclass::text, coalesce\(|"
    r"(savepoint|rollback to) holdfast$|"
    r"with (objects \(oid, name\) as not materialized|builtin as \( select oid, prosrc)|"
    r"with routines as \( select \S+ \|\| p\.oid as key, tableoid, |"
    r"select pg_catalog\.convert_to\(kind, encoding\)",
    re.IGNORECASE,
)


def is_own_statement(text: str) -> bool:
    """Return whether a normalized statement is one that Holdfast sends as a client's role."""
    return _OWN_STATEMENT.match(text) is not None
