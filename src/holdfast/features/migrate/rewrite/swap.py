"""The replacement of tables by their shadow tables, within the file's transaction.

Each table is first exchanged for an empty clone, on which the file's statements run without delay. The clone then has
the definition that psql would give the table, and is exchanged for the shadow table if that has the same.
"""

import contextlib
import random
from collections.abc import AsyncIterator, Sequence
from typing import Final

from holdfast.api.agent_client import AgentUnavailableError
from holdfast.api.client import ClusterClient
from holdfast.api.procedure.hold import HoldError, hold_clients
from holdfast.core.config.timeouts import DrainTimeouts
from holdfast.core.model.drain import SESSIONS_PATH, AffectedSessions
from holdfast.core.model.quoting import quote_identifier
from holdfast.core.model.server_view import ServerStatus
from holdfast.features.migrate.forms import Table
from holdfast.features.migrate.rewrite.definitions import query_catalog, read_definitions
from holdfast.features.migrate.rewrite.preflight import TABLE_CONTEXT, check_table
from holdfast.features.migrate.rewrite.rules import find_differences, join_statements
from holdfast.features.migrate.rewrite.steps import Rewrite, is_preparation
from holdfast.features.migrate.rewrite.types import Definition, Stage, select_stages
from holdfast.features.migrate.session import CATALOG_PATH, ConflictError, MigrationSession
from holdfast.features.migrate.timeouts import MIGRATION_MAX_RETRY_DELAY_S
from holdfast.features.migrate.types import NoOnlineFormError
from holdfast.system.tasks import gather_all
from holdfast.system.waiting import Wait

MIGRATION_SWAP_IDLE_TIMEOUT_MS = 5000
"""Time after which the server ends a swap whose command has stopped responding, and releases its locks."""


_CHANGES_BEFORE_SWAP: Final = 100
"""Number of log entries that may be expected while the clients wait."""
_CATCH_UP_PASSES: Final = 10
_DRAINING_HOLDS: Final = 5
_COPIED_STAGES: Final = (Stage.LIKE, Stage.TABLE, Stage.INDEX)
_LOCKS: Final = f"""{TABLE_CONTEXT}
SELECT ARRAY(SELECT oid::regclass::text FROM related WHERE has_table_privilege(oid, 'UPDATE, DELETE, TRUNCATE')),
       ARRAY(SELECT format('ALTER TABLE %s OWNER TO %s', oid::regclass, relowner::regrole) FROM ruled)
"""
"""The tables, and a statement without effect for each view. LOCK TABLE would also lock the other tables of a view."""
_SNAPSHOTS: Final = """
SELECT a.pid, l.virtualtransaction
FROM pg_stat_activity a JOIN pg_locks l ON l.pid = a.pid AND l.locktype = 'virtualxid'
WHERE a.datname = current_database() AND a.backend_xmin IS NOT NULL AND a.usesysid IS NOT NULL
  AND a.pid <> pg_backend_pid() AND a.application_name <> %s AND cardinality(pg_blocking_pids(a.pid)) = 0
  AND a.pid NOT IN (SELECT pid FROM pg_stat_progress_vacuum)
"""
_MOVES: Final = """
SELECT ARRAY(SELECT format('ALTER STATISTICS {new}.%I SET SCHEMA %s', o.stxname, o.stxnamespace::regnamespace)
             FROM pg_statistic_ext o JOIN pg_statistic_ext n USING (stxname)
             WHERE o.stxrelid = t.oid AND n.stxnamespace = '{new}'::regnamespace),
       ARRAY(SELECT format('SELECT setval(%L, last_value, is_called) FROM {new}_old.%I',
                           format('%s.%I', t.relnamespace::regnamespace, relname), relname)
             FROM pg_class WHERE relkind = 'S' AND relnamespace = '{new}'::regnamespace)
FROM pg_class t WHERE oid = $table
"""
_SCANS: Final = """
SELECT current_setting('track_counts')::bool,
       sum(pg_stat_get_xact_numscans(oid) + pg_stat_get_xact_tuples_inserted(oid))
FROM (SELECT unnest(%s::oid[]) UNION SELECT indexrelid FROM pg_index WHERE indrelid = ANY (%s::oid[])) AS used (oid)
"""


@contextlib.asynccontextmanager
async def lock_for_swap(
    cluster: ClusterClient | None, session: MigrationSession, rewrites: Sequence[Rewrite]
) -> AsyncIterator[None]:
    """Enter the block with the tables locked and their shadow tables complete. Raises `ConflictError`."""
    async with contextlib.AsyncExitStack() as hold:
        if rewrites:
            async with contextlib.AsyncExitStack() as settings:
                own = {"search_path": CATALOG_PATH, "jit": "off", "statement_timeout": "0", "row_security": "off"}
                for name, value in own.items():
                    await settings.enter_async_context(session.setting(name, value))
                standbys = [] if cluster is None else await _list_standbys(cluster)
                locks = await _approach(session, rewrites)
                if cluster is not None:
                    database = session.connection.info.dbname
                    await gather_all(_require_no_slow_work(cluster, node, database) for node in standbys)
                    await hold.enter_async_context(_hold(cluster, session))
                await session.execute(locks)
                for rewrite in rewrites:
                    await rewrite.apply_changes()
                await _wait_for_snapshots(session, session.limits.lock_timeout_ms / 2000)
                await session.execute(join_statements(f"DROP VIEW {r.name}.holdfast_rows" for r in rewrites))
        yield


async def _approach(session: MigrationSession, rewrites: Sequence[Rewrite]) -> str:
    """Do all that is possible under locks that block only DDL, and return the statements that block the clients."""
    await _wait_for_snapshots(session, MIGRATION_MAX_RETRY_DELAY_S)
    tables: set[str] = set()
    view_locks: set[str] = set()
    for rewrite in rewrites:
        ((related, views),) = await query_catalog(session, rewrite.table, _LOCKS)
        tables.update(related)
        view_locks.update(views)
    own = [name for rewrite in rewrites for name in (rewrite.copy.sql, f"{rewrite.name}.holdfast_changes")]
    # One order may always conflict with that of the clients.
    locked = ", ".join(f"ONLY {table}" for table in (*random.sample(sorted(tables), len(tables)), *own))
    await session.execute(f"LOCK {locked} IN SHARE UPDATE EXCLUSIVE MODE")
    for rewrite in rewrites:
        await rewrite.check_version()
        await rewrite.check_definitions()
        await check_table(session, rewrite.table, rewrite.shadow)
        await rewrite.clone_table(rewrite.empty.schema)
    for _ in range(_CATCH_UP_PASSES):
        if sum([await rewrite.apply_changes() for rewrite in rewrites]) <= _CHANGES_BEFORE_SWAP:
            break
    timeout_ms = max(1, 2 * session.limits.lock_timeout_ms // max(2, len(tables) + len(view_locks)))
    limits = (
        f"SET LOCAL lock_timeout = {timeout_ms}",
        f"SET LOCAL idle_in_transaction_session_timeout = {MIGRATION_SWAP_IDLE_TIMEOUT_MS}",
    )
    return join_statements((*limits, *view_locks, f"LOCK {locked} IN ACCESS EXCLUSIVE MODE"))


@contextlib.asynccontextmanager
async def _hold(cluster: ClusterClient, session: MigrationSession) -> AsyncIterator[None]:
    """Hold the proxies' clients, and have their statements prepared again for the new column types.

    If transactions remain open repeatedly, the swap relies on its locks, because they may concern other tables.
    """
    try:
        async with hold_clients(
            cluster,
            "the swap of a table",
            database=session.connection.info.dbname,
            reprepare=True,
            exempt_application=session.application_name,
            must_drain=session.conflict_count < _DRAINING_HOLDS,
        ):
            yield
    except HoldError as error:
        raise ConflictError(str(error)) from error


async def _list_standbys(cluster: ClusterClient) -> list[str]:
    reports = await cluster.fetch_required_reports(*cluster.nodes)
    return [node for node, report in reports.items() if report and report.status is ServerStatus.STANDBY]


async def _require_no_slow_work(cluster: ClusterClient, standby: str, database: str) -> None:
    """Raise `ConflictError` if a transaction on the standby could find the shadow table incomplete."""
    agent = cluster.agent_client(standby)
    try:
        sessions = await agent.get(f"{SESSIONS_PATH}?work", AffectedSessions.from_json, 3 * DrainTimeouts().survey_ms)
    except AgentUnavailableError as error:
        raise ConflictError(f"could not check the transactions on standby {standby}: {error}") from error
    for backend in sessions.slow_work:
        if backend.database == database:
            raise ConflictError(f"process {backend.pid} on standby {standby} may have a snapshot from before the swap")


async def _wait_for_snapshots(session: MigrationSession, timeout_s: float) -> None:
    """Wait for the current snapshots to end. They would not see the latest rows of the shadow table."""
    wait = Wait.fixed(timeout_s, poll_s=timeout_s / 20)
    old = None
    while True:
        await session.execute("SELECT pg_stat_clear_snapshot()")
        current = set(await session.fetch(_SNAPSHOTS, [session.application_name]))
        if old is not None and old & current and wait.has_expired():
            raise ConflictError(f"process {min(old & current)[0]} has a snapshot from before the swap")
        old = current if old is None else old & current
        if not old:
            return
        await wait.pause()


async def swap_in_empty_table(session: MigrationSession, rewrite: Rewrite) -> None:
    """Replace a locked table by its empty clone. Raises `NoOnlineFormError` if the table has been altered."""
    ((rewrite.empty_oid,),) = await query_catalog(session, rewrite.empty, "SELECT $table::oid")
    await _swap(session, rewrite.table, rewrite.empty, rewrite.definitions)


async def swap_in_shadow_table(session: MigrationSession, rewrite: Rewrite) -> None:
    """Replace the empty clone by the shadow table. Raises `NoOnlineFormError` if their definitions differ."""
    table = rewrite.table._replace(name=rewrite.copy.name)
    is_empty = f"SELECT WHERE $table::oid = {rewrite.empty_oid} AND pg_relation_size($table) = 0"
    if not await query_catalog(session, table, is_empty):
        raise NoOnlineFormError(f"the transaction writes to {table} or replaces it, unlike in the rehearsal")
    await _swap(session, table, rewrite.copy, await read_definitions(session, rewrite.copy))
    rewrite.empty_oid = 0


@contextlib.asynccontextmanager
async def forbid_access(session: MigrationSession, rewrites: Sequence[Rewrite], line: int) -> AsyncIterator[None]:
    """Raise `NoOnlineFormError` if the block uses the rows of a table that is empty only in the online form."""
    oids = [rewrite.empty_oid for rewrite in rewrites if rewrite.empty_oid]
    if not oids:
        yield
        return
    ((_, count),) = await session.read_catalog(_SCANS, [oids, oids])
    yield
    if await session.read_catalog(_SCANS, [oids, oids]) != [(True, count)]:
        raise NoOnlineFormError(
            f"line {line} runs code that uses a table which is being replaced, or track_counts is off"
        )


async def _swap(session: MigrationSession, table: Table, new: Table, definitions: Sequence[Definition]) -> None:
    """Replace a table by one with ``definitions``, which takes over its triggers, foreign keys, privileges and views.

    The old table is dropped without CASCADE, so an object that still depends on it makes the transaction fail.
    """
    current = await read_definitions(session, table)
    copied = ([d.remove_names() for d in select_stages(side, *_COPIED_STAGES)] for side in (current, definitions))
    if changed := find_differences(*copied):
        raise NoOnlineFormError(f"the copy of {table} would differ from it in: {', '.join(changed)}")
    ((statistics, sequences),) = await query_catalog(session, table, _MOVES.format(new=new.schema))
    attached = [d for d in select_stages(current, Stage.ATTACHED, Stage.EXTERNAL) if not is_preparation(d)]
    old = f"{new.schema}_old"
    statements = [
        *(definition.drop for definition in attached),
        f"CREATE SCHEMA {old}",
        f"ALTER TABLE {table.sql} SET SCHEMA {old}",
        f"ALTER TABLE {new.sql} DISABLE ROW LEVEL SECURITY",
        f"ALTER TABLE {new.sql} SET SCHEMA {quote_identifier(table.schema)}",
        *sequences,
        *(definition.create for definition in attached),
        f"DROP TABLE {quote_identifier(old, table.name)}",
        *statistics,
        f"DROP SCHEMA {old}, {new.schema} CASCADE",
    ]
    async with session.setting("search_path", CATALOG_PATH):
        await session.execute(join_statements(statements))
