"""Checks of the data in a restored, disposable server."""

import re
from collections.abc import Iterator, Sequence
from contextlib import contextmanager
from typing import Final

import psycopg
from psycopg import sql

from holdfast.core.model.errors import BackupError, RepositoryDamageError
from holdfast.features.backup.types import StageCallback
from holdfast.postgres.event_triggers import run_without_event_triggers
from holdfast.postgres.inventory import bind_fetch
from holdfast.postgres.isolated_server import IsolatedServer
from holdfast.postgres.programs import run_program
from holdfast.postgres.schema import OWNERSHIP_CHECKS

_MAX_REPORTED_CHARACTERS: Final = 500
_DAMAGE_STATES: Final = ("XX001", "XX002")
"""``data_corrupted`` and ``index_corrupted`` (manual, "PostgreSQL Error Codes")."""
_MISSING_RELATION: Final = re.compile(r'could not open file "(base|global|pg_tblspc)/.*No such file')
_BAD_PAGE: Final = re.compile(r"checksum verification failed|could not read block .*: read \d+ of")
_DATABASES_QUERY: Final = "SELECT datname FROM pg_database WHERE datallowconn AND datconnlimit <> -2"
_PREPARED_QUERY: Final = f"SELECT database, gid FROM pg_prepared_xacts WHERE database IN ({_DATABASES_QUERY})"
_HAS_AMCHECK_QUERY: Final = "SELECT FROM pg_available_extensions WHERE name = 'amcheck'"
_INSTALL_AMCHECK: Final = (
    "DROP EXTENSION IF EXISTS amcheck CASCADE",  # it can be outdated, or in any schema
    "CREATE EXTENSION amcheck SCHEMA pg_catalog",
)
_RELATIONS_QUERY: Final = """
SELECT c.oid, c.oid::regclass::text, amname FROM pg_class c JOIN pg_am ON pg_am.oid = relam
  LEFT JOIN pg_index ON indexrelid = c.oid
 WHERE relpersistence = 'p' AND relkind IN ('r', 'm', 't', 'i') AND amname IN ('heap', 'btree')
   AND coalesce(indisvalid AND indisready AND indislive, true)
"""
_CHECKS: Final = {
    "heap": b"SELECT format('block %%s: %%s', blkno, msg) FROM verify_heapam(%s::oid, true, true)",
    "btree": b"SELECT bt_index_check(%s::oid)",
}


async def check_data(server: IsolatedServer, queries: Sequence[tuple[str, str]], progress: StageCallback) -> None:
    """Run ``queries``, which are pairs of a database and a query, amcheck and pg_checksums, and stop the server.

    Raises `RepositoryDamageError` for wrong data, and `BackupError` or `PostgresError` if a check could not be made.
    """
    with _translate_errors("the catalog"):
        await _roll_back_prepared(server)
        session = await server.connect()
        databases = [name for (name,) in await (await session.execute(_DATABASES_QUERY)).fetchall()]
        has_amcheck = (await session.execute(_HAS_AMCHECK_QUERY)).rowcount > 0
        await session.execute(OWNERSHIP_CHECKS["heartbeat"].encode())
        if not (await session.execute("SELECT FROM holdfast.heartbeat")).rowcount:
            raise RepositoryDamageError("the restored table holdfast.heartbeat is empty. Take a new backup")
        # The queries can run the functions of a table's owner, and amcheck those of an operator class.
        role = await server.create_role(databases)
        await session.execute(f"GRANT pg_read_all_data TO {role}".encode())
    for database, query in queries:
        await _check_query(server, database, role, query)
    for database in databases if has_amcheck else ():
        await _check_structures(server, database, role, progress)
    progress("Checking page checksums", 0)
    await server.shut_down()
    await _check_checksums(server)


@contextmanager
def _translate_errors(subject: str) -> Iterator[None]:
    try:
        yield
    except psycopg.Error as error:
        if error.sqlstate in _DAMAGE_STATES or _MISSING_RELATION.search(str(error)):
            raise _build_damage_error(subject, str(error)) from error
        raise BackupError(f"could not check {subject}: {' '.join(str(error).split())}") from error


def _build_damage_error(subject: str, detail: str) -> RepositoryDamageError:
    detail = " ".join(detail.split())[:_MAX_REPORTED_CHARACTERS]
    return RepositoryDamageError(f"the check of {subject} found damage: {detail}. Check the primary for it too")


async def _roll_back_prepared(server: IsolatedServer) -> None:
    """Release the locks of prepared transactions, for which the checks would wait forever."""
    session = await server.connect()
    for database, gid in await (await session.execute(_PREPARED_QUERY)).fetchall():
        async with await server.connect(database) as own_session:
            await own_session.execute(sql.SQL("ROLLBACK PREPARED {}").format(gid))


async def _check_query(server: IsolatedServer, database: str, role: str, query: str) -> None:
    with _translate_errors(f"the query {query!r} in database {database}"):
        async with await server.connect(database, role) as session:
            await session.execute("SET search_path = public")
            row = await (await session.execute(query.encode())).fetchone()
    if row is None or row[0] is not True:
        raise RepositoryDamageError(f"the query {query!r} did not return true in the restored database {database}")


async def _check_structures(server: IsolatedServer, database: str, role: str, progress: StageCallback) -> None:
    """Check tables and B-tree indexes. The program pg_amcheck would report every error of a query as damage."""
    with _translate_errors(f"database {database}"):
        async with await server.connect(database) as admin:
            functions = "verify_heapam, bt_index_check(regclass)"
            grant = f"GRANT EXECUTE ON FUNCTION {functions} TO {role}"
            await run_without_event_triggers(bind_fetch(admin), *_INSTALL_AMCHECK, grant)
            relations = await (await admin.execute(_RELATIONS_QUERY)).fetchall()
        async with await server.connect(database, role) as session:
            for number, (oid, name, method) in enumerate(relations):
                progress(f"Checking database {database}", number / len(relations))
                subject = f"{name} in database {database}"
                with _translate_errors(subject):
                    row = await (await session.execute(_CHECKS[method], (oid,))).fetchone()
                if row and row[0]:
                    raise _build_damage_error(subject, row[0])


async def _check_checksums(server: IsolatedServer) -> None:
    command = ["pg_checksums", "--check", "-D", str(server.data_dir)]
    result = await run_program(server.installation, command, server.user)
    if _BAD_PAGE.search(result.stderr):
        raise _build_damage_error("the page checksums", result.stderr)
    if result.status != 0 and "data checksums are not enabled" not in result.stderr:
        raise BackupError(f"could not check the page checksums: {result.last_error}")
