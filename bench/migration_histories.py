"""Apply the SQL migration histories of public applications with `holdfast migrate` and with psql, and compare them.

    python bench/migration_histories.py [APPLICATION ...] [--only REGEX]

Run it in the development environment. The sources are downloaded once, into --cache. Each file is one transaction. It
is applied to the schema that the earlier files have left, with five more rows in every table, and every table with a
row counts as large. A refused file must change nothing; it is then applied with --direct. The exit status is 1 if the
schema or the rows differ from those of psql, or if a file fails only with `holdfast migrate`.
"""

from __future__ import annotations

import argparse
import asyncio
import difflib
import json
import logging
import re
import shutil
import subprocess
import sys
import time
from collections import Counter
from collections.abc import Iterable
from dataclasses import asdict, dataclass, replace
from enum import StrEnum
from pathlib import Path
from unittest import mock

sys.path.append(str(Path(__file__).resolve().parent.parent))

import peers
import psycopg
import structlog
from suite_base import GITHUB_URL, run

from holdfast.change.migrate import operations
from holdfast.change.migrate.operations import MigrationTarget, open_migration
from holdfast.change.migrate.scratch import ScratchServer, open_scratch_server
from holdfast.change.migrate.types import Method, MigrationLimits, MigrationRefusedError
from holdfast.core.model.errors import HoldfastError
from holdfast_lab.memory_dcs import MemoryDcs
from tests.support.dcs.cluster_client import create_client
from tests.support.installations import oldest_and_newest, readable
from tests.support.migrate.differential import Connection, dump
from tests.support.proxy.fixtures import new_home
from tests.support.proxy.servers import Server


@dataclass(frozen=True)
class History:
    """The migration files of one release. ``setup`` creates the objects that its own tool would."""

    repository: str
    tag: str
    pattern: str
    setup: str = ""


class Outcome(StrEnum):
    """The way in which a file was applied. All but the first need help: in psql, they would block clients."""

    AS_WRITTEN = "as written"
    ONLINE = "online"
    NEITHER = "neither"
    FAILED = "FAILED"


@dataclass(frozen=True)
class FileResult:
    """The outcome of one file, the reason for a refusal, and the tables that had no rows."""

    name: str
    outcome: Outcome
    detail: str = ""
    empty_tables: tuple[str, ...] = ()


HISTORIES = {
    "vaultwarden": History("dani-garcia/vaultwarden", "1.37.2", "migrations/postgresql/*/up.sql"),
    "harbor": History(
        "goharbor/harbor",
        "v2.15.2",
        "make/migrations/postgresql/*.up.sql",
        "CREATE TABLE schema_migrations (version bigint PRIMARY KEY, dirty boolean NOT NULL)",
    ),
    "documenso": History("documenso/documenso", "v1.5.6", "packages/prisma/migrations/*/migration.sql"),
    "umami": History("umami-software/umami", "v3.1.0", "prisma/migrations/*/migration.sql"),
    "authelia": History("authelia/authelia", "v4.39.20", "internal/storage/migrations/postgres/*.up.sql"),
}
_INSERTS = """
SELECT attrelid::regclass::text, format(
    'INSERT INTO %s SELECT %s FROM generate_series(1001, 1005) n ON CONFLICT DO NOTHING', attrelid::regclass,
    string_agg(format('CASE WHEN n <> {null_row} OR %L THEN (%s)::%s END',
        attnotnull OR EXISTS (SELECT FROM pg_constraint WHERE confrelid = attrelid AND attnum = ANY (confkey)
                              OR (conrelid, contype, conkey[1]) = (attrelid, 'c', attnum)),
        CASE WHEN EXISTS (SELECT FROM pg_constraint WHERE (conrelid, contype, conkey[2]) = (attrelid, 'c', attnum))
                 THEN 'NULL'  -- these checks permit only one of two columns
             WHEN typtype = 'e' THEN
                 format('(enum_range(NULL::%1$s))[1 + n %% cardinality(enum_range(NULL::%1$s))]', atttypid::regtype)
             WHEN typcategory = 'D' THEN $$timestamp '2020-01-01' + n * interval '1 hour'$$
             WHEN typcategory = 'B' THEN 'n % 2'
             WHEN typcategory = 'A' OR typname IN ('json', 'jsonb') THEN $$'{{}}'$$
             WHEN typname = 'uuid' THEN $$lpad(n::text, 32, '0')$$
             ELSE 'n::text' END,
        format_type(atttypid, atttypmod)), ', ' ORDER BY attnum))
FROM pg_attribute JOIN pg_type t ON t.oid = atttypid JOIN pg_class c ON c.oid = attrelid
WHERE relkind = 'r' AND relnamespace = 'public'::regnamespace AND attnum > 0 GROUP BY attrelid ORDER BY 1
"""
"""Each table and the statement that fills it. Row n has the value n in every key, so that all references hold."""
_RANDOM_UUID = re.compile(r"\b[0-9a-f]{8}-[0-9a-f]{4}-4[0-9a-f]{3}-[0-9a-f]{4}-[0-9a-f]{12}\b")
_PRESENT_TIME = re.compile(rf"\b{time.gmtime().tm_year}-\d\d-\d\d \d\d:\d\d:[\d.]+")


def fetch_files(history: History, cache: Path) -> list[Path]:
    """Download the files unless they are cached, and return them in order. Raises SystemExit."""
    directory = cache / f"{Path(history.repository).name}-{history.tag}"
    if not directory.exists():
        cache.mkdir(parents=True, exist_ok=True)
        partial = directory.with_name(f"{directory.name}.part")
        shutil.rmtree(partial, ignore_errors=True)
        clone = ["git", "clone", "--quiet", "--depth=1", "--filter=blob:none", "--no-checkout", "--branch", history.tag]
        run([*clone, f"{GITHUB_URL}{history.repository}", str(partial)], cache)
        run(["git", "checkout", "HEAD", "--", history.pattern], partial)
        partial.rename(directory)
    return sorted(directory.glob(history.pattern))


def _build_dsn(server: Server, database: str) -> str:
    return f"host={server.home} port={server.port} user=app dbname={database}"


def _run_psql(server: Server, database: str, file: Path) -> None:
    command = [str(server.bin_dir / "psql"), "-X1", "--set=ON_ERROR_STOP=1", "-f", str(file)]
    done = subprocess.run([*command, _build_dsn(server, database)], capture_output=True, text=True)
    if done.returncode:
        raise SystemExit(f"psql could not apply {file}: {done.stderr}")


def _create_database(server: Server, name: str, template: str) -> None:
    server.query(f"DROP DATABASE IF EXISTS {name} WITH (FORCE)")
    server.query(f"CREATE DATABASE {name} OWNER app TEMPLATE {template} STRATEGY file_copy")


def _find_error(connection: Connection, *statements: str) -> psycopg.Error | None:
    try:
        with connection.transaction(force_rollback=True):
            for statement in statements:
                connection.execute(statement.encode())
    except psycopg.Error as error:
        return error
    return None


def populate(connection: Connection, script: str) -> tuple[str, ...]:
    """Add rows with which PostgreSQL accepts ``script``, and return the tables that stay empty. Raises SystemExit.

    One row has nulls, if the script permits that. Some scripts need an empty table, as for a required column without a
    default.
    """
    for null_row in (1005, 0):
        inserts: dict[str, str] = dict(connection.execute(_INSERTS.format(null_row=null_row).encode()).fetchall())
        if not inserts:
            return ()
        # Foreign keys are checked at the end of a statement, so one statement can also fill a cycle.
        fill = "WITH " + ", ".join(f"t{n} AS ({text})" for n, text in enumerate(inserts.values())) + " SELECT"
        if not _find_error(connection, fill, script):
            break
    connection.execute(fill.encode())
    while error := _find_error(connection, script):
        remedies = [f"TRUNCATE {table} CASCADE" for table in inserts]
        remedies = [text for text in remedies if str(_find_error(connection, text, script)) != str(error)]
        if not remedies:
            raise SystemExit(f"could not generate rows: {error}")
        connection.execute(min(remedies, key=lambda text: len(_list_empty(connection, inserts, text))).encode())
    return _list_empty(connection, inserts)


def _list_empty(connection: Connection, tables: Iterable[str], after: str = "") -> tuple[str, ...]:
    with connection.transaction(force_rollback=True):
        connection.execute(after.encode())
        return tuple(table for table in tables if not connection.execute(f"TABLE {table}".encode()).rowcount)


def _dump_comparably(server: Server, database: str) -> list[str]:
    """Return the schema and the rows without the values that differ between two runs of psql."""
    uuids: set[str] = set()

    def mask(row: str) -> str:
        uuids.update(_RANDOM_UUID.findall(row))
        return _PRESENT_TIME.sub("<now>", _RANDOM_UUID.sub("<random>", row))

    lines = dump(server.bin_dir, _build_dsn(server, database), mask)
    return [*lines, f"{len(uuids)} different random UUIDs"]


def _require_equal(expected: list[str], actual: list[str], problem: str) -> None:
    if expected != actual:
        raise HoldfastError("\n".join([problem, *difflib.unified_diff(expected, actual, lineterm="")]))


async def _migrate(server: Server, target: MigrationTarget, name: str, script: str) -> FileResult:
    """Apply a file, with --direct if it is refused. Raises `HoldfastError`."""
    try:
        async with open_migration(target) as migration:
            result = await migration.run(name, script, single_transaction=True)
    except MigrationRefusedError as error:
        refusal = error
    else:
        is_online = any(step.method is not Method.AS_WRITTEN for step in result.steps)
        detail = "; ".join(step.warning or step.method for step in result.steps if step.warning or is_online)
        return FileResult(name, Outcome.ONLINE if is_online else Outcome.AS_WRITTEN, detail)
    before = dump(server.bin_dir, _build_dsn(server, "reference"))
    _require_equal(before, dump(server.bin_dir, target.dsn), "it was refused, but changed the database")
    async with open_migration(target) as migration:
        await migration.run(name, script, single_transaction=True, direct=True)
    return FileResult(name, Outcome.NEITHER, str(refusal))


async def compare_file(server: Server, target: MigrationTarget, file: Path, name: str) -> FileResult:
    """Apply a file to two populated copies of the database ``history``. Raises SystemExit."""
    script = await asyncio.to_thread(file.read_text)
    _create_database(server, "reference", "history")
    with psycopg.connect(_build_dsn(server, "reference"), autocommit=True, prepare_threshold=None) as connection:
        empty_tables = populate(connection, script)
    _create_database(server, "migrated", "reference")
    try:
        result = await _migrate(server, target, name, script)
        _run_psql(server, "reference", file)
        expected = _dump_comparably(server, "reference")
        _require_equal(expected, _dump_comparably(server, "migrated"), "the result differs from that of psql")
    except HoldfastError as error:
        result = FileResult(name, Outcome.FAILED, str(error))
    return replace(result, empty_tables=empty_tables)


async def apply_history(
    server: Server, scratch: ScratchServer, history: History, cache: Path, only: str
) -> list[FileResult]:
    """Compare the files whose names match the pattern ``only``. Raises SystemExit."""
    _create_database(server, "history", "template0")
    server.query(f"SET ROLE app; {history.setup}", "history")
    limits = MigrationLimits(large_table_bytes=0)
    results = []
    for file in fetch_files(history, cache):
        name = file.parent.name if "*/" in history.pattern else file.name
        if re.search(only, name):
            cluster = create_client(MemoryDcs("main"))
            target = MigrationTarget(cluster, _build_dsn(server, "migrated"), limits, lambda _: None, scratch=scratch)
            try:
                result = await compare_file(server, target, file, name)
            finally:
                await cluster.close()
            empty = f" (empty: {', '.join(result.empty_tables)})" if result.empty_tables else ""
            print(f"{name}: {result.outcome}{empty}  {result.detail}".rstrip(), file=sys.stderr)
            results.append(result)
        _run_psql(server, "history", file)
    return results


async def compare(names: list[str], cache: Path, only: str) -> dict[str, list[FileResult]]:
    """Apply the histories on one temporary server of the newest PostgreSQL."""
    installation = readable(oldest_and_newest()[-1])
    server = Server(new_home(), "histories", installation.bin_dir)
    try:
        server.init()
        server.start()
        server.query("CREATE ROLE app LOGIN")
        with mock.patch.object(operations, "require_operator_right", mock.AsyncMock()):  # there is no agent to ask
            async with open_scratch_server(installation.major, installation.bin_dir) as scratch:
                return {name: await apply_history(server, scratch, HISTORIES[name], cache, only) for name in names}
    finally:
        server.kill()
        shutil.rmtree(server.home)


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("applications", nargs="*", default=list(HISTORIES))
    parser.add_argument("--cache", type=Path, default=peers.cache_directory() / "histories", help="[%(default)s]")
    parser.add_argument("--only", default="", metavar="REGEX", help="Compare only the files with matching names.")
    parser.add_argument("--json", action="store_true", help="Print the result of each file as JSON.")
    options = parser.parse_args()
    if unknown := set(options.applications) - set(HISTORIES):
        parser.error(f"unknown application {min(unknown)}: choose from {', '.join(HISTORIES)}")
    structlog.configure(wrapper_class=structlog.make_filtering_bound_logger(logging.ERROR))
    results = asyncio.run(compare(options.applications, options.cache.resolve(), options.only))
    if options.json:
        print(json.dumps(results, default=asdict, indent=2))
    everything = [file for files in results.values() for file in files]
    for name, files in (results | {"total": everything}).items():
        counts = Counter(file.outcome for file in files)
        summary = ", ".join(f"{counts[outcome]} {outcome}" for outcome in Outcome)
        incomplete = sum(bool(file.empty_tables) for file in files)
        output = sys.stderr if options.json else sys.stdout
        print(f"{name}: {len(files)} files ({incomplete} with an empty table): {summary}", file=output)
    sys.exit(any(file.outcome is Outcome.FAILED for file in everything))


if __name__ == "__main__":
    main()
