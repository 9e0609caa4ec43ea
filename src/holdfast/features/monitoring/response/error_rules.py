"""Findings about the errors that clients receive. The rules are explained in docs/internals/first-response.md."""

from collections import defaultdict
from collections.abc import Iterator, Mapping, Sequence
from dataclasses import replace
from typing import Final

from holdfast.core.model.client_errors import (
    BASELINE_FACTOR,
    LONG_WINDOW_S,
    OTHER,
    ClientErrors,
    ErrorCount,
    TransactionCount,
    get_tolerated_share,
)
from holdfast.core.model.finding_codes import SERVER_LOG_COMMAND
from holdfast.core.model.findings import Finding, Severity

FAILURES_MIN: Final = 10
OUTAGE_FAILURES_MIN: Final = 50
"""Failures in `LONG_WINDOW_S` below which even a share of 100 % may be one user's mistakes on an idle cluster."""
OUTAGE_SHARE_MIN: Final = 0.1
FINDINGS_MAX: Final = 10
_SERVER_FAULTS: Final = ("53100", "53200", "58", "F0", "XX")
"""Errors that are not the application's, and are serious at any share."""
_STATISTICS_DELAY_S: Final = 10
"""Time for which a backend may keep its row counts to itself."""
_AFTER_WRITING: Final = ("23503", "23505", "23P01")
"""Violations that PostgreSQL detects after it has written and counted the row."""
_INTERRUPTIONS: Final = ("08", "57", "55P03", "53300", "53400", "40001", "VC")
"""Errors that are usually the effect of a lock, an overload or a failover."""

_LOG_HINT: Final = f"The message can contain data, so read it on the server's host with {SERVER_LOG_COMMAND}."
_SCHEMA_HINT: Final = "Compare the application's release with the last migration, and check search_path."
_KEY_HINT: Final = "If this is a key, widen it to bigint; `holdfast check tuning` shows the statements."
_MEANINGS: Final = {
    "08": ("the connection failed", "See `holdfast incident events` and `journalctl -u holdfast-proxy`."),
    "0A": ("a feature is not supported", _LOG_HINT),
    "22": ("a value is invalid", _LOG_HINT),
    "22001": ("a value is too long for its column", _SCHEMA_HINT),
    "22003": ("a number is out of range for its type", _KEY_HINT),
    "2200H": ("a sequence has reached its limit", _KEY_HINT),
    "22012": ("division by zero", _LOG_HINT),
    "23": ("a constraint is violated", _SCHEMA_HINT),
    "23502": ("a not-null constraint is violated", "Look for a new column without a default."),
    "23503": ("a foreign key is violated", "Look for a new constraint, or for missing rows in the referenced table."),
    "23505": ("a unique constraint is violated", "Look for a new index, or a sequence that is behind its column."),
    "23514": ("a check constraint is violated, or a row has no partition", "Check the constraints and partitions."),
    "25": ("the transaction's state is invalid", _LOG_HINT),
    "25006": (
        "the transaction is read-only",
        "Reset default_transaction_read_only for the database, role or server (\\drds in psql), and reconnect. "
        "Check that the client uses the read-write port.",
    ),
    "25P03": ("the session was idle in a transaction for too long", "Make the application end its transactions."),
    "26": ("a prepared statement does not exist", _LOG_HINT),
    "28": (
        "the client is not authorized",
        "Check pg_hba.conf, TLS and the role's LOGIN; see `journalctl -u holdfast-proxy`.",
    ),
    "28P01": (
        "password authentication failed",
        "Check the client's password, and the role's LOGIN and VALID UNTIL. "
        "`journalctl -u holdfast-proxy` names the client.",
    ),
    "3D": ("the database does not exist", "Correct the client's connection string, or the database's name."),
    "3F": ("a schema does not exist", _SCHEMA_HINT),
    "40001": ("serialization failure", "Look for rows that many transactions update, or for recovery conflicts."),
    "40P01": ("deadlock detected", "Lock rows in the same order. The server log has the statements."),
    "42": ("the statement is invalid", _SCHEMA_HINT),
    "42501": ("permission denied", "Grant the missing privilege, and check the row security policies."),
    "42601": ("syntax error", _LOG_HINT),
    "42703": ("a column does not exist", _SCHEMA_HINT),
    "42883": ("a function or operator does not exist", _SCHEMA_HINT),
    "42P01": ("a table does not exist", _SCHEMA_HINT),
    "53100": ("the disk is full", "Free space or enlarge the volume."),
    "53200": ("out of memory", "Check work_mem and max_locks_per_transaction."),
    "53300": (
        "too many connections or queued statements",
        "Check the CONNECTION LIMIT of the role and database, proxy.max_client_conn and the traffic classes.",
    ),
    "53400": ("a configured limit is exceeded", "Check temp_file_limit, the traffic classes and the quarantine."),
    "54": ("a limit of PostgreSQL is exceeded", _LOG_HINT),
    "55": ("an object is not in the required state", _LOG_HINT),
    "55P03": ("a lock is not available", "Find the transaction that holds the lock, and check lock_timeout."),
    "57": ("the session was terminated, or no server was available", "See `holdfast incident events`."),
    "57014": ("the statement timed out or was canceled", "Look for a lock or slow plan, and check statement_timeout."),
    "58": ("the server could not access a file", f"On its host, run `journalctl -k` and {SERVER_LOG_COMMAND}."),
    "P0": ("a function or trigger raised an exception", _LOG_HINT),
    "XX": ("internal error or corrupt data", f"See `holdfast manual admin/consistency`. {_LOG_HINT}"),
}
"""The meaning and the remedy, by SQLSTATE or its class."""


def diagnose_errors(proxies: Sequence[ClientErrors], written_rows: Mapping[str, int]) -> list[Finding]:
    """Return at most `FINDINGS_MAX` findings, serious and frequent errors first.

    ``written_rows`` has the rows that each database has changed in at least the last minute, where that is known.
    """
    findings = []
    for errors in sorted(_add_errors(proxies), key=lambda errors: -errors.recent):
        counts = [proxy.transactions.get(errors.database, TransactionCount()) for proxy in proxies]
        transactions = TransactionCount(sum(c.recent for c in counts), sum(c.baseline for c in counts))
        if (finding := _judge(errors, transactions, written_rows.get(errors.database))) is not None:
            findings.append(finding)
    return sorted(findings, key=lambda finding: not finding.is_serious)[:FINDINGS_MAX]


def escalate_overflows(findings: Sequence[Finding]) -> list[Finding]:
    """Make a key near its limit serious, and thus the first finding, while values overflow in its database."""
    databases = {finding.database for finding in findings if finding.subject in ("SQLSTATE 2200H", "SQLSTATE 22003")}
    return [
        replace(f, severity=Severity.ERROR) if f.code == "sequence_limit" and f.database in databases else f
        for f in findings
    ]


def _add_errors(proxies: Sequence[ClientErrors]) -> Iterator[ErrorCount]:
    groups = defaultdict(list)
    for proxy in proxies:
        for errors in proxy.errors:
            groups[errors.database, errors.sqlstate, errors.is_login].append(errors)
    for group in groups.values():
        yield replace(
            max(group, key=lambda errors: errors.recent),
            recent=sum(errors.recent for errors in group),
            earlier=sum(errors.earlier for errors in group),
            age_s=max(errors.age_s for errors in group),
            baseline=sum(errors.baseline for errors in group),
        )


def _judge(errors: ErrorCount, transactions: TransactionCount, written_rows: int | None) -> Finding | None:
    if errors.recent < 2 or errors.recent + errors.earlier < FAILURES_MIN:
        return None
    is_frequent = errors.recent >= FAILURES_MIN
    is_sustained = is_frequent and errors.recent + errors.earlier >= OUTAGE_FAILURES_MIN
    evidence = [f"{errors.recent + errors.earlier:,} failed in the last {LONG_WINDOW_S // 60} minutes."]
    if errors.is_login:
        # Any host that reaches the port can fail to log in, so an unknown client must not make the cluster unhealthy.
        return _describe(errors, evidence, is_serious=is_sustained and bool(errors.example))

    total = max(transactions.recent, errors.recent)
    share = errors.recent / total
    tolerated = get_tolerated_share(errors.sqlstate)
    baseline = "there is no baseline yet"
    if transactions.baseline:
        usual_share = errors.baseline / transactions.baseline
        baseline = f"the baseline is {usual_share:.2%}"
        if is_frequent and share >= BASELINE_FACTOR * usual_share:
            tolerated /= BASELINE_FACTOR
    evidence.append(f"{share:.2%} of the last minute's {total:,} transactions failed; {baseline}.")
    if (write_share := _estimate_write_share(errors, written_rows)) > share:
        share = write_share
        evidence.append(f"About {share:.0%} of the writes failed.")
    if share < tolerated:
        return None
    if errors.sqlstate.startswith(_SERVER_FAULTS):
        return _describe(errors, evidence, is_serious=is_frequent)
    outage_share = 0.5 if errors.sqlstate.startswith(_INTERRUPTIONS) else OUTAGE_SHARE_MIN
    return _describe(errors, evidence, is_serious=is_sustained and share >= outage_share)


def _estimate_write_share(errors: ErrorCount, written_rows: int | None) -> float:
    """Compare failed writes with changed rows, so that successful reads cannot hide them."""
    is_write = errors.is_write or errors.sqlstate.startswith("23")
    if not is_write or written_rows is None or errors.age_s < _STATISTICS_DELAY_S:
        return 0.0
    attempts = written_rows if errors.sqlstate in _AFTER_WRITING else written_rows + errors.recent
    return errors.recent / max(attempts, errors.recent)


def _describe(errors: ErrorCount, evidence: Sequence[str], *, is_serious: bool) -> Finding:
    sqlstate = errors.sqlstate
    code = "logins_failing" if errors.is_login else "statements_failing"
    if sqlstate.startswith(_INTERRUPTIONS):
        code = "clients_interrupted"
    meaning, hint = _MEANINGS.get(sqlstate) or _MEANINGS.get(sqlstate[:2], ("", _LOG_HINT))
    message = f"{errors.recent:,} {'logins' if errors.is_login else 'transactions'} failed in the last minute"
    example = [f"For example, {errors.example}"] if errors.example else []
    return Finding(
        code,
        Severity.ERROR if is_serious else Severity.WARNING,
        f"{message}: {meaning}" if meaning else message,
        "\n".join((*example, *evidence)),
        hint,
        subject=f"SQLSTATE {sqlstate}",
        database=None if errors.database == OTHER else errors.database,
    )
