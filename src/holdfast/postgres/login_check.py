"""A test login to the local server. It does not use libpq, which hides the SQLSTATE of a failed login."""

import asyncio
import re
import secrets
import struct
from typing import Final

from holdfast.core.model.errors import PostgresError, ProtocolViolationError
from holdfast.core.model.repair import LoginError
from holdfast.core.model.session_options import LOGIN_TRIGGER_MAJOR, build_parameters
from holdfast.core.pgwire import messages
from holdfast.core.pgwire.scram import MECHANISM, ScramClient, derive_keys
from holdfast.postgres.instance import Instance
from holdfast.postgres.schema import NO_LOCK_WAIT
from holdfast.postgres.session import APPLICATION_NAME
from holdfast.system.waiting import Wait

_HEADER: Final = struct.Struct("!cI")
_MESSAGE_BYTES_MAX: Final = 64 * 1024
_AUTHENTICATION_OK: Final = 0
_SASL: Final = 10
_SASL_CONTINUE: Final = 11
_SASL_FINAL: Final = 12
_UNKNOWN_DATABASE: Final = "3D000"
_DATABASE_DIRECTORY: Final = re.compile(r"(base|pg_tblspc)/\d+")
_PARAMETERS: Final = {
    "user": "postgres",
    "application_name": APPLICATION_NAME,
    "lc_messages": "C",
    "log_min_messages": "error",  # an obsolete setting of a database causes a warning at each login
    "client_min_messages": "error",  # that warning quotes the value, which can have any size
    "session_preload_libraries": "",
    "client_encoding": "SQL_ASCII",
}
HAS_NO_LOGIN_LOCK: Final = """
NOT ARRAY[0, pg_database.oid] && ARRAY(
  SELECT CASE locktype WHEN 'object' THEN objid ELSE database END FROM pg_locks
   WHERE mode = 'AccessExclusiveLock'
     AND (locktype = 'relation' AND relation < 16384
          OR locktype = 'object' AND classid = 'pg_database'::regclass AND objid <> 0))
"""
"""Condition on pg_database. A login that waits for such a lock keeps its slot after the client has left.

Every commit with a notification locks the database with OID 0, which delays no login.
"""
# A session in a template blocks CREATE DATABASE. A name that is not ASCII has no known encoding.
_DATABASES_QUERY: Final = f"""
SELECT datname FROM pg_database
 WHERE datallowconn AND NOT datistemplate AND datconnlimit <> -2 AND datname ~ '^[ -~]+$' AND {HAS_NO_LOGIN_LOCK}
 ORDER BY oid
"""
_LOCKED_QUERY: Final = f"SELECT 1 FROM pg_database WHERE datname = %s AND NOT ({HAS_NO_LOGIN_LOCK})"


async def require_unlocked(instance: Instance, database: str) -> None:
    """Raise `PostgresError` unless a login to the database would wait for no lock."""
    if await instance.get_session("activity", settings=NO_LOCK_WAIT).fetch(_LOCKED_QUERY, (database,)):
        raise PostgresError(f'could not connect to database "{database}": it or one of its catalogs is locked')


async def list_databases(instance: Instance) -> list[str]:
    """Return the databases whose logins are tested. Raises `PostgresError`."""
    rows = await instance.get_session("activity", settings=NO_LOCK_WAIT).fetch(_DATABASES_QUERY)
    return [name for (name,) in rows]


async def try_login(instance: Instance, database: str) -> LoginError | None:
    """Log in as the superuser and disconnect, without running a statement. Return the server's error, if any.

    Raises `PostgresError` if the server gives no answer, or the database has been dropped or renamed.
    """
    # These override the settings with which the owner of a database could end the login, or run code in it.
    parameters = build_parameters({**_PARAMETERS, "database": database}, major=instance.installation.major)
    if instance.installation.major >= LOGIN_TRIGGER_MAJOR:
        parameters["event_triggers"] = "off"
    try:
        # A backend that waits for a lock outlives its client, so frequent retries would use up the connection slots.
        async with Wait(instance.timeouts.test_login_timeout_ms / 1000):
            reader, writer = await asyncio.open_unix_connection(instance.configuration.socket)
            try:
                writer.write(messages.startup_message(parameters))
                return await _authenticate(reader, writer, instance.password)
            finally:
                writer.close()
    except (OSError, EOFError, ProtocolViolationError) as error:
        raise PostgresError(f"the test login got no answer: {error!r}") from error


async def _authenticate(reader: asyncio.StreamReader, writer: asyncio.StreamWriter, password: str) -> LoginError | None:
    scram = ScramClient(secrets.token_urlsafe(18))
    while True:
        try:
            kind, length = _HEADER.unpack(await reader.readexactly(_HEADER.size))
        except EOFError:  # a backend that is ended by a signal sends no error
            return LoginError("08006", "server closed the connection unexpectedly", is_crash=True)
        if length > _MESSAGE_BYTES_MAX:
            raise ProtocolViolationError(f"a message of {length} bytes was not examined")
        body = await reader.readexactly(max(0, length - 4))
        if kind == b"E":
            report = messages.read_error_report(body)
            if report.sqlstate == _UNKNOWN_DATABASE and not _DATABASE_DIRECTORY.search(report.detail or ""):
                raise PostgresError(f"PostgreSQL: {report.text}")
            return LoginError(report.sqlstate, report.text, is_crash=report.severity == "PANIC")
        if kind == b"Z":
            writer.write(messages.message(ord("X")))
            return None
        if kind != b"R":
            continue
        code = int.from_bytes(body[:4])
        if code == _SASL:
            writer.write(messages.sasl_initial_response(MECHANISM, scram.build_client_first()))
        elif code == _SASL_CONTINUE:
            keys = await asyncio.to_thread(derive_keys, password, *scram.handle_server_first(body[4:]))
            writer.write(messages.message(ord("p"), scram.build_client_final(keys)))
        elif code not in (_AUTHENTICATION_OK, _SASL_FINAL):
            raise ProtocolViolationError(f"authentication request {code} is not supported")
