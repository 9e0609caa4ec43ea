"""The replacement of tables by their shadow tables, within the file's transaction."""

from __future__ import annotations

import contextlib
import random
from collections.abc import AsyncIterator, Sequence
from typing import Final

from holdfast.api.client import ClusterClient
from holdfast.api.procedure.hold import HoldError, hold_clients
from holdfast.change.migrate.rewrite.definitions import query_catalog, read_definitions
from holdfast.change.migrate.rewrite.preflight import TABLE_CONTEXT, check_table
from holdfast.change.migrate.rewrite.rules import find_differences, join_statements
from holdfast.change.migrate.rewrite.steps import Rewrite, is_own_trigger
from holdfast.change.migrate.rewrite.types import Stage, select_stages
from holdfast.change.migrate.session import CATALOG_PATH, ConflictError, MigrationSession
from holdfast.change.migrate.types import NoOnlineFormError
from holdfast.core.config.timeouts import MIGRATION_MAX_RETRY_DELAY_S, MIGRATION_SWAP_IDLE_TIMEOUT_MS
from holdfast.core.model.quoting import quote_identifier
from holdfast.system.waiting import Wait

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
SELECT relrowsecurity, EXISTS (SELECT FROM {new}.holdfast_changes),
       ARRAY(SELECT format('ALTER STATISTICS {new}.%I SET SCHEMA %s', o.stxname, o.stxnamespace::regnamespace)
             FROM pg_statistic_ext o JOIN pg_statistic_ext n USING (stxname)
             WHERE o.stxrelid = t.oid AND n.stxnamespace = '{new}'::regnamespace),
       ARRAY(SELECT format('SELECT setval(%L, last_value, is_called) FROM {new}_old.%I',
                           format('%s.%I', t.relnamespace::regnamespace, relname), relname)
             FROM pg_class WHERE relkind = 'S' AND relnamespace = '{new}'::regnamespace)
FROM pg_class t WHERE oid = $table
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
                locks = await _approach(session, rewrites)
                if cluster is not None:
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
        await check_table(session, rewrite.table)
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


async def swap_table(session: MigrationSession, rewrite: Rewrite) -> None:
    """Replace a locked table, with the triggers, foreign keys and views that it has at this point of the transaction.

    The old table is dropped without CASCADE, so an object that still depends on it makes the transaction fail.
    """
    table = rewrite.table
    current = await read_definitions(session, table)
    changed = find_differences(
        select_stages(rewrite.definitions, *_COPIED_STAGES), select_stages(current, *_COPIED_STAGES)
    )
    (facts,) = await query_catalog(session, table, _MOVES.format(new=rewrite.name))
    has_row_security, has_changes, statistics, sequences = facts
    if changed or has_changes:
        raise NoOnlineFormError(f"{table} changes before its rewrite: {', '.join(changed) or 'rows'}")
    attached = [d for d in select_stages(current, Stage.ATTACHED, Stage.EXTERNAL) if not is_own_trigger(d)]
    old = f"{rewrite.name}_old"
    statements = [
        *(definition.drop for definition in attached),
        f"CREATE SCHEMA {old}",
        f"ALTER TABLE {table.sql} SET SCHEMA {old}",
        "" if has_row_security else f"ALTER TABLE {rewrite.copy.sql} DISABLE ROW LEVEL SECURITY",
        f"ALTER TABLE {rewrite.copy.sql} SET SCHEMA {quote_identifier(table.schema)}",
        *sequences,
        *(definition.create for definition in attached),
        f"DROP TABLE {quote_identifier(old, table.name)}",
        *statistics,
        f"DROP SCHEMA {old}, {rewrite.name} CASCADE",
    ]
    async with session.setting("search_path", CATALOG_PATH):
        await session.execute(join_statements(statements))
