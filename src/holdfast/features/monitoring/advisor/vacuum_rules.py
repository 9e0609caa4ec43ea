"""Advice on wraparound, vacuuming, statistics and bloat (PostgreSQL manual, "Routine Vacuuming")."""

import math
from collections import defaultdict
from collections.abc import Iterator
from dataclasses import replace
from operator import attrgetter
from typing import Final

from holdfast.core.model.findings import Finding, Severity
from holdfast.core.model.formatting import format_bytes, format_period
from holdfast.core.model.quoting import format_name, quote_identifier, quote_literal
from holdfast.features.monitoring.advisor.facts import (
    LOCK_TIMEOUT_SQL,
    Check,
    ClusterFacts,
    Relation,
    Table,
    XminHolder,
)

AGE_MAX: Final = 1_500_000_000
"""Age that is reported whatever the settings are. PostgreSQL refuses to assign IDs at about 2.1 billion."""
TABLES_MAX: Final = 20
SEQUENCE_USED_MAX: Final = 0.75
ROWS_MIN: Final = 100_000
"""Dead, changed or unanalyzed rows below which a table is not reported."""
HOLDER_AGE_MAX: Final = 10_000_000
HOLDER_DURATION_MAX_S: Final = 3600
BLOAT_BYTES_MIN: Final = 32 * 1024**2
TABLE_BLOAT_MAX: Final = 0.5
INDEX_BLOAT_MAX: Final = 0.6
"""Higher than for tables, because page splits alone can leave a B-tree half empty."""


def check_wraparound(facts: ClusterFacts) -> Iterator[Finding]:
    """Report databases at twice the age at which autovacuum starts to freeze them."""
    server = facts.server
    for check, noun, get_age, setting in (
        (Check.XID_WRAPAROUND, "transaction", attrgetter("xid_age"), server.freeze_max_age),
        (Check.MULTIXACT_WRAPAROUND, "multixact", attrgetter("multixact_age"), server.multixact_freeze_max_age),
    ):
        for database in server.databases:
            if (age := get_age(database)) < min(2 * setting, AGE_MAX):
                continue
            evidence = (
                f"its oldest {noun} ID is {age:,} IDs old ({age / 2**31:.1%} of the age at which writes stop), and "
                f"autovacuum should have frozen it at {setting:,}{_name_oldest_holder(facts)}"
            )
            subject = format_name(database.name)
            severity = Severity.ERROR if age >= AGE_MAX else Severity.WARNING
            hint = "End whatever holds back the xmin horizon first. VACUUM blocks neither reads nor writes."
            if not database.allows_connections:
                hint = "The database refuses connections, so only autovacuum can freeze it. See what delays autovacuum."
                yield check.describe(
                    None, subject, evidence, hint, ("SELECT * FROM pg_stat_progress_vacuum",), severity=severity
                )
                continue
            tables = sorted(facts.databases[database.name].tables, key=get_age, reverse=True)
            old = [f"VACUUM (FREEZE) {t.quoted}" for t in tables if get_age(t) >= min(setting, AGE_MAX)]
            if tables and not old:
                hint = "No permanent table is that old. End the sessions that have old temporary tables."
            sql = old if 0 < len(old) <= TABLES_MAX else ["VACUUM (FREEZE)"]
            yield check.describe(database.name, subject, evidence, hint, tuple(sql), severity=severity)


def check_sequences(facts: ClusterFacts) -> Iterator[Finding]:
    for database in facts.databases.values():
        for sequence in database.sequences:
            sign = 1 if sequence.limit > sequence.origin else -1
            origin = sign * sequence.origin
            needed = (sign * sequence.last - origin) / SEQUENCE_USED_MAX + origin
            narrow = [column for column in sequence.columns if column[3] <= needed]
            if not narrow and sign * sequence.limit > needed:
                continue
            limit = sign * min([sign * sequence.limit, *(column[3] for column in narrow)])
            sql = [
                f"ALTER TABLE {quote_identifier(schema, table)} ALTER COLUMN {quote_identifier(name)} TYPE bigint"
                for schema, table, name, _ in narrow
            ]
            bound = "NO MAXVALUE" if sign > 0 else "NO MINVALUE"
            sql.append(f"ALTER SEQUENCE {quote_identifier(sequence.schema, sequence.name)} AS bigint {bound}")
            evidence = f"it has reached {sequence.last:,}, and inserts fail after {limit:,}"
            hint = "Raise the limit, if the application can store larger values."
            if narrow:
                evidence += f"; too narrow: {', '.join(format_name(*column[:3]) for column in narrow)}"
                hint = (
                    "ALTER TABLE rewrites the table and blocks all access to it meanwhile; for a large table, fill a "
                    "new bigint column in batches instead. Also widen columns that store it without a foreign key."
                )
            subject = format_name(sequence.schema, sequence.name)
            yield Check.SEQUENCE_LIMIT.describe(database.name, subject, evidence, hint, (LOCK_TIMEOUT_SQL, *sql))


def check_xmin_horizon(facts: ClusterFacts) -> Iterator[Finding]:
    for holder in facts.server.holders:
        # A transaction is to blame if a table still has its debt after a VACUUM that ran during that transaction.
        blocked = [
            table.label
            for database in facts.databases.values()
            if holder.database in (None, database.name)
            for table in database.tables
            if _has_debt(table) and table.vacuumed_s_ago is not None and (table.is_system or not holder.is_catalog_only)
            if (holder.xid_age >= ROWS_MIN if holder.age_s is None else holder.age_s > table.vacuumed_s_ago)
        ]
        is_old = holder.xid_age >= min(HOLDER_AGE_MAX, facts.server.freeze_max_age)
        if blocked or is_old or (holder.age_s or 0) >= HOLDER_DURATION_MAX_S:
            evidence = f"VACUUM must keep the rows that the last {holder.xid_age:,} transactions deleted or updated"
            evidence += " in the system catalogs" if holder.is_catalog_only else ""
            evidence += f"; begun {format_period(holder.age_s)} ago" if holder.age_s else ""
            evidence += f" by {format_name(holder.user)}" if holder.user and holder.age_s else ""
            evidence += f"; affected: {', '.join(blocked[:3])}" if blocked else ""
            subject = f"{holder.kind} {format_name(holder.name)}"
            yield _add_release(Check.XMIN_HORIZON.describe(holder.database, subject, evidence, ""), holder, facts)


def _add_release(advice: Finding, holder: XminHolder, facts: ClusterFacts) -> Finding:
    if holder.kind == "prepared transaction":
        hint = "Ask its transaction manager first: if the other participants committed, use COMMIT PREPARED instead."
        return replace(advice, hint=hint, sql=(f"ROLLBACK PREPARED {quote_literal(holder.name)}",))
    if holder.kind == "replication slot":
        hint = "Make its consumer catch up. Drop the slot only if the consumer is gone or can be resynchronized."
        return replace(advice, hint=hint, sql=(f"SELECT pg_drop_replication_slot({quote_literal(holder.name)})",))
    hint = "Have the client end its transaction. Terminating the session rolls the transaction back."
    node = None
    if holder.kind == "standby feedback":
        sessions = [
            (session, name)
            for name, server in facts.servers.items()
            for session in server.holders
            if server.is_standby and session.kind == "session" and 2 * session.xid_age >= holder.xid_age
        ]
        if not sessions:
            hint = "The standby is down, lags, or runs a long query. Repair or remove it, or end that query."
            return replace(advice, hint=hint, commands=("holdfast status",))
        holder, node = max(sessions, key=lambda found: found[0].xid_age)
        hint = f"Session {holder.name} on {node} has the oldest snapshot. {hint}"
    start = "" if holder.started_at is None else f" AND xact_start = {quote_literal(holder.started_at)}"
    sql = f"SELECT pg_terminate_backend(pid) FROM pg_stat_activity WHERE pid = {holder.name}{start}"
    return replace(advice, hint=hint, sql=(sql,), sql_node=node)


def _name_oldest_holder(facts: ClusterFacts) -> str:
    for oldest in facts.server.holders[:1]:
        return f"; the xmin horizon is {oldest.xid_age:,} transactions old ({oldest.kind} {format_name(oldest.name)})"
    return ""


def _has_debt(table: Table) -> bool:
    return table.dead_rows >= max(ROWS_MIN, 2 * table.vacuum_threshold)


def check_vacuum(facts: ClusterFacts) -> Iterator[Finding]:
    if not facts.server.is_autovacuum_on:
        yield Check.AUTOVACUUM_DISABLED.describe(
            None,
            facts.primary,
            "autovacuum or track_counts is off",
            "Also remove any value that ALTER SYSTEM or postgres.parameters sets on a node.",
            commands=("holdfast config set autovacuum=on track_counts=on",),
        )
    for database in facts.databases.values():
        for table in database.tables:
            if not table.is_autovacuumed and not table.is_system:
                yield Check.AUTOVACUUM_DISABLED.describe(
                    database.name,
                    table.label,
                    f"autovacuum_enabled is off, and the table has {table.dead_rows:,} dead rows",
                    "Keep the setting only if a job vacuums and analyzes the table.",
                    (f"ALTER TABLE {table.quoted} RESET (autovacuum_enabled)",),
                    severity=Severity.NOTICE,
                )
            if _has_debt(table):
                yield Check.VACUUM_DEBT.describe(
                    database.name,
                    table.label,
                    f"it has {table.dead_rows:,} dead rows, and autovacuum starts at {table.vacuum_threshold:,.0f}; "
                    f"last vacuumed: {_format_ago(table.vacuumed_s_ago)}{_name_oldest_holder(facts)}",
                    "VACUUM blocks neither reads nor writes. If this recurs, raise autovacuum_vacuum_cost_limit.",
                    (f"VACUUM (TRUNCATE false) {table.quoted}",),
                )


def check_statistics(facts: ClusterFacts) -> Iterator[Finding]:
    for database in facts.databases.values():
        partition_rows: dict[int, float] = defaultdict(float)
        for table in database.tables:
            partition_rows[table.root_oid] += 0 if table.is_partitioned else table.rows
        for table in (table for table in database.tables if not table.is_system):
            # Autovacuum gets time to act, also because rows that were loaded just before ANALYZE can count as changed.
            is_overdue = (
                not (facts.server.is_autovacuum_on and table.is_autovacuumed)
                or table.analyzed_s_ago is None
                or table.analyzed_s_ago > max(600, 10 * facts.server.naptime_s)
            )
            rows = max(table.rows, partition_rows[table.oid])
            if is_overdue and table.changed_rows >= max(ROWS_MIN, 2 * table.analyze_threshold):
                evidence = f"{table.changed_rows:,} rows have changed since the last ANALYZE"
                evidence += (
                    f" ({_format_ago(table.analyzed_s_ago)}); autovacuum starts at {table.analyze_threshold:,.0f}"
                )
            elif not table.has_statistics and rows >= ROWS_MIN:
                evidence = f"it has about {rows:,.0f} rows, and no statistics"
            else:
                continue
            hint = "ANALYZE blocks neither reads nor writes."
            hint += " Schedule it, because autovacuum does not analyze partitioned tables." * table.is_partitioned
            yield Check.STALE_STATISTICS.describe(
                database.name, table.label, evidence, hint, (f"ANALYZE {table.quoted}",)
            )


def _format_ago(seconds: float | None) -> str:
    return "not recorded" if seconds is None else f"{format_period(seconds)} ago"


def check_bloat(facts: ClusterFacts) -> Iterator[Finding]:
    for database in facts.databases.values():
        # TOAST tables and some catalogs have no column statistics.
        tables = [t for t in database.tables if not t.is_system or t.width_bytes is not None]
        for relation in (*tables, *(i for i in database.indexes if i.method == "btree" and i.is_valid)):
            is_table = isinstance(relation, Table)
            size_bytes = relation.size_bytes
            check = Check.TABLE_BLOAT if is_table else Check.INDEX_BLOAT
            if size_bytes < BLOAT_BYTES_MIN:
                continue
            if relation.width_bytes is None and relation.rows > 0:
                subject = f"{format_name(database.name)}.{relation.label}"
                yield check.describe_failure(subject, "a column has no statistics: run ANALYZE on the table")
                continue
            needed_bytes = _estimate_size_bytes(relation, 24 if is_table else 8, facts.server.block_bytes)
            ratio_max = TABLE_BLOAT_MAX if is_table else INDEX_BLOAT_MAX
            if size_bytes - needed_bytes < max(BLOAT_BYTES_MIN, ratio_max * size_bytes):
                continue
            evidence = (
                f"it occupies {format_bytes(size_bytes)}, but its {relation.rows:,.0f} rows need an estimated "
                f"{format_bytes(needed_bytes)}"
            )
            hint = "The rebuild blocks neither reads nor writes, and needs space for the new index."
            sql: tuple[str, ...] = (f"REINDEX INDEX CONCURRENTLY {relation.quoted}",)
            if is_table:
                hint = (
                    "New rows reuse the space after VACUUM. VACUUM FULL releases it, but blocks all access to the "
                    "table while it runs, also on standbys: use a maintenance window, or pg_repack."
                )
                sql = LOCK_TIMEOUT_SQL, f"VACUUM (FULL, ANALYZE) {relation.quoted}"
            yield check.describe(database.name, relation.label, evidence, hint, sql)


def _estimate_size_bytes(relation: Relation, header_bytes: int, block_bytes: int) -> int:
    """Estimate the size after a rebuild (manual, "Database Page Layout"). Deduplication can only make it smaller."""
    row_bytes = 4 + header_bytes + 8 * math.ceil((relation.width_bytes or 0) / 8)
    rows_per_page = max(1, (block_bytes * relation.fillfactor // 100 - 40) // row_bytes)
    return math.ceil(relation.rows / rows_per_page) * block_bytes
