"""Ledger read from a PostgreSQL query, through a cursor in a read-only transaction."""

from collections.abc import Iterator, Sequence
from pathlib import Path

import psycopg
from psycopg import pq, sql
from psycopg.conninfo import conninfo_to_dict, make_conninfo

from holdfast.core.model.errors import ConfigurationError
from holdfast.features.incident.reconcile.ledger_file import ReadProgressCallback
from holdfast.features.incident.reconcile.matcher import LedgerEntry
from holdfast.system.file_status import path_exists

FETCH_SIZE = 2000
_SESSION_SETUP_SQL = (
    "SET datestyle = 'ISO, MDY'; SET intervalstyle = 'postgres'; SET timezone = 'UTC'; SET extra_float_digits = 1; "
    "SET bytea_output = 'hex'; SET client_encoding = 'UTF8'"
)
_DEFAULTS = {"application_name": "holdfast_reconcile", "connect_timeout": "10"}
_CREDENTIALS_HINT = "Use PGPASSFILE (or ~/.pgpass), PGPASSWORD or a service file for the password"


def is_dsn(ledger: str) -> bool:
    if ledger.startswith(("postgresql://", "postgres://")):
        return True
    return "=" in ledger and not path_exists(Path(ledger))


class QueryLedger:
    """Ledger defined by a query. Messages reveal only the host, port and database of the connection string."""

    name = "--query"

    def __init__(self, dsn: str, query: str) -> None:
        self._query = query
        try:
            settings = conninfo_to_dict(dsn)
        except psycopg.ProgrammingError as error:
            raise ConfigurationError(
                "--ledger: not an existing file or a PostgreSQL connection string "
                "(postgresql://user@host/database, or service=NAME)"
            ) from error
        if settings.get("password"):
            raise ConfigurationError(
                f"--ledger: a password on the command line is visible to other users. {_CREDENTIALS_HINT}"
            )
        self._conninfo = make_conninfo(dsn, **{k: v for k, v in _DEFAULTS.items() if k not in settings})

    def read_entries(
        self, columns: Sequence[str], optional: Sequence[str], progress: ReadProgressCallback
    ) -> Iterator[LedgerEntry]:
        """Yield the rows with the given columns. Raises `ConfigurationError`."""
        try:
            connection = psycopg.connect(self._conninfo, autocommit=True)
        except psycopg.Error as error:
            hint = f" {_CREDENTIALS_HINT}." if "password" in str(error) else ""
            raise ConfigurationError(f"--ledger: could not connect: {str(error).strip()}.{hint}") from error
        with connection:
            try:
                connection.execute(_SESSION_SETUP_SQL)
                connection.execute("BEGIN TRANSACTION ISOLATION LEVEL REPEATABLE READ READ ONLY")
                query = sql.SQL("DECLARE holdfast_ledger NO SCROLL CURSOR FOR {}").format(
                    sql.SQL(self._query.strip().rstrip(";"))
                )
                connection.execute(query)
                yield from self._fetch_entries(connection, [*columns, *optional], progress)
            except psycopg.Error as error:
                raise ConfigurationError(f"--query: {str(error).strip()}") from error

    def _fetch_entries(
        self, connection: psycopg.Connection[tuple[object, ...]], columns: Sequence[str], progress: ReadProgressCallback
    ) -> Iterator[LedgerEntry]:
        indexes: dict[str, int] = {}
        row_count = 0
        while True:
            result = connection.execute(f"FETCH {FETCH_SIZE} FROM holdfast_ledger".encode()).pgresult
            assert result is not None
            indexes = indexes or self._find_column_indexes(result, columns)
            for row in range(result.ntuples):
                row_count += 1
                try:
                    values = {c: _decode(result.get_value(row, index)) for c, index in indexes.items()}
                except UnicodeDecodeError as error:
                    raise ConfigurationError(f"--query, row {row_count}: invalid UTF-8: {error.reason}") from error
                yield LedgerEntry(f"row {row_count}", values)
            progress(None)
            if result.ntuples < FETCH_SIZE:
                return

    def _find_column_indexes(self, result: pq.abc.PGresult, columns: Sequence[str]) -> dict[str, int]:
        names = [(result.fname(index) or b"").decode("utf-8", "replace") for index in range(result.nfields)]
        for column in columns:
            if names.count(column) != 1:
                problem = "duplicate column" if column in names else "missing column"
                raise ConfigurationError(f"--query: {problem} {column!r}; available: {', '.join(map(repr, names))}")
        return {column: names.index(column) for column in columns}


def _decode(raw: bytes | None) -> str | None:
    return None if raw is None else raw.decode("utf-8")
