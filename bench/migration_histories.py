"""Apply the SQL migration histories of public applications with `holdfast migrate` and with psql, and compare them.

    python bench/migration_histories.py [vaultwarden] [harbor] [documenso]

Run it in the development environment. The sources are downloaded once, into --cache. Each file is one transaction, as
in the applications' own tools. Before each file, every empty table gets a row, and every table with a row counts as
large. A refused file must change nothing, and is then applied with --direct. The schemas are compared after each file,
and the exit status is 1 if they differ or if a file fails only with `holdfast migrate`.
"""

from __future__ import annotations

import argparse
import asyncio
import difflib
import json
import logging
import shutil
import subprocess
import sys
from collections import Counter
from dataclasses import asdict, dataclass
from pathlib import Path
from unittest import mock

sys.path.append(str(Path(__file__).resolve().parent.parent))

import peers
import structlog
from suite_base import GITHUB_URL, run

from holdfast.change.migrate import operations
from holdfast.change.migrate.operations import MigrationTarget, open_migration
from holdfast.change.migrate.scratch import ScratchServer, open_scratch_server
from holdfast.change.migrate.types import MigrationLimits, MigrationRefusedError
from holdfast.core.model.errors import HoldfastError
from holdfast_lab.memory_dcs import MemoryDcs
from tests.support.dcs.cluster_client import create_client
from tests.support.installations import oldest_and_newest, readable
from tests.support.migrate.differential import dump
from tests.support.migrate.schemas import dump_schema
from tests.support.proxy.fixtures import new_home
from tests.support.proxy.servers import Server


@dataclass(frozen=True)
class History:
    """The migration files of one release. ``setup`` creates the objects that its own tool would."""

    repository: str
    tag: str
    pattern: str
    setup: str = ""


@dataclass(frozen=True)
class FileResult:
    """The outcome of one file, and the reason for a refusal."""

    name: str
    outcome: str
    detail: str = ""


HISTORIES = {
    "vaultwarden": History("dani-garcia/vaultwarden", "1.37.2", "migrations/postgresql/*/up.sql"),
    "harbor": History(
        "goharbor/harbor",
        "v2.15.2",
        "make/migrations/postgresql/*.up.sql",
        "CREATE TABLE schema_migrations (version bigint PRIMARY KEY, dirty boolean NOT NULL)",
    ),
    "documenso": History("documenso/documenso", "v1.5.6", "packages/prisma/migrations/*/migration.sql"),
}
_DATABASES = ("migrated", "reference")
_TABLES = "SELECT oid FROM pg_class WHERE relkind = 'r' AND relnamespace = 'public'::regnamespace ORDER BY relname"
_POPULATE = f"""
DO $$ DECLARE t regclass; row_values text; BEGIN
FOR pass IN 1..3 LOOP  -- a row can be added only after those that it references
FOR t IN {_TABLES} LOOP
    SELECT string_agg(quote_nullable(CASE
        WHEN typtype = 'e' THEN (SELECT min(enumlabel::text) FROM pg_enum WHERE enumtypid = atttypid)
        WHEN typcategory = 'D' THEN '2020-01-01 00:00'
        WHEN typcategory = 'A' OR typname IN ('json', 'jsonb') THEN '{{}}'
        WHEN typname = 'uuid' THEN md5('1')
        ELSE '1' END), ', ' ORDER BY attnum) INTO row_values
    FROM pg_attribute JOIN pg_type ON pg_type.oid = atttypid WHERE attrelid = t AND attnum > 0;
    BEGIN
        EXECUTE format('INSERT INTO %s SELECT %s WHERE NOT EXISTS (TABLE %1$s)', t, row_values);
    EXCEPTION WHEN integrity_constraint_violation OR data_exception THEN NULL;
    END;
END LOOP; END LOOP; END $$
"""
_EMPTY = f"DO $$ BEGIN EXECUTE (SELECT 'TRUNCATE ' || string_agg(oid::regclass::text, ', ') FROM ({_TABLES}) t); END $$"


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


def _run_psql(server: Server, file: Path) -> str:
    """Return psql's error, if any."""
    command = [str(server.bin_dir / "psql"), "-X1", "--set=ON_ERROR_STOP=1", "-f", str(file)]
    done = subprocess.run([*command, _build_dsn(server, "reference")], capture_output=True, text=True)
    return done.stderr if done.returncode else ""


def _require_equal(expected: list[str], actual: list[str], problem: str) -> None:
    if expected != actual:
        raise SystemExit("\n".join([problem, *difflib.unified_diff(expected, actual, lineterm="")]))


async def apply_file(server: Server, target: MigrationTarget, file: Path, name: str) -> FileResult:
    """Apply a file to both databases. Raises SystemExit and `HoldfastError`."""
    for database in _DATABASES:
        server.query(_POPULATE, database)
    needs_empty_tables = bool(_run_psql(server, file))
    if needs_empty_tables:
        for database in _DATABASES:
            server.query(_EMPTY, database)
        if error := _run_psql(server, file):
            raise SystemExit(f"psql could not apply {name}: {error}")
    before = dump(server.bin_dir, target.dsn)
    script = await asyncio.to_thread(file.read_text)
    try:
        async with open_migration(target) as migration:
            result = await migration.run(name, script, again=True, single_transaction=True)
    except MigrationRefusedError as refusal:
        _require_equal(before, dump(server.bin_dir, target.dsn), f"{name} was refused, but changed the database")
        async with open_migration(target) as migration:
            await migration.run(name, script, again=True, single_transaction=True, direct=True)
        return FileResult(name, "refused", str(refusal))
    if needs_empty_tables:
        return FileResult(name, "on empty tables", "psql fails with the generated rows")
    return FileResult(name, " and ".join(sorted({step.method for step in result.steps})) or "no statements")


async def apply_history(server: Server, scratch: ScratchServer, history: History, cache: Path) -> list[FileResult]:
    """Apply all files to new databases. Raises SystemExit at the first difference or failure."""
    for database in _DATABASES:
        server.query(f"DROP DATABASE IF EXISTS {database} WITH (FORCE)")
        server.query(f"CREATE DATABASE {database} OWNER app")
        server.query(f"SET ROLE app; {history.setup}", database)
    cluster = create_client(MemoryDcs("main"))
    limits = MigrationLimits(large_table_bytes=0)
    target = MigrationTarget(cluster, _build_dsn(server, "migrated"), limits, lambda _: None, scratch=scratch)
    results = []
    try:
        for file in fetch_files(history, cache):
            name = file.parent.name if "*/" in history.pattern else file.name
            try:
                result = await apply_file(server, target, file, name)
            except HoldfastError as error:
                raise SystemExit(f"{name} failed: {error}") from error
            expected = dump_schema(server.bin_dir, _build_dsn(server, "reference")).splitlines()
            _require_equal(expected, dump_schema(server.bin_dir, target.dsn).splitlines(), f"{name} differs from psql")
            print(f"{name}: {result.outcome}  {result.detail}".rstrip(), file=sys.stderr)
            results.append(result)
    finally:
        await cluster.close()
    return results


async def compare(names: list[str], cache: Path) -> dict[str, list[FileResult]]:
    """Apply the histories on one temporary server of the newest PostgreSQL."""
    installation = readable(oldest_and_newest()[-1])
    server = Server(new_home(), "histories", installation.bin_dir)
    try:
        server.init()
        server.start()
        server.query("CREATE ROLE app LOGIN")
        with mock.patch.object(operations, "require_operator_right", mock.AsyncMock()):  # there is no agent to ask
            async with open_scratch_server(installation.major, installation.bin_dir) as scratch:
                return {name: await apply_history(server, scratch, HISTORIES[name], cache) for name in names}
    finally:
        server.kill()
        shutil.rmtree(server.home)


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("applications", nargs="*", default=list(HISTORIES))
    parser.add_argument("--cache", type=Path, default=peers.cache_directory() / "histories", help="[%(default)s]")
    parser.add_argument("--json", action="store_true", help="Print the result of each file as JSON.")
    options = parser.parse_args()
    if unknown := set(options.applications) - set(HISTORIES):
        parser.error(f"unknown application {min(unknown)}: choose from {', '.join(HISTORIES)}")
    structlog.configure(wrapper_class=structlog.make_filtering_bound_logger(logging.ERROR))
    results = asyncio.run(compare(options.applications, options.cache.resolve()))
    if options.json:
        print(json.dumps(results, default=asdict, indent=2))
        return
    for name, files in results.items():
        counts = Counter(file.outcome for file in files)
        summary = ", ".join(f"{count} {outcome}" for outcome, count in counts.most_common())
        print(f"{name}: {len(files)} files give the schema of psql ({summary})")


if __name__ == "__main__":
    main()
