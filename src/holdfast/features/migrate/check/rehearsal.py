"""The rehearsal of a migration on a restored backup, on the command's host."""

from collections.abc import Sequence
from dataclasses import dataclass
from pathlib import Path
from typing import Final

import psycopg
from psycopg.conninfo import make_conninfo
from psycopg.pq import TransactionStatus

from holdfast.api.client import ClusterClient
from holdfast.core.model.errors import PostgresError
from holdfast.features.backup.operations import Repository, open_restored_copy
from holdfast.features.backup.types import StageCallback
from holdfast.features.migrate.check.rules import compare_plans, outline_plan, restore_syntax
from holdfast.features.migrate.check.statement_effects import StatementObserver
from holdfast.features.migrate.check.types import ComparedQuery, PlanFailure, QueryPlan, Rehearsal, RehearsedStatement
from holdfast.features.migrate.session import MigrationSession
from holdfast.features.migrate.types import PREFIX, MigrationLimits
from holdfast.features.monitoring.operations import read_full_texts, read_statements
from holdfast.features.monitoring.types import LIMIT_MAX, StatementStats
from holdfast.postgres.analyze import analyze_as_owners
from holdfast.postgres.explain import PlanUnavailableError, make_plan
from holdfast.postgres.installation import Installation
from holdfast.postgres.isolated_server import IsolatedServer
from holdfast.postgres.session import format_error

_PLANNING_SETTINGS: Final = {
    "statement_timeout": "0",
    "enable_partition_pruning": "off",  # the parameters are null, which would exclude every partition
}


@dataclass(frozen=True, slots=True)
class RehearsalRequest:
    """The statements with their line numbers, the login that runs them, and the top queries with their full texts."""

    statements: Sequence[tuple[int, str]]
    database: str
    user: str
    queries: Sequence[tuple[StatementStats, str]] = ()
    notes: tuple[str, ...] = ()
    options: str = ""
    """The login's connection options, whose search path must prevail over that of the database's owner."""


async def read_top_queries(
    cluster: ClusterClient, database: str
) -> tuple[list[tuple[StatementStats, str]], tuple[str, ...]]:
    """Return those of the cluster's top queries that run in ``database``, and notes on missing statistics.

    Those on the objects of earlier migrations are left out. An unavailable text is empty. Raises `HoldfastError`.
    """
    report = await read_statements(cluster, limit=LIMIT_MAX)
    top = [query for query in report.top if query.database == database]
    texts = await read_full_texts(cluster, top)
    notes = tuple(f"the queries of {node} are not compared: {problem}" for node, problem in report.problems.items())
    queries = [(query, texts.get(query.id, "")) for query in top]
    return [(query, text) for query, text in queries if PREFIX not in (text or query.text)], notes


async def rehearse(
    request: RehearsalRequest,
    repository: Repository,
    installation: Installation,
    work_dir: Path,
    progress: StageCallback,
) -> Rehearsal:
    """Restore the whole archive into ``work_dir``, which is removed afterwards, and run the statements as written.

    Raises `BackupError`, `HostEnvironmentError`, and `PostgresError` if the copy refuses the login.
    """
    async with open_restored_copy(repository, installation, work_dir, progress) as (server, label, last_commit):
        before = [await _plan(server, *query) for query in request.queries]
        try:
            statements = await _run_statements(server, request, progress)
        except psycopg.Error as error:
            raise PostgresError(
                f"could not use the restored database {request.database} as {request.user}: {format_error(error)}. "
                "If either is new, wait until its WAL is archived"
            ) from error
        compared: list[ComparedQuery] = []
        if not any(statement.error for statement in statements):
            for (query, text), earlier in zip(request.queries, before, strict=True):
                compared.append(compare_plans(query, earlier, await _plan(server, query, text)))
    restored_until_ms = round(last_commit.timestamp() * 1000) if last_commit else None
    return Rehearsal(label, restored_until_ms, tuple(statements), tuple(compared), request.notes)


async def _run_statements(
    server: IsolatedServer, request: RehearsalRequest, progress: StageCallback
) -> list[RehearsedStatement]:
    monitor = await server.connect(request.database)
    results = list[RehearsedStatement]()
    dsn = make_conninfo(server.build_dsn(request.database), user=request.user, options=request.options)
    session = MigrationSession(dsn, MigrationLimits(), lambda _message: None)
    try:
        await session.open()
        observer = StatementObserver(session, monitor)
        for index, (line, text) in enumerate(request.statements):
            progress("Running the statements", index / len(request.statements))
            results.append(await observer.run(line, text))
            if results[-1].error:
                return results
        if session.connection.info.transaction_status is not TransactionStatus.IDLE:
            results.append(await observer.run(results[-1].line, "COMMIT"))
        progress("Running the statements", 1)
    finally:
        await session.close()
    # A change of type discards the column's statistics, which autovacuum would soon replace.
    rewritten = [name for result in results for name in result.rewritten_bytes]
    await analyze_as_owners(server.build_dsn(request.database), rewritten)
    return results


async def _plan(server: IsolatedServer, query: StatementStats, text: str) -> QueryPlan | PlanFailure:
    if not text:
        return PlanFailure("its text is missing or too long")
    dsn = server.build_dsn(query.database)
    try:
        plan = await make_plan(dsn, query.user, restore_syntax(text), is_complete=True, settings=_PLANNING_SETTINGS)
    except PlanUnavailableError as error:
        return PlanFailure(str(error), error.server_message)
    return QueryPlan(outline_plan(plan), plan["Total Cost"])
