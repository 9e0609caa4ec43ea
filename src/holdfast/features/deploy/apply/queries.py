"""Reading and changing of roles, databases and extensions, as a superuser in a worker."""

import secrets
from collections.abc import AsyncIterator, Sequence
from contextlib import asynccontextmanager
from typing import Any, Final

import psycopg
from psycopg.sql import SQL, Composable, Composed, Identifier

from holdfast.core.model.errors import PostgresError
from holdfast.core.model.session_options import ALLOW_DDL, LOGIN_PATTERN
from holdfast.features.deploy.apply.object_rules import place_extension
from holdfast.features.deploy.apply.types import (
    ROLE_FLAGS,
    AvailableExtension,
    DatabaseChange,
    ExistingDatabase,
    ExistingRole,
    ExtensionCatalog,
    InstalledExtension,
    ParameterType,
    RoleChange,
    SharedCatalog,
)
from holdfast.postgres.admin import connect_admin
from holdfast.postgres.inventory import bind_fetch
from holdfast.postgres.session import DATABASE, format_error
from holdfast.postgres.subscription_trigger import HAS_TRIGGER_QUERY, PROTECTED_DATABASES_QUERY, install_trigger

APPLY_LOCK_TIMEOUT_S = 30
"""Limit on its waits for a lock, which any role can hold on its own catalog row."""


_Connection = psycopg.AsyncConnection[tuple[Any, ...]]

_SETTINGS: Final = {
    ALLOW_DDL: "off",
    "synchronous_commit": "on",
    "log_transaction_sample_rate": "0",  # the choice is made before a transaction can turn off its logging
    "lock_timeout": f"{APPLY_LOCK_TIMEOUT_S}s",
}
_UNLOGGED_SETTINGS: Final = {
    "log_statement": "none",
    "log_min_duration_statement": "-1",
    "log_min_duration_sample": "-1",
    "log_min_error_statement": "panic",
    "log_min_messages": "panic",
    "track_activities": "off",
}
"""Settings for statements that contain a SCRAM secret, which would allow guessing the password offline."""

# Since PostgreSQL 16, the creator of a role is a member with only the ADMIN option, which must not be revoked.
_IS_ADMIN_ONLY: Final = """to_jsonb(m) @> '{"inherit_option": false, "set_option": false}'"""
_MEMBERSHIPS: Final = f"pg_auth_members m WHERE NOT {_IS_ADMIN_ONLY}"
_ROLES_QUERY: Final = f"""
SELECT rolname, ARRAY[rolcanlogin, rolinherit, rolcreatedb, rolcreaterole, rolreplication, rolbypassrls],
       rolsuper, rolconnlimit,
       ARRAY(SELECT DISTINCT pg_get_userbyid(roleid) FROM {_MEMBERSHIPS} AND member = a.oid ORDER BY 1),
       CASE WHEN rolname = ANY(%s) AND NOT rolsuper THEN coalesce(rolpassword, '') ELSE '' END,
       ARRAY(SELECT DISTINCT pg_get_userbyid(roleid) FROM pg_auth_members m WHERE {_IS_ADMIN_ONLY} AND member = a.oid)
  FROM pg_authid a WHERE rolname !~ '{LOGIN_PATTERN}'
"""
_GRANTS_QUERY: Final = f"""
SELECT pg_get_userbyid(roleid), pg_get_userbyid(grantor) FROM {_MEMBERSHIPS} AND pg_get_userbyid(member) = %s
"""
_DATABASES_QUERY: Final = """
SELECT datname, pg_get_userbyid(datdba), datconnlimit, pg_encoding_to_char(encoding),
       CASE to_jsonb(d) ->> 'datlocprovider' WHEN 'i' THEN '{an ICU locale}' WHEN 'b' THEN '{a builtin locale}'
            ELSE ARRAY[datcollate, datctype]::text[] END, datallowconn
  FROM pg_database d
"""
# The encodings after KOI8U are for clients only (PG_ENCODING_BE_LAST in pg_wchar.h).
_ENCODINGS_QUERY: Final = """
SELECT name, pg_encoding_to_char(pg_char_to_encoding(name)) FROM unnest(%s::name[]) AS name
 WHERE pg_char_to_encoding(name) BETWEEN 0 AND pg_char_to_encoding('KOI8U')
"""
_LOCALES_QUERY: Final = """
SELECT DISTINCT collctype, pg_encoding_to_char(collencoding) FROM pg_collation WHERE collprovider = 'c'
"""
_PARAMETERS_QUERY: Final = "SELECT lower(name), vartype, coalesce(unit, ''), context = 'postmaster' FROM pg_settings"
# Without "superuser", a script runs as its caller, so it need not be safe for a superuser even if it is "trusted".
_AVAILABLE_QUERY: Final = """
SELECT name, version, trusted AND superuser, relocatable, schema, coalesce(requires, '{}')
  FROM pg_available_extension_versions JOIN pg_available_extensions USING (name) WHERE version = default_version
"""
_INSTALLED_QUERY: Final = (
    "SELECT extname, extversion, nspname FROM pg_extension JOIN pg_namespace n ON n.oid = extnamespace"
)
_SCHEMAS_QUERY: Final = """
WITH superusers AS (
    SELECT oid FROM pg_roles WHERE rolsuper),
writers (namespace, role) AS (
    SELECT oid, nspowner FROM pg_namespace
    UNION SELECT oid, grantee FROM pg_namespace, aclexplode(nspacl) WHERE privilege_type = 'CREATE'),
users (namespace, role) AS (
    SELECT namespace, CASE role WHEN 'pg_database_owner'::regrole::oid THEN datdba ELSE role END
      FROM writers, pg_database WHERE datname = current_database()
    UNION SELECT pronamespace, proowner FROM pg_proc
    UNION SELECT oprnamespace, oprowner FROM pg_operator
    UNION SELECT typnamespace, typowner FROM pg_type
    UNION SELECT relnamespace, relowner FROM pg_class
    UNION SELECT extnamespace, extowner FROM pg_extension WHERE extnamespace <> 'pg_catalog'::regnamespace)
SELECT nspname, oid IN (SELECT namespace FROM users WHERE role NOT IN (TABLE superusers)) FROM pg_namespace
"""
_TRIGGERS_QUERY: Final = """
SELECT evtname FROM pg_event_trigger JOIN pg_proc p ON p.oid = evtfoid JOIN pg_roles r ON r.oid = proowner
 WHERE evtenabled IN ('A', 'R') AND NOT rolsuper
"""


class ObjectManager:
    """The roles, databases and extensions of one server. Methods raise `PostgresError`.

    Each call has its own connection, so that none to the template remains to block ``CREATE DATABASE``.
    """

    def __init__(self, dsn: str) -> None:
        self._dsn = dsn

    @classmethod
    @asynccontextmanager
    async def open(cls, dsn: str) -> AsyncIterator[ObjectManager]:
        yield cls(dsn)

    @asynccontextmanager
    async def _connect(self, action: str, database: str = DATABASE) -> AsyncIterator[_Connection]:
        try:
            # A cancel request would end the wait for the standbys, and the next run would take the change as done.
            connection = await connect_admin(
                self._dsn, _SETTINGS, dbname=database, application_name="holdfast_apply", close_on_cancel=True
            )
            try:
                yield connection
            finally:
                await connection.close()
        except psycopg.Error as error:
            raise PostgresError(f"could not {action}: {format_error(error)}") from None

    async def read_parameter_types(self) -> dict[str, ParameterType]:
        """Return the parameters that the server knows, by lower-case name."""
        async with self._connect("list the parameters") as connection:
            return {name: ParameterType(*row) for name, *row in await _fetch(connection, _PARAMETERS_QUERY)}

    async def read_catalog(self, roles_with_password: list[str], encodings: list[str]) -> SharedCatalog:
        """Return all roles and databases. The server must be a primary, because a standby may lag."""
        async with self._connect("list the roles and databases") as connection:
            if await _fetch(connection, "SELECT pg_is_in_recovery()") != [(False,)]:
                raise PostgresError("could not list the roles and databases: the server is no longer the primary")
            roles = {}
            rows = await _fetch(connection, _ROLES_QUERY, roles_with_password)
            for name, values, is_superuser, limit, groups, secret, admin_of in rows:
                flags = tuple(flag for flag, is_set in zip(ROLE_FLAGS, values, strict=True) if is_set)
                roles[name] = ExistingRole(flags, is_superuser, limit, tuple(groups), secret, tuple(admin_of))
            databases = {
                name: ExistingDatabase(owner, limit, encoding, tuple(locales), is_open)
                for name, owner, limit, encoding, locales, is_open in await _fetch(connection, _DATABASES_QUERY)
            }
            names = dict(await _fetch(connection, _ENCODINGS_QUERY, encodings))
            return SharedCatalog(roles, databases, names, tuple(await _fetch(connection, _LOCALES_QUERY)))

    async def read_extensions(self, database: str) -> ExtensionCatalog:
        async with self._connect(f'list the extensions of database "{database}"', database) as connection:
            return await _read_extensions(connection)

    async def list_missing_triggers(self, more_databases: list[str]) -> list[str]:
        """Return the databases without the subscription trigger, among those that need it and ``more_databases``."""
        async with self._connect("list the databases") as connection:
            names = {name for (name,) in await _fetch(connection, PROTECTED_DATABASES_QUERY)}
        missing = []
        for database in sorted(names.union(more_databases)):
            async with self._connect(f'list the event triggers of database "{database}"', database) as connection:
                if not await _fetch(connection, HAS_TRIGGER_QUERY):
                    missing.append(database)
        return missing

    async def install_subscription_trigger(self, database: str) -> None:
        async with self._connect(f'install the subscription trigger in database "{database}"', database) as connection:
            await install_trigger(bind_fetch(connection))

    async def has_locale(self, locale: str) -> bool:
        """Return whether the server's operating system has a locale."""
        async with self._connect("look up a locale") as connection:
            try:
                await connection.execute("SELECT set_config('lc_time', %s, true)", (locale,))
            except psycopg.errors.InvalidParameterValue:
                return False
            return True

    async def change_roles(self, changes: list[RoleChange]) -> None:
        """Make all changes in one transaction."""
        async with self._connect("change the roles") as connection:
            await connection.execute("BEGIN")
            for change in changes:
                await connection.execute(_build_role_statement(change))
            await _revoke(connection, changes)
            for change in changes:
                await _grant(connection, change)
            await _set_passwords(connection, [change for change in changes if change.secret is not None])
            await connection.execute("COMMIT")

    async def change_database(self, change: DatabaseChange) -> None:
        """Create or alter a database, and create its extensions. Raises `ConfigurationError` if that is unsafe.

        The owner is set last, and so cannot put objects into a new database before the scripts have run.
        """
        name = Identifier(change.name)
        if change.is_new:
            async with self._connect(f'create database "{change.name}"') as connection:
                statement = SQL("CREATE DATABASE {}").format(name)
                if change.locale is not None:
                    statement += SQL(" TEMPLATE template0 ENCODING {} LOCALE {}").format(change.encoding, change.locale)
                    if connection.info.server_version >= 150_000:
                        statement += SQL(" LOCALE_PROVIDER libc")
                await connection.execute(statement)
        for extension, schema in change.extensions:
            action = f'create extension "{extension}" in database "{change.name}"'
            async with self._connect(action, change.name) as connection:
                await _create_extension(connection, change.name, extension, schema)
        async with self._connect(f'alter database "{change.name}"') as connection:
            if (limit := change.connection_limit) is not None:
                await connection.execute(SQL("ALTER DATABASE {} CONNECTION LIMIT {}").format(name, limit))
            if change.owner is not None:
                await connection.execute(SQL("ALTER DATABASE {} OWNER TO {}").format(name, Identifier(change.owner)))


async def _fetch(connection: _Connection, query: str, *parameters: object) -> Sequence[Any]:
    return await (await connection.execute(query.encode(), parameters or None)).fetchall()


def _build_role_statement(change: RoleChange) -> Composed:
    words: list[Composable] = [SQL("CREATE ROLE" if change.is_new else "ALTER ROLE"), Identifier(change.name)]
    words += [SQL(flag if is_set else f"no{flag}") for flag, is_set in change.flags.items()]
    if change.connection_limit is not None:
        words.append(SQL("CONNECTION LIMIT {}").format(change.connection_limit))
    return SQL(" ").join(words)


async def _set_passwords(connection: _Connection, changes: Sequence[RoleChange]) -> None:
    """Set the secrets. The session logs nothing afterwards, so statements that an audit needs must come first."""
    if not changes:
        return
    for name, value in _UNLOGGED_SETTINGS.items():
        await connection.execute("SELECT set_config(%s, %s, false)", (name, value))
    for change in changes:
        await connection.execute(SQL("ALTER ROLE {} PASSWORD {}").format(Identifier(change.name), change.secret))


async def _revoke(connection: _Connection, changes: Sequence[RoleChange]) -> None:
    """Revoke the memberships, each after those that its member has granted."""
    pending = []
    for change in changes:
        for group, grantor in await _fetch(connection, _GRANTS_QUERY, change.name):
            if group in change.revocations:
                pending.append((group, change.name, grantor))
    while pending:
        grantors = {(group, grantor) for group, _, grantor in pending}
        index = next((index for index, grant in enumerate(pending) if grant[:2] not in grantors), 0)
        group, member, grantor = pending.pop(index)
        statement = SQL("REVOKE {} FROM {}").format(Identifier(group), Identifier(member))
        if connection.info.server_version >= 160_000:  # each grantor's grant is separate
            statement += SQL(" GRANTED BY {}").format(Identifier(grantor))
        await connection.execute(statement)


async def _grant(connection: _Connection, change: RoleChange) -> None:
    """Grant the memberships, with the same effect on every version.

    Since PostgreSQL 16, ``INHERIT`` belongs to each grant, and a plain GRANT leaves a creator's grant as it is.
    """
    member = Identifier(change.name)
    options: Composable = SQL("")
    if connection.info.server_version >= 160_000:
        ((inherits,),) = await _fetch(connection, "SELECT rolinherit FROM pg_roles WHERE rolname = %s", change.name)
        options = SQL(" WITH INHERIT {}, SET true").format(inherits)
        if "inherit" in change.flags:
            statement = SQL("GRANT {} TO {} WITH INHERIT {} GRANTED BY {}")
            for group, grantor in await _fetch(connection, _GRANTS_QUERY, change.name):
                await connection.execute(statement.format(Identifier(group), member, inherits, Identifier(grantor)))
    for group in change.grants:
        await connection.execute(SQL("GRANT {} TO {}{}").format(Identifier(group), member, options))


async def _read_extensions(connection: _Connection) -> ExtensionCatalog:
    available = {
        name: AvailableExtension(version, is_trusted, is_relocatable, schema, tuple(requires))
        for name, version, is_trusted, is_relocatable, schema, requires in await _fetch(connection, _AVAILABLE_QUERY)
    }
    installed = {name: InstalledExtension(*row) for name, *row in await _fetch(connection, _INSTALLED_QUERY)}
    schemas = dict(await _fetch(connection, _SCHEMAS_QUERY))
    untrusted = tuple(name for name, is_untrusted in schemas.items() if is_untrusted)
    triggers = tuple(name for (name,) in await _fetch(connection, _TRIGGERS_QUERY))
    return ExtensionCatalog(available, installed, tuple(schemas), untrusted, triggers)


async def _create_extension(connection: _Connection, database: str, name: str, schema: str) -> None:
    # With one snapshot, a schema has one name. The lock keeps an owner from creating a required extension elsewhere.
    await connection.execute("BEGIN ISOLATION LEVEL REPEATABLE READ; SELECT FROM pg_extension FOR SHARE")
    catalog = await _read_extensions(connection)
    if name in catalog.installed:
        return
    placement = place_extension(database, name, schema, catalog)
    statements = []
    if schema not in catalog.schemas:
        statements.append("CREATE SCHEMA {schema}")  # fails if another role has created it meanwhile
        if catalog.available[name].schema is None:
            statements.append("GRANT USAGE ON SCHEMA {schema} TO PUBLIC")
    if placement.is_staged:  # no other session ever sees this schema
        statements.append("CREATE SCHEMA {staging}")
        statements.append("CREATE EXTENSION {name} SCHEMA {staging}")
        statements.append("ALTER EXTENSION {name} SET SCHEMA {schema}")
        statements.append("DROP SCHEMA {staging} RESTRICT")
    else:
        statements.append("CREATE EXTENSION {name} SCHEMA {schema}")
    staging = Identifier(f"holdfast_apply_{secrets.token_hex(8)}")
    for text in statements:
        await connection.execute(SQL(text).format(name=Identifier(name), schema=Identifier(schema), staging=staging))
    await connection.execute("COMMIT")
