"""Retention for the table `activity`: `python -m shop.retention`, which a worker also runs every hour.

The catalog is the only record of progress, so a run that is killed is completed by the next one.
"""

import gzip
import hashlib
import os
import tempfile
from pathlib import Path

import psycopg
import structlog
from psycopg.sql import SQL, Identifier

from shop.pools import connection_parameters
from shop.settings import enabled, require, settings

DAYS_AHEAD = 7
DAYS_KEPT = 30

# CREATE TABLE ... PARTITION OF would lock the parent against readers and writers. ATTACH PARTITION does not.
CREATE_PARTITIONS = f"""DO $$
    DECLARE day timestamp; name text;
    BEGIN
        FOR days IN -{DAYS_KEPT} .. {DAYS_AHEAD} LOOP
            day = date(now() AT TIME ZONE 'UTC') + days;
            name = 'activity_' || to_char(day, 'YYYYMMDD');
            CONTINUE WHEN to_regclass(name) IS NOT NULL;
            EXECUTE format('CREATE TABLE %I (LIKE activity INCLUDING ALL)', name);
            EXECUTE format('ALTER TABLE activity ATTACH PARTITION %I FOR VALUES FROM (%L) TO (%L)',
                name, day AT TIME ZONE 'UTC', (day + interval '1 day') AT TIME ZONE 'UTC');
        END LOOP;
    END
$$"""
# An interrupted DETACH comes first, because PostgreSQL allows only one for each table.
_EXPIRED = f"""
    SELECT relname, relispartition, inhdetachpending FROM pg_class LEFT JOIN pg_inherits ON inhrelid = oid
    WHERE relnamespace = (SELECT relnamespace FROM pg_class WHERE oid = 'activity'::regclass)
        AND relkind = 'r' AND relname ~ '^activity_[0-9]{{8}}$'
        AND relname < 'activity_' || to_char(date(now() AT TIME ZONE 'UTC') - {DAYS_KEPT}, 'YYYYMMDD')
    ORDER BY inhdetachpending IS NOT TRUE, relname
"""
# With row_security off, a policy that would hide rows from COPY causes an error.
_SESSION = "SET row_security = off; SET DateStyle = ISO; SET lock_timeout = '10min'"

log = structlog.get_logger()


def archive(connection: psycopg.Connection, name: str, directory: Path) -> Path:
    """Write a table to a durable file. Its name has a hash of the rows, so it never replaces a file with other rows."""
    digest = hashlib.sha256()
    table = Identifier(name)
    columns = connection.execute(SQL("SELECT * FROM {} LIMIT 0").format(table)).description or []
    # Not CSV: psql ends the input at a line that is a backslash and a period, even within a customer's quoted text.
    statement = SQL("COPY {} TO STDOUT (ENCODING 'UTF8')").format(table)
    for incomplete in directory.glob(f"{name}.*.partial"):
        incomplete.unlink()
    descriptor, partial = tempfile.mkstemp(dir=directory, prefix=f"{name}.", suffix=".partial")
    try:
        with open(descriptor, "wb") as file:
            with gzip.GzipFile("", "wb", fileobj=file) as compressed, connection.cursor().copy(statement) as rows:
                compressed.write("\t".join(column.name for column in columns).encode() + b"\n")
                for row in rows:
                    digest.update(row)
                    compressed.write(row)
            file.flush()
            os.fsync(descriptor)
        path = Path(partial).replace(directory / f"{name}.{digest.hexdigest()[:32]}.tsv.gz")
    finally:
        Path(partial).unlink(missing_ok=True)  # It would otherwise keep a full disk full.
    descriptor = os.open(directory, os.O_RDONLY)
    try:
        os.fsync(descriptor)
    finally:
        os.close(descriptor)
    return path


def maintain() -> None:
    """Create the partitions of the next days. Then detach, archive and drop those that have expired."""
    directory = Path(settings.data_dir, "archive").absolute()
    with psycopg.connect(**connection_parameters("background"), autocommit=True) as connection:
        connection.execute(_SESSION)
        connection.execute(CREATE_PARTITIONS)
        for name, is_attached, is_detaching in connection.execute(_EXPIRED).fetchall():
            if not directory.is_dir():  # Creating it could put the archive below an empty mount point.
                raise FileNotFoundError(f"{directory} does not exist. Create it on durable storage.")
            table = Identifier(name)
            if is_attached and enabled("safe_retention"):
                mode = SQL("FINALIZE" if is_detaching else "CONCURRENTLY")
                connection.execute(SQL("ALTER TABLE activity DETACH PARTITION {} {}").format(table, mode))
            with connection.transaction():
                if enabled("safe_retention"):  # A detached table can still be written under its own name.
                    connection.execute(SQL("LOCK TABLE {}").format(table))
                path = archive(connection, name, directory)
                connection.execute(SQL("DROP TABLE {}").format(table))
            log.info("partition.archived", table=name, file=str(path))


if __name__ == "__main__":
    require("database_url")
    try:
        maintain()
    except (OSError, psycopg.Error) as error:
        raise SystemExit(
            f"could not maintain the partitions of activity: {error}\n"
            "No row was dropped without being archived. Correct the cause, and run the command again."
        ) from None
