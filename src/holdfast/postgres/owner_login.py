"""Short-lived logins for statements that can run users' code.

Any query on a table can do that, because the planner evaluates constant parts of index expressions. ``SET ROLE`` is no
boundary, since the code can undo it. See docs/internals/decisions/2027-01-01-the-login-is-the-boundary.md.
"""

import asyncio
import secrets
from collections.abc import AsyncIterator, Mapping
from contextlib import AsyncExitStack, asynccontextmanager, suppress
from dataclasses import dataclass, field
from functools import partial
from typing import Any, Final

import psycopg
import structlog
from psycopg import generators
from psycopg.conninfo import conninfo_to_dict, make_conninfo
from psycopg.pq import ExecStatus, TransactionStatus

from holdfast.core.model.errors import PostgresError
from holdfast.core.model.quoting import format_name, quote_identifier, quote_literal, quote_regclass
from holdfast.core.model.session_options import LOGIN_GROUP, LOGIN_PATTERN
from holdfast.postgres.admin import connect_admin
from holdfast.postgres.event_triggers import run_without_event_triggers
from holdfast.postgres.schema import EMPTY_COMMIT
from holdfast.postgres.session import DATABASE, UNTRACKED, Connection, connect, format_error

_log = structlog.get_logger(__name__)

_ADMIN_SETTINGS: Final = {"synchronous_commit": "local", "lock_timeout": "5s"}
_REMOVAL_TIMEOUT_S: Final = 10
_MAX_ATTEMPTS: Final = 10
_LOGIN_TRIGGERS_VERSION: Final = 170000
NO_LOGIN_TRIGGERS: Final = {"event_triggers": "off"}
"""Setting for a login that must change nothing. The effects of a login trigger are not rolled back."""

_OWNER_QUERY: Final = """
SELECT r.rolname, r.rolbypassrls, EXISTS (
           SELECT FROM pg_roles p WHERE pg_has_role(r.oid, p.oid, 'MEMBER') AND (p.rolsuper
               OR p.rolname IN ('pg_execute_server_program', 'pg_write_server_files', 'pg_read_server_files')))
  FROM pg_roles r JOIN pg_database d ON d.datname = current_database()
 WHERE CASE %(owner)s::text WHEN 'pg_database_owner' THEN r.oid = d.datdba ELSE r.rolname = %(owner)s::text END
"""
"""The role that stands for an owner, whether it bypasses policies, and whether it can reach the host."""
_BYPASS_QUERY: Final = """
WITH reachable AS MATERIALIZED (SELECT oid FROM pg_roles WHERE pg_has_role(%(owner)s::name, oid, 'MEMBER'))
SELECT bool_or(is_own AND relforcerowsecurity)
   AND bool_and(is_own OR NOT EXISTS (SELECT FROM reachable r WHERE has_any_column_privilege(r.oid, c.oid, 'SELECT')))
  FROM pg_class c, pg_has_role(%(owner)s::name, relowner, 'USAGE') AS is_own WHERE relrowsecurity
"""
"""True if an owner's tables need BYPASSRLS, and it would reveal no rows of another role's table."""
_LACKS_CONNECT_QUERY: Final = "SELECT 1 WHERE NOT has_database_privilege(%s::name, %s::text, 'CONNECT')"
_REVOCATIONS_QUERY: Final = """
SELECT format('REVOKE %%s FROM %%s', roleid::regrole, member::regrole) FROM pg_auth_members
 WHERE member = to_regrole(%s::text)
"""
_DEPENDENT_DATABASES_QUERY: Final = """
SELECT DISTINCT coalesce(datname, current_database()) FROM pg_shdepend LEFT JOIN pg_database d ON d.oid = dbid
 WHERE refclassid = 'pg_authid'::regclass AND refobjid = to_regrole(%s::text)
"""
_ARRAY_TYPE_QUERY: Final = """
SELECT typarray FROM pg_class c LEFT JOIN pg_type t ON t.oid = reltype
 WHERE c.oid = {oid:d}::oid AND c.oid = to_regclass({name})
"""
ABANDONED_LOGINS_QUERY: Final = f"""
SELECT rolname FROM pg_roles WHERE rolname ~ '{LOGIN_PATTERN}' AND rolname <> '{LOGIN_GROUP}'
   AND NOT EXISTS (SELECT FROM pg_stat_activity WHERE application_name = rolname AND usename = session_user)
"""
"""The logins whose creator's session has ended, as in a crash or a failover. Only valid on a primary."""


class PrivilegedOwnerError(PostgresError):
    """The role is a superuser, can become one, or can access the server's files or programs."""


@dataclass(frozen=True, slots=True)
class OwnerLogin:
    """Credentials from `create_login`."""

    name: str
    password: str = field(repr=False)
    role: str = "none"
    """The current role of its sessions."""

    def build_dsn(self, dsn: str) -> str:
        """Return ``dsn`` with this login's name and password. A program that uses it must set `role` itself."""
        database = conninfo_to_dict(dsn).get("dbname", DATABASE)  # the default is the user's name
        return make_conninfo(dsn, user=self.name, password=self.password, dbname=database)

    async def connect(self, dsn: str, settings: Mapping[str, str] | None = None) -> Connection:
        """Open an autocommit connection to the server and database of ``dsn``. Raises psycopg.Error.

        ``settings`` are limited to those that any role may set.
        """
        defaults = {"role": self.role, "application_name": LOGIN_GROUP, "client_connection_check_interval": "1s"}
        merged = {**defaults, **(settings or {})}
        # Users' code could replace a prepared statement.
        return await connect(self.build_dsn(dsn), merged, close_on_cancel=True, prepare_threshold=None)


@asynccontextmanager
async def create_login(
    dsn: str, owner: str, superuser_settings: Mapping[str, str] | None = None, *, is_reader: bool = False
) -> AsyncIterator[OwnerLogin]:
    """Yield a login that acts as ``owner``. Afterwards its sessions are terminated, and it is dropped.

    ``dsn`` is the superuser's, for the database to be used on a writable server. ``superuser_settings`` apply to the
    login's sessions. Raises `PrivilegedOwnerError`, `PostgresError` if there is no such role, and psycopg.Error.

    With ``is_reader``, the login is only for `read_table`. It bypasses the policies of the owner's tables, unless it
    would then bypass those of another role. For a privileged owner, it can read every table and do nothing else.
    """
    name = f"{LOGIN_GROUP}_{secrets.token_hex(8)}"
    password = secrets.token_hex(32)
    database = str(conninfo_to_dict(dsn).get("dbname", DATABASE))
    async with await _connect(dsn, application_name=name) as admin, await _connect(dsn, database) as local:
        role, bypasses_policies = await _choose_privileges(local, owner, is_reader)
        settings = {**UNTRACKED, **(NO_LOGIN_TRIGGERS if is_reader else {}), **(superuser_settings or {})}
        if admin.info.server_version < _LOGIN_TRIGGERS_VERSION:
            settings.pop("event_triggers", None)
        verifier = admin.pgconn.encrypt_password(password.encode(), b"", b"scram-sha-256").decode()
        statements = [
            f"CREATE ROLE {name} LOGIN {'BYPASSRLS' if bypasses_policies else ''} PASSWORD '{verifier}' "
            f"IN ROLE {LOGIN_GROUP}, {quote_identifier(role)}",
            *(f"ALTER ROLE {name} SET {key} = {quote_literal(value)}" for key, value in settings.items()),
        ]
        try:
            with suppress(psycopg.errors.DuplicateObject, psycopg.errors.UniqueViolation):
                if await _fetch(admin, f"SELECT 1 WHERE to_regrole('{LOGIN_GROUP}') IS NULL"):
                    await _change_roles(admin, f"CREATE ROLE {LOGIN_GROUP}")
            await _change_roles(admin, *statements)
            if await _fetch(admin, _LACKS_CONNECT_QUERY, (name, database)):
                await _change_privileges(admin, f"GRANT CONNECT ON DATABASE {quote_identifier(database)} TO {name}")
            await local.close()
            yield OwnerLogin(name, password, "none" if is_reader else role)
        finally:
            if failure := await drop_login(dsn, name, admin):  # the primary's agent tries again
                _log.warning("owner_login.not_dropped", reason=failure)


async def _choose_privileges(admin: Connection, owner: str, is_reader: bool) -> tuple[str, bool]:
    """Return the role of which the login becomes a member, and whether the login has BYPASSRLS."""
    rows = await _fetch(admin, _OWNER_QUERY, {"owner": owner})
    if not rows:
        raise PostgresError(f"role {format_name(owner)} does not exist")
    ((role, bypasses_policies, is_privileged),) = rows
    if is_privileged and not is_reader:
        raise PrivilegedOwnerError(f"role {format_name(role)} is a superuser or can access the host")
    if is_privileged:
        return "pg_read_all_data", True
    return role, is_reader and (bypasses_policies or await _fetch(admin, _BYPASS_QUERY, {"owner": role}) == [(True,)])


async def drop_login(dsn: str, name: str, admin: Connection | None = None) -> str | None:
    """Drop a login and whatever it owns. Return why that failed, or None.

    It is disabled first, since users can keep a role from being dropped.
    """
    try:
        async with asyncio.timeout(_REMOVAL_TIMEOUT_S), AsyncExitStack() as stack:
            if admin is None or admin.closed:
                admin = await stack.enter_async_context(await _connect(dsn))
            terminate = f"SELECT pg_terminate_backend(pid) FROM pg_stat_activity WHERE usename = '{name}'".encode()
            await admin.execute(terminate)  # a session could hold a lock on its role
            if revocations := [text for (text,) in await _fetch(admin, _REVOCATIONS_QUERY, (name,))]:
                await _change_roles(admin, f"ALTER ROLE {name} NOLOGIN NOBYPASSRLS", *revocations)
                await admin.execute(terminate)
            for (database,) in await _fetch(admin, _DEPENDENT_DATABASES_QUERY, (name,)):
                async with await _connect(dsn, database) as session:
                    await _change_privileges(session, f"DROP OWNED BY {name}")
            await _change_roles(admin, f"DROP ROLE IF EXISTS {name}")
    except (psycopg.Error, TimeoutError) as error:
        return f"role {name}: {format_error(error) if isinstance(error, psycopg.Error) else 'timeout'}"
    return None


async def _connect(dsn: str, database: str = DATABASE, **keywords: str) -> Connection:
    return await connect_admin(dsn, _ADMIN_SETTINGS, close_on_cancel=True, dbname=database, **keywords)


async def _change_roles(admin: Connection, *statements: str) -> None:
    """Run a transaction with the message by which loss reports recognize it as Holdfast's own."""
    await admin.execute("; ".join((*statements, EMPTY_COMMIT)).encode())


async def _change_privileges(admin: Connection, statement: str) -> None:
    """Run a statement again after "tuple concurrently updated": changes of an ACL take no lock."""
    if admin.info.dbname == DATABASE:  # elsewhere, the message would reach users' logical slots
        statement += f"; {EMPTY_COMMIT}"
    for _ in range(_MAX_ATTEMPTS - 1):
        with suppress(psycopg.errors.InternalError_):
            await run_without_event_triggers(partial(_fetch, admin), statement)
            return
    await run_without_event_triggers(partial(_fetch, admin), statement)


async def _fetch(connection: Connection, query: str, parameters: Any = None) -> list[tuple[Any, ...]]:
    cursor = await connection.execute(query.encode(), parameters)
    return await cursor.fetchall() if cursor.description else []


async def read_table(
    session: Connection,
    oid: int,
    name_parts: tuple[str, str],
    select_list: str,
    condition: str = "true",
    *,
    includes_children: bool = False,
    group_by: str | None = None,
) -> list[tuple[Any, ...]]:
    """Query a table in a reader's session, and roll back whatever users' code changed. An open transaction continues.

    ``name_parts`` are the schema and name of table ``oid``, which the expressions call ``t``. Raises `PostgresError` if
    the table no longer has that name, and psycopg.Error, also if a policy would hide rows.
    """
    renamed = PostgresError(f"table {format_name(*name_parts)} was renamed or dropped")
    preparations = ["SET LOCAL transaction_read_only = on", "SET LOCAL constraint_exclusion = off"]
    if session.info.transaction_status is TransactionStatus.IDLE:
        preparations.insert(0, "BEGIN")
        cleanup = "ROLLBACK; DEALLOCATE ALL"
    else:
        await session.execute("SAVEPOINT holdfast_read")
        cleanup = "ROLLBACK TO holdfast_read; RELEASE holdfast_read; DEALLOCATE ALL"
    try:
        rows = await _fetch(session, _ARRAY_TYPE_QUERY.format(oid=oid, name=quote_regclass(*name_parts)))
        if not rows:
            raise renamed
        ((array_type,),) = rows
        source = f"{'' if includes_children else 'ONLY'} {quote_identifier(*name_parts)} AS t"
        # No lock prevents the exchange of two schemas. With any other relation, this fails before the server analyzes
        # the other clauses, whose constants it would pass to the constraints of that relation's types.
        if array_type is not None:  # a sequence has no row type
            source += ", LATERAL (SELECT WHERE true OR array_eq(ARRAY[t.*], $1)) AS identity"
        query = f"SELECT {select_list} FROM {source} WHERE {condition}"
        if group_by is not None:
            query += f" GROUP BY {group_by}"
        await _prepare(session, "holdfast_read", query, array_type or session.adapters.types["text"].array_oid)
        # One message, because a recovery conflict would terminate a session that is idle in its transaction.
        statements = "; ".join((*preparations, "EXECUTE holdfast_read(NULL)", cleanup))
        cursor = await session.execute(statements.encode())
    except psycopg.Error as error:
        if session.info.transaction_status is TransactionStatus.INERROR:
            await session.execute(cleanup.encode())
        elif not session.closed:  # a cancellation can arrive outside the transaction
            await session.execute("DEALLOCATE ALL")
        if isinstance(error, psycopg.errors.UndefinedFunction) and "array_eq" in format_error(error):
            raise renamed from error
        raise
    for _ in preparations:
        cursor.nextset()
    return await cursor.fetchall()


async def _prepare(session: Connection, name: str, query: str, parameter_type: int) -> None:
    """Prepare a statement whose parameter's type is given by its OID, which SQL cannot do."""
    async with session.lock:
        session.pgconn.send_prepare(name.encode(), query.encode(), [parameter_type])
        result, *_ = await session.wait(generators.execute(session.pgconn))
    if result.status != ExecStatus.COMMAND_OK:
        raise psycopg.errors.error_from_result(result)
