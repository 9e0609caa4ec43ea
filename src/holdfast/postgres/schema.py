"""Holdfast's objects in database `postgres`: their definitions, their repair, and writes that do not need them.

An administrator can lock, truncate, drop or restore these objects at any time, so neither the heartbeat nor a promotion
requires them.
"""

from collections.abc import Mapping
from typing import Final

from holdfast.core.model.errors import PostgresError
from holdfast.postgres.config import REPLICATION_ROLE
from holdfast.postgres.session import DATABASE, DEFAULT_DEADLINE, PROBE_ROLE, UNTRACKED, SuperuserSession, is_rejection

FIRST_NORMAL_OID: Final = 16384
"""pg_upgrade takes relations with a lower OID for system catalogs. Single-user mode assigns such OIDs."""
NO_LOCK_WAIT: Final[Mapping[str, str]] = {"lock_timeout": "50ms"}
"""Settings of a session that uses these objects."""

_BOOTSTRAP_SUPERUSER_OID: Final = 10
_TABLES: Final[Mapping[str, str]] = {
    "epochs": "epoch bigint PRIMARY KEY, divergence_lsn pg_lsn NOT NULL, next_xid text NOT NULL, "
    "at timestamptz NOT NULL",
    "heartbeat": "id int PRIMARY KEY, epoch bigint NOT NULL, at timestamptz NOT NULL",
}
_NO_ANALYZE: Final = "autovacuum_analyze_threshold = 2147483647"
"""The heartbeats would otherwise cause an ANALYZE each minute, which looks like a client's write."""
_FUNCTIONS: Final = (
    # pg_rewind (PostgreSQL manual, "pg_rewind", Notes)
    "pg_ls_dir(text, boolean, boolean)", "pg_stat_file(text, boolean)", "pg_read_binary_file(text)",
    "pg_read_binary_file(text, bigint, bigint, boolean)", "pg_tablespace_location(oid)",
    "pg_current_wal_insert_lsn()", "pg_is_in_recovery()", "set_config(text, text, boolean)",
    # Other agents
    "pg_control_system()", "pg_control_checkpoint()", "pg_current_wal_lsn()", "pg_current_wal_flush_lsn()",
    "pg_walfile_name(pg_lsn)", "pg_filenode_relation(oid, oid)", "current_database()", "pg_lock_status()",
    "pg_has_role(oid, oid, text)", "holdfast.request_checkpoint()",
)  # fmt: skip
_PRIVILEGES: Final = (
    ("CONNECT", "database", DATABASE),
    *(("USAGE", "schema", name) for name in ("pg_catalog", "holdfast")),
    *(("SELECT", "table", name) for name in ("pg_class", "pg_database", "pg_namespace", "pg_proc", "pg_tablespace")),
    *(("EXECUTE", "function", name) for name in _FUNCTIONS),
)
_PROBE_GRANTS: Final = (
    f"GRANT USAGE ON SCHEMA holdfast TO {PROBE_ROLE}; GRANT SELECT ON holdfast.heartbeat TO {PROBE_ROLE}"
)

_OBJECTS: Final[Mapping[str, tuple[str, str]]] = {
    "schema holdfast": ("to_regnamespace('holdfast') IS NOT NULL", "CREATE SCHEMA holdfast"),
    **{
        f"table holdfast.{name}": (
            f"to_regclass('holdfast.{name}') IS NOT NULL",
            f"CREATE TABLE holdfast.{name} ({columns}) USING heap WITH ({_NO_ANALYZE})",
        )
        for name, columns in _TABLES.items()
    },
    # Granted in the transaction that creates the table, so that no probe is refused in between.
    f"SELECT on table holdfast.heartbeat for {PROBE_ROLE}": (
        f"(has_schema_privilege('{PROBE_ROLE}', to_regnamespace('holdfast')::oid, 'USAGE') AND "
        f"has_table_privilege('{PROBE_ROLE}', to_regclass('holdfast.heartbeat')::oid, 'SELECT')) IS TRUE",
        _PROBE_GRANTS,
    ),
    "function holdfast.request_checkpoint": (
        "to_regprocedure('holdfast.request_checkpoint()') IS NOT NULL",
        "CREATE FUNCTION holdfast.request_checkpoint() RETURNS void LANGUAGE sql SECURITY DEFINER "
        "SET search_path = pg_catalog, pg_temp AS 'CHECKPOINT'; "
        "REVOKE ALL ON FUNCTION holdfast.request_checkpoint() FROM PUBLIC",
    ),
}
"""By description: a condition that is true if the object exists, and the statements that create it."""
_GRANTS: Final[Mapping[str, tuple[str, str]]] = {
    f"{privilege} on {kind} {name} for {REPLICATION_ROLE}": (
        f"has_{kind}_privilege('{REPLICATION_ROLE}', '{name}', '{privilege}')",
        f"GRANT {privilege} ON {kind} {name} TO {REPLICATION_ROLE}",
    )
    for privilege, kind, name in _PRIVILEGES
}
_ROLE_SETTINGS: Final[Mapping[str, tuple[str, str]]] = {
    f"setting {name} of {REPLICATION_ROLE}": (
        "EXISTS (SELECT FROM pg_db_role_setting, unnest(setconfig) AS setting WHERE setdatabase = 0 "
        f"AND setrole = to_regrole('{REPLICATION_ROLE}') AND starts_with(setting, '{name}='))",
        f"ALTER ROLE {REPLICATION_ROLE} SET {name} = '{value}'",
    )
    for name, value in {"log_statement": "mod", **UNTRACKED}.items()
}
"""They hide the other voters' probes, whose role may not set them. An administrator's own values are kept."""

BOOTSTRAP_SQL: Final = "DO $$ BEGIN {} END $$".format(
    " ".join(
        f"IF NOT ({exists}) THEN {create}; END IF;"
        for exists, create in {**_OBJECTS, **_GRANTS, **_ROLE_SETTINGS}.values()
    )
)
"""One statement that creates all objects and privileges."""
_HAS_UNTRUSTED_OWNER: Final = f"""EXISTS (
    SELECT FROM pg_namespace n, LATERAL (
        SELECT n.nspowner
        UNION ALL SELECT relowner FROM pg_class WHERE relnamespace = n.oid AND relname IN {tuple(_TABLES)}
        UNION ALL SELECT proowner FROM pg_proc WHERE pronamespace = n.oid AND proname = 'request_checkpoint'
    ) AS owners (role) WHERE n.nspname = 'holdfast' AND NOT pg_has_role(role, {_BOOTSTRAP_SUPERUSER_OID}::oid, 'USAGE'))
"""
"""True if one of the objects belongs to a role that is not a superuser, and so may contain that role's code."""
OWNERSHIP_CHECKS: Final[Mapping[str, str]] = {
    name: f"DO $$ BEGIN PERFORM 'holdfast.{name}'::regclass; IF {_HAS_UNTRUSTED_OWNER} OR NOT EXISTS ("
    # The same snapshot must show the table, which its owner could have renamed for this moment.
    "SELECT FROM pg_class JOIN pg_namespace n ON n.oid = relnamespace "
    f"WHERE nspname = 'holdfast' AND relname = '{name}') THEN "
    "RAISE 'schema holdfast or an object in it is not owned by a superuser'; END IF; END $$"
    for name in _TABLES
}
"""By table: a statement that must precede each use of it. The server rejects it if the table is missing or foreign."""
HAS_PRIVILEGES_QUERY: Final = f"SELECT NOT {_HAS_UNTRUSTED_OWNER} AND " + " AND ".join(
    granted for granted, _ in _GRANTS.values()
)
"""Query for whether the replication role has all privileges that a rewind needs."""

EMPTY_COMMIT: Final = "SELECT pg_logical_emit_message(true, 'heartbeat.holdfast', '')"


async def commit_with_fallback(
    session: SuperuserSession, statement: str, deadline_ms: float | None = DEFAULT_DEADLINE
) -> None:
    """Commit a write to one of the tables or, if the server rejects it, a WAL record that needs no table.

    Both are flushed and replicated like any commit. Raises PostgresError.
    """
    try:
        await session.fetch(statement, deadline_ms=deadline_ms)
    except PostgresError as error:
        if not is_rejection(error):
            raise
        await session.fetch(EMPTY_COMMIT, deadline_ms=deadline_ms)


async def restore_objects(session: SuperuserSession) -> list[str]:
    """Create the objects and privileges that a primary lacks, and return their descriptions. Raises PostgresError."""
    if await session.fetch("SELECT current_database()") != [(DATABASE,)]:
        if await session.fetch("SELECT 1 FROM pg_database WHERE datname = %s", (DATABASE,)):
            await session.fetch(f"ALTER DATABASE {DATABASE} ALLOW_CONNECTIONS true")
        else:
            await session.fetch(f"CREATE DATABASE {DATABASE} TEMPLATE template0", deadline_ms=None)
        return [f"database {DATABASE}"]
    restored = []
    for (oid,) in await session.fetch(f"SELECT to_regnamespace('holdfast')::oid WHERE {_HAS_UNTRUSTED_OWNER}"):
        await session.fetch(f"ALTER SCHEMA holdfast RENAME TO holdfast_foreign_{oid:d}; {BOOTSTRAP_SQL}")
        restored.append(f"schema holdfast (one with another owner was renamed to holdfast_foreign_{oid})")
    for required in (_OBJECTS, _GRANTS, _ROLE_SETTINGS):
        (present,) = await session.fetch("SELECT " + ", ".join(exists for exists, _ in required.values()))
        missing = [name for name, is_present in zip(required, present, strict=True) if not is_present]
        if missing:
            await session.fetch("; ".join(required[name][1] for name in missing))
        restored += missing
    return restored
