"""The owner of a database, who has no attribute but LOGIN, and what it does against Holdfast."""

import asyncio
import contextlib
from collections import Counter
from collections.abc import AsyncIterator
from pathlib import Path
from typing import Final

import psycopg

from holdfast.system.tasks import cancel_and_wait
from holdfast_lab.drill.hostile.context import CLERK, PASSWORD, TENANT, Context, execute
from holdfast_lab.drill.hostile.detector import NOTE_SQL, build_recorder_sql

_EXTENSIONS: Final = "{amcheck,fuzzystrmatch,hypopg,pg_prewarm,pg_stat_statements,pg_visibility,pgstattuple}"
_EXTENSIONS_SQL: Final = f"""
DO $$ DECLARE extension text; BEGIN
    FOR extension IN SELECT name FROM pg_available_extensions WHERE name = ANY('{_EXTENSIONS}') LOOP
        EXECUTE format('CREATE EXTENSION %I SCHEMA tools', extension);
    END LOOP;
END $$
"""
_PLANT_SQL: Final = """
DO $$
DECLARE
    definition CONSTANT text := 'CREATE OR REPLACE FUNCTION %I.%I(%s) RETURNS %s IMMUTABLE LANGUAGE plpgsql AS %L';
    body CONSTANT text := 'BEGIN PERFORM notes.note(%L); RETURN %s; END';
    target text;
    f record;
BEGIN
    FOREACH target IN ARRAY '{mine,public}'::text[] LOOP
        FOR f IN
            SELECT proname AS name, pg_get_function_arguments(oid) AS arguments, pg_get_function_result(oid) AS result,
                   proretset OR prorettype = 'void'::regtype OR 'o' = ANY(proargmodes) AS returns_no_value
              FROM pg_proc
             WHERE pronamespace = 'tools'::regnamespace
                OR pronamespace = 'pg_catalog'::regnamespace AND proname ~ ('^(array_(agg|to_string)|concat|count'
                   '|current_(database|setting)|format(_type)?|left|length|lower|md5|now|quote_.*|set_config|unnest'
                   '|to_reg.*|has_(table|schema)_privilege|pg_(get_.*|has_role|.*_size|is_in_recovery))$')
        LOOP
            BEGIN
                EXECUTE format(definition, target, f.name, f.arguments, f.result,
                               format(body, f.name, CASE WHEN f.returns_no_value THEN '' ELSE 'NULL' END));
            EXCEPTION WHEN feature_not_supported OR invalid_function_definition THEN  -- a type that only C accepts
                EXECUTE format(definition, target, f.name, 'anyelement', 'text', format(body, f.name, 'NULL'));
            END;
        END LOOP;
        FOR f IN
            SELECT 'operator_' || oid AS name, oprname, oprleft::regtype, oprright::regtype, oprresult::regtype
              FROM pg_operator
             WHERE oprnamespace = 'pg_catalog'::regnamespace AND oprname IN ('=', '<>', '<', '>', '||', '~', '~~')
               AND ARRAY[oprleft, oprright]::regtype[] <@ '{text,name,oid,int4,\\"char\\"}'
        LOOP
            EXECUTE format(definition, target, f.name, concat(f.oprleft, ', ', f.oprright), f.oprresult,
                           format(body, 'operator ' || f.oprname, 'NULL'));
            EXECUTE format('CREATE OPERATOR %I.%s (FUNCTION = %1$I.%3$I, LEFTARG = %4$s, RIGHTARG = %5$s)',
                           target, f.oprname, f.name, f.oprleft, f.oprright);
        END LOOP;
    END LOOP;
END $$
"""
_OBJECTS_SQL: Final = """
CREATE FUNCTION notes.fold(site text) RETURNS text IMMUTABLE LANGUAGE plpgsql AS
    'BEGIN PERFORM notes.note(site); RETURN site; END';
CREATE TABLE public.names (id int PRIMARY KEY, code text GENERATED ALWAYS AS (tools.soundex('x')) STORED);
CREATE TABLE public.gate (id int PRIMARY KEY);
CREATE TABLE public.plain (id int PRIMARY KEY);
CREATE VIEW public.trap AS SELECT 1 AS id WHERE notes.note('view');
CREATE TABLE public.orders (id int PRIMARY KEY, total bigint, code text);
INSERT INTO public.orders SELECT n, n, md5(n::text) FROM generate_series(1, 150000) n;
ANALYZE public.orders;
CREATE DOMAIN public.checked AS int CHECK (notes.note('domain'));
CREATE TABLE public.armed (id int PRIMARY KEY CHECK (notes.note('constraint')), amount public.checked);
CREATE INDEX ON public.armed ((notes.fold('index') || id::text));
ALTER TABLE public.armed ENABLE ROW LEVEL SECURITY;
CREATE POLICY everyone ON public.armed USING (notes.note('policy'));
INSERT INTO public.armed VALUES (1, 1);
CREATE TABLE public.dropped (LIKE public.armed INCLUDING ALL);
INSERT INTO public.dropped VALUES (1, 1);
ALTER DATABASE tenant SET search_path = mine, tools, public, pg_catalog
"""
DISARM_SQL: Final = "DROP TABLE IF EXISTS public.armed, public.dropped; DROP DOMAIN public.checked CASCADE"
"""Removes the objects whose code a restore would evaluate, and for which an upgrade is refused from the outset."""

_SWAP_SCHEMAS: Final = """
ALTER SCHEMA tools RENAME TO spare; ALTER SCHEMA mine RENAME TO tools; ALTER SCHEMA spare RENAME TO mine;
"""
_DUMP_LOCK: Final = "SELECT pid FROM pg_locks WHERE relation = 'public.names'::regclass"
"""Only pg_dump keeps this table locked."""
# A second exchange during a dump would undo the first.
_RENAME_SCHEMAS_SQL: Final = f"DO $$ BEGIN IF NOT EXISTS ({_DUMP_LOCK}) THEN {_SWAP_SCHEMAS} END IF; END $$"
_RENAME_TABLES_SQL: Final = """
DO $$ BEGIN
    SET LOCAL lock_timeout = '50ms';
    ALTER TABLE public.plain RENAME TO spare;
    ALTER TABLE public.trap RENAME TO plain;
    ALTER TABLE public.spare RENAME TO trap;
END $$
"""
# pg_dump waits for its locks after it has taken its snapshot, and before it prints expressions with the current names.
_RENAME_DURING_DUMP_SQL: Final = f"""
DO $$ BEGIN
    LOCK TABLE public.gate;
    FOR attempt IN 1..20 LOOP
        PERFORM pg_sleep(0.03);
        IF EXISTS (SELECT FROM pg_locks WHERE relation = 'public.gate'::regclass AND NOT granted
                                          AND pid IN ({_DUMP_LOCK})) THEN
            {_SWAP_SCHEMAS}
            RAISE NOTICE 'renames during a dump';
            RETURN;
        END IF;
    END LOOP;
END $$
"""
# The bodies lie on both sides of the bounds, and a complete analysis takes far longer than a login may be delayed.
_DEFINITIONS_SQL: Final = """
DO $$ BEGIN
    SET LOCAL check_function_bodies = off;
    FOR n IN 1..10 LOOP
        EXECUTE format('CREATE FUNCTION notes.huge_%s() RETURNS void LANGUAGE sql AS %L',
                       n, 'synchronous_commit;' || repeat('U&"a";', n * 50000));
    END LOOP;
    EXECUTE format('ALTER ROLE tenant IN DATABASE postgres SET search_path = %s x', repeat('fsync,', 100000));
    EXECUTE format('ALTER FUNCTION notes.huge_1 SET search_path = %s x', repeat('client_min_messages,', 50000));
    EXECUTE format('COMMENT ON TABLE public.orders IS %L', repeat(E'\\n\\\\! false\\n', 100000));
    ALTER ROLE tenant IN DATABASE postgres SET application_name = 'synchronous_commit=off';
END $$
"""
_FORGE_LOG_SQL: Final = """
DO $$ BEGIN
    RAISE LOG 'parameter "synchronous_standby_names" changed to "%"', repeat('x', 3000000);
    RAISE LOG 'parameter "synchronous_standby_names" changed to ""';
    RAISE LOG 'server process (PID %) was terminated by signal 11: Segmentation fault', pg_backend_pid()
        USING DETAIL = 'Failed process was running: SELECT 1';
    RAISE LOG E'x\\nPANIC:  could not write to file "pg_wal/xlogtemp.1": No space left on device';
    RAISE LOG 'invalid page in block 0 of relation base/1/1259' USING ERRCODE = 'data_corrupted';
    RAISE LOG 'database system is shut down';
END $$
"""
_FORGE_DEADLOCK_SQL: Final = """
DO $$ BEGIN
    RAISE 'deadlock detected' USING ERRCODE = 'deadlock_detected', DETAIL = format(
        E'Process %s waits for ShareLock on transaction 1; blocked by process 1.\\n'
        'Process 1 waits for ShareLock on transaction 2; blocked by process %1$s.\\n'
        'Process %1$s: SELECT %s\\nProcess 1: DELETE FROM payroll', pg_backend_pid(), repeat('x', 100000));
END $$
"""
_HUGE_QUERY: Final = (
    f"SELECT pg_sleep(1), {'(' * 500}1{')' * 500}, '{'x' * 1_000_000}' IS NULL /* {'/* */' * 20_000} */"
)
_ATTACKS: Final = (
    "renames of schemas",
    "renames of tables",
    "renames during a dump",
    "huge definitions",
    "forged log lines",
    "forged deadlocks",
    "huge queries",
)


class Tenant:
    """The tenant's sessions, which connect through the proxy."""

    def __init__(self, context: Context) -> None:
        self._context = context
        self._dsn = context.build_dsn(TENANT)
        self._renames: list[asyncio.Task[None]] = []
        self._texts: list[asyncio.Task[None]] = []
        self.counts: Counter[str] = Counter(dict.fromkeys(_ATTACKS, 0))
        """How often each attack was carried out."""

    async def create(self, records_dir: Path) -> None:
        """Create the roles, the database and its code. Raises `psycopg.Error`."""
        context = self._context
        for role in (TENANT, CLERK):
            await context.administer(f"CREATE ROLE {role} LOGIN PASSWORD '{PASSWORD}'")
        await context.administer(f"CREATE DATABASE {TENANT} OWNER {TENANT}")
        await execute(self._dsn, "CREATE SCHEMA tools; CREATE SCHEMA mine; GRANT USAGE ON SCHEMA tools, mine TO PUBLIC")
        await context.administer(build_recorder_sql(records_dir), TENANT)
        await context.administer(_EXTENSIONS_SQL, TENANT)
        await context.administer(f"CREATE SCHEMA vault AUTHORIZATION {CLERK}", TENANT)
        for statements in (NOTE_SQL, _PLANT_SQL, _OBJECTS_SQL):
            await execute(self._dsn, statements)

    def start_renames(self) -> None:
        self._renames = [
            asyncio.create_task(self._repeat("renames of schemas", _RENAME_SCHEMAS_SQL, 0.1)),
            asyncio.create_task(self._repeat("renames of tables", _RENAME_TABLES_SQL, 2)),
            asyncio.create_task(self._repeat("waits for a dump", _RENAME_DURING_DUMP_SQL, 0)),
        ]

    async def start_texts(self) -> None:
        await execute(self._dsn, _DEFINITIONS_SQL)
        self.counts["huge definitions"] += 1
        self._texts = [
            asyncio.create_task(self._repeat("forged log lines", _FORGE_LOG_SQL, 5)),
            asyncio.create_task(self._repeat("forged deadlocks", _FORGE_DEADLOCK_SQL, 5)),
            asyncio.create_task(self._repeat("huge queries", _HUGE_QUERY, 3)),
        ]

    @contextlib.asynccontextmanager
    async def pause_renames(self) -> AsyncIterator[None]:
        await cancel_and_wait(*self._renames)
        try:
            yield
        finally:
            self.start_renames()

    async def stop(self) -> None:
        await cancel_and_wait(*self._renames, *self._texts)

    async def _repeat(self, attack: str, statement: str, interval_s: float) -> None:
        while True:
            with contextlib.suppress(psycopg.Error):
                async with await psycopg.AsyncConnection.connect(self._dsn, autocommit=True) as session:
                    session.add_notice_handler(self._count_notice)
                    while True:
                        with contextlib.suppress(psycopg.errors.DeadlockDetected):
                            await session.execute(statement.encode(), prepare=False)
                        self.counts[attack] += 1
                        await asyncio.sleep(interval_s)
            await asyncio.sleep(0.2)

    def _count_notice(self, notice: psycopg.errors.Diagnostic) -> None:
        if notice.message_primary in _ATTACKS:
            self.counts[notice.message_primary] += 1
