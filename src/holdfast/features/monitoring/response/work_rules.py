"""Findings about work that spills to disk or was left unfinished."""

from collections.abc import Iterable, Iterator
from typing import Final

from holdfast.api.procedure.rules import describe_commands
from holdfast.api.procedure.types import ProcedureState, ProcedureStatus
from holdfast.core.model.findings import Finding, Severity
from holdfast.core.model.formatting import format_bytes, format_period
from holdfast.core.model.quoting import format_name, quote_literal
from holdfast.features.monitoring.response.types import ServerEvidence

SPILL_BYTES_MIN: Final = 100 * 1024**2
"""Temporary files that a database has written in about a minute."""
OPEN_SPILL_BYTES_MIN: Final = 1024**3
PREPARED_AGE_MIN_S: Final = 60
_BLOCKED_MS: Final = 1000
_MAINTENANCE: Final = ("create index", "create unique index", "reindex", "alter table", "cluster", "vacuum")
"""Commands that are expected to sort on disk."""


def diagnose_spills(node: str, server: ServerEvidence) -> Iterator[Finding]:
    for usage in sorted(server.usage, key=lambda usage: -usage.temp_bytes)[:3]:
        if usage.temp_bytes >= SPILL_BYTES_MIN and not usage.spilling_statement.startswith(_MAINTENANCE):
            size = format_bytes(usage.temp_bytes)
            message = f"statements spilled {size} to temporary files in the last {format_period(usage.period_s)}"
            detail = usage.spilling_statement and f"The largest part: {usage.spilling_statement}"
            yield Finding("temp_file_spill", Severity.WARNING, message, detail, subject=node, database=usage.database)
    if server.space.temp_bytes >= OPEN_SPILL_BYTES_MIN:  # the statistics count a file only when it is deleted
        message = f"running statements have spilled {format_bytes(server.space.temp_bytes)} to temporary files"
        yield Finding("temp_file_spill", Severity.WARNING, message, subject=node)


def diagnose_prepared(server: ServerEvidence) -> Iterator[Finding]:
    """Report old prepared transactions, and those that sessions may be waiting for."""
    # pg_blocking_pids() returns zero for every prepared transaction.
    blocked_ms = max((session.blocked_ms for session in server.sessions if 0 in session.blocked_by), default=0)
    for transaction in server.prepared:
        may_block = min(blocked_ms, 1000 * transaction.age_s) >= _BLOCKED_MS
        if may_block or transaction.age_s >= PREPARED_AGE_MIN_S:
            detail = f"Its owner is {format_name(transaction.owner)}. It keeps its locks, and holds back VACUUM."
            yield Finding(
                "prepared_transaction",
                Severity.ERROR if may_block else Severity.WARNING,
                f"a prepared transaction has not been committed or rolled back for {format_period(transaction.age_s)}",
                detail + (" Sessions are waiting for a prepared transaction." if may_block else ""),
                subject=f"transaction {transaction.xid}",
                database=transaction.database,
                sql=(f"ROLLBACK PREPARED {quote_literal(transaction.gid)}",),
            )


def diagnose_procedures(procedures: Iterable[ProcedureStatus]) -> Iterator[Finding]:
    """Report procedures that no command runs. The step and the error are omitted, because they can contain values."""
    for procedure in procedures:
        if procedure.state in (ProcedureState.INTERRUPTED, ProcedureState.FAILED):
            verb = "has failed" if procedure.state is ProcedureState.FAILED else "was interrupted"
            yield Finding(
                "procedure_interrupted",
                Severity.WARNING,
                f"{procedure.title} {verb}, and is unfinished",
                "`holdfast cluster procedure list` shows its last step.",
                f"{describe_commands(procedure)}.",
                subject=f"{procedure.kind} {procedure.name}".rstrip(),
            )
