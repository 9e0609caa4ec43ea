"""The operator's function that checks a migration file."""

from __future__ import annotations

import contextlib
from collections.abc import Awaitable, Callable
from dataclasses import replace

from holdfast.migrate.check.rehearsal import RehearsalRequest, read_top_queries
from holdfast.migrate.check.rules import find_handling
from holdfast.migrate.check.squawk import lint
from holdfast.migrate.check.types import Advice, CheckReport, Rehearsal
from holdfast.migrate.execution import translate_errors
from holdfast.migrate.operations import MigrationTarget, open_migration
from holdfast.migrate.session import MigrationSession
from holdfast.migrate.statements import read_statements, split_script
from holdfast.migrate.types import MigrationRefusedError, MigrationState
from holdfast.model.errors import HostEnvironmentError

_LOGIN_QUERY = "SELECT current_database(), session_user, current_setting('server_version_num')::int / 10000"


async def check_migration(
    target: MigrationTarget, name: str, script: str, *, contract: bool = False,
    rehearse: Callable[[RehearsalRequest], Awaitable[Rehearsal]] | None = None,
) -> CheckReport:  # fmt: skip
    """Lint and plan a file without changing the cluster, and pass it to ``rehearse``. Raises `HoldfastError`.

    A file that the preflight refuses is rehearsed too, unless it has statements that no plan could support.
    """
    session = MigrationSession(target.dsn, target.limits, target.progress)
    async with contextlib.AsyncExitStack() as stack:
        stack.push_async_callback(session.close)
        await session.open()
        with translate_errors("check the migration"):
            ((database, user, major),) = await session.read(_LOGIN_QUERY)
    advice, lint_error = list[Advice](), None
    try:
        advice = await lint(script, major)
    except HostEnvironmentError as error:
        lint_error = str(error)
    report, statements = CheckReport(tuple(advice), lint_error, None, None), None
    try:
        statements = read_statements(script)
        async with open_migration(replace(target, dry_run=True)) as migration:
            result = await migration.run(name, script, contract=contract)
    except MigrationRefusedError as error:
        report = replace(report, refusal=str(error))
    else:
        assert result.plan is not None
        if result.state is MigrationState.ALREADY_APPLIED:
            return CheckReport((), None, result.plan, None, is_applied=True)
        handled = (replace(item, handling=find_handling(item, statements, result.plan)) for item in advice)
        report = replace(report, plan=result.plan, advice=tuple(handled))
    if rehearse is None or statements is None:
        return report
    texts = [(statement.line, str(statement.sql)) for statement in split_script(script)]
    request = RehearsalRequest(texts, database, user, *await read_top_queries(target.cluster, database))
    return replace(report, rehearsal=await rehearse(request))
