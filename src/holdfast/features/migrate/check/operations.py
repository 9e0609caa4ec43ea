"""The operator's function that checks a migration file."""

from collections.abc import Awaitable, Callable
from dataclasses import replace

from holdfast.core.model.errors import HostEnvironmentError
from holdfast.features.migrate.check.rehearsal import RehearsalRequest, read_top_queries
from holdfast.features.migrate.check.rules import find_handling
from holdfast.features.migrate.check.squawk import lint
from holdfast.features.migrate.check.types import CheckReport, Rehearsal
from holdfast.features.migrate.operations import MigrationTarget, open_migration
from holdfast.features.migrate.statements import read_transactions, split_script
from holdfast.features.migrate.types import MigrationRefusedError, MigrationState


async def check_migration(
    target: MigrationTarget,
    name: str,
    script: str,
    *,
    single_transaction: bool = False,
    rehearse: Callable[[RehearsalRequest], Awaitable[Rehearsal]] | None = None,
) -> CheckReport:
    """Lint and plan a file without changing the cluster, and pass it to ``rehearse``. Raises `HoldfastError`.

    A file that the preflight refuses is rehearsed too, unless it has statements that no plan could support.
    """
    statements = None
    async with open_migration(replace(target, dry_run=True)) as migration:
        login = migration.session.connection.info
        user = login.user
        options = login.options
        try:
            report = CheckReport(tuple(await lint(script, login.server_version // 10000)), None, None, None)
        except HostEnvironmentError as error:
            report = CheckReport((), str(error), None, None)
        try:
            read_transactions(script, single_transaction=single_transaction)
            statements = split_script("BEGIN" if single_transaction else "") + split_script(script)
            result = await migration.run(name, script, single_transaction=single_transaction)
        except MigrationRefusedError as error:
            report = replace(report, refusal=str(error))
        else:
            if result.state is MigrationState.ALREADY_APPLIED:
                return CheckReport((), None, (), None, is_applied=True)
            handled = (replace(item, handling=find_handling(item, result.steps)) for item in report.advice)
            report = replace(report, plan=result.steps, advice=tuple(handled))
    if rehearse is None or statements is None:
        return report
    texts = [(statement.line, statement.text) for statement in statements]
    queries = await read_top_queries(target.cluster, migration.database)
    request = RehearsalRequest(texts, migration.database, user, *queries, options=options)
    return replace(report, rehearsal=await rehearse(request))
