"""Advice on memory, write contention and the limits of one table and one node."""

import math
from collections import Counter, defaultdict
from collections.abc import Iterator
from typing import Final

from holdfast.core.model.findings import Finding, Severity
from holdfast.core.model.formatting import format_bytes
from holdfast.core.model.quoting import format_name, quote_regclass
from holdfast.core.model.sizing import size_shared_buffers_mib
from holdfast.features.monitoring.advisor.facts import Check, ClusterFacts

HIT_RATIO_MIN: Final = 0.95
BLOCKS_READ_MIN: Final = 1_000_000
"""Reads below which the hit ratio mostly reflects loading and a cold cache."""
CHECKPOINTS_MIN: Final = 10
ROW_WAITERS_MIN: Final = 2
WRITERS_MIN: Final = 4
PARTITION_BYTES: Final = 100 * 1024**3
SHARD_BYTES: Final = 4 * 1024**4

_MIB: Final = 1024**2
_FEWER_WRITES: Final = (
    "Write several rows per transaction, accumulate counters in the application and write them periodically, and drop "
    "unused indexes. Data that can be recomputed can go into unlogged tables, which are empty after every failover or "
    "switchover and cannot be read on standbys."
)


def _sum_data_bytes(facts: ClusterFacts) -> int:
    return sum(r.size_bytes for database in facts.databases.values() for r in (*database.tables, *database.indexes))


def check_shared_buffers(facts: ClusterFacts) -> Iterator[Finding]:
    data_bytes = _sum_data_bytes(facts)
    memory_bytes = min(server.memory_bytes for server in facts.servers.values())
    target_mib = min(size_shared_buffers_mib(memory_bytes), math.ceil(data_bytes * 1.25 / _MIB))
    for node, server in facts.servers.items():
        hit_ratio = server.blocks_hit / max(1, server.blocks_hit + server.blocks_read)
        reads_min = max(BLOCKS_READ_MIN, 10 * server.shared_buffers_bytes // server.block_bytes)
        if hit_ratio >= HIT_RATIO_MIN or server.blocks_read < reads_min or data_bytes <= server.shared_buffers_bytes:
            continue
        evidence = (
            f"the cache hit ratio is {hit_ratio:.1%} after {server.blocks_read:,} block reads; shared_buffers is "
            f"{format_bytes(server.shared_buffers_bytes)} for {format_bytes(data_bytes)} of data, and the smallest "
            f"node has {format_bytes(memory_bytes)} of memory"
        )
        if target_mib * _MIB >= 1.5 * server.shared_buffers_bytes:
            hint = "The new value is at most a quarter of that memory. The rolling restart includes a switchover."
            commands = f"holdfast config set shared_buffers={target_mib}MB", "holdfast restart --rolling"
            yield Check.SHARED_BUFFERS.describe(None, node, evidence, hint, commands=commands)
        elif data_bytes > memory_bytes:
            hint = "A larger value is unlikely to help. Make the statements read less, or add memory."
            command = "holdfast manual admin/advice"
            yield Check.SHARED_BUFFERS.describe(
                None, node, evidence, hint, commands=(command,), severity=Severity.NOTICE
            )


def check_hot_rows(facts: ClusterFacts) -> Iterator[Finding]:
    """Report tables with a queue for row locks that keeps moving, unlike one behind a single long transaction."""
    waiters = [writer for sample in facts.samples for writer in sample if writer.state == "row lock"]
    awaited = Counter((writer.database, writer.awaited_table) for writer in waiters)
    waits: dict[tuple[str, int], list[str]] = defaultdict(list)
    for writer in waiters:
        # If the awaited table is not shown, it is probably the one that the other sessions wait for.
        count, likely = max(((awaited[writer.database, oid], oid) for oid in writer.locked_tables), default=(0, 0))
        if count:
            waits[writer.database, writer.awaited_table or likely].append(writer.statement)
    for database in facts.databases.values():
        for table in database.tables:
            statements = waits.get((database.name, table.oid), [])
            mean = len(statements) / max(1, len(facts.samples))
            if mean >= ROW_WAITERS_MIN and len(set(statements)) >= 2 * mean:
                yield Check.HOT_ROWS.describe(
                    database.name,
                    table.label,
                    f"on average {mean:.1f} sessions waited for its rows in {len(facts.samples)} samples; it has "
                    f"about {table.rows:,.0f} rows and {table.updates:,} recorded updates",
                    "Update such a row last in its transaction, spread a counter over several rows, or insert the "
                    "increments and add them up periodically (write-behind). For a queue, use SKIP LOCKED.",
                    commands=("holdfast traffic activity",),
                )


def check_checkpoints(facts: ClusterFacts) -> Iterator[Finding]:
    """Report checkpoints that the WAL volume forces. Those that backups and failovers request follow little WAL."""
    server = facts.server
    requested = server.requested_checkpoints
    timed = server.timed_checkpoints
    if requested >= max(CHECKPOINTS_MIN, timed) and server.wal_bytes / (requested + timed) >= server.max_wal_bytes / 4:
        yield Check.CHECKPOINTS.describe(
            None,
            facts.primary,
            f"{requested:,} of {requested + timed:,} checkpoints came early, during {format_bytes(server.wal_bytes)} "
            f"of WAL with a max_wal_size of {format_bytes(server.max_wal_bytes)}; each causes full-page writes",
            "Every node needs that much space for WAL, and crash recovery takes longer.",
            commands=(f"holdfast config set max_wal_size={4 * server.max_wal_bytes // _MIB}MB",),
        )


def check_write_headroom(facts: ClusterFacts) -> Iterator[Finding]:
    states = Counter(writer.state for sample in facts.samples for writer in sample)
    samples = max(1, len(facts.samples))
    waiting = states["wal"] / samples
    running = states["running"] / samples
    cpus = facts.server.cpus
    tables = [(t.writes, f"{format_name(d.name)}.{t.label}") for d in facts.databases.values() for t in d.tables]
    busiest = f"; most rows were written to {max(tables)[1]}" if tables else ""
    commands = ("holdfast manual admin/advice",)
    if waiting >= WRITERS_MIN and 2 * states["wal"] >= states.total():
        evidence = (
            f"on average {waiting:.1f} of {states.total() / samples:.1f} writing sessions waited for the WAL to be "
            f"flushed or replicated in {samples} samples{busiest}"
        )
        yield Check.WRITE_HEADROOM.describe(
            None, facts.primary, evidence, _FEWER_WRITES, commands=commands, severity=Severity.NOTICE
        )
    reasons = []
    if running >= max(WRITERS_MIN, cpus):
        reasons.append(f"on average {running:.1f} writing sessions needed one of {cpus:g} CPUs in {samples} samples")
    if (data_bytes := _sum_data_bytes(facts)) >= SHARD_BYTES:
        reasons.append(f"every clone and restore must copy {format_bytes(data_bytes)}")
    if reasons:
        hint = (
            f"{_FEWER_WRITES} Then move reads to standbys or a separate read model, and use larger hosts. If that is "
            "not enough, divide the data among several clusters. Holdfast does not shard."
        )
        evidence = "; ".join(reasons) + busiest
        yield Check.SHARDING.describe(None, facts.primary, evidence, hint, commands=commands, severity=Severity.NOTICE)


def check_partitioning(facts: ClusterFacts) -> Iterator[Finding]:
    for database in facts.databases.values():
        for table in (
            table for table in database.tables if table.size_bytes >= PARTITION_BYTES and not table.is_system
        ):
            yield Check.PARTITIONING.describe(
                database.name,
                table.label,
                f"it occupies {format_bytes(table.size_bytes)}, which one VACUUM or index build must process",
                "Partition it by a column that most statements filter on, or by which old rows are deleted. The query "
                "lists the columns that follow the physical order. The table can become the first partition.",
                (
                    "SELECT attname, correlation FROM pg_stats WHERE abs(correlation) > 0.9 AND to_regclass(format("
                    f"'%I.%I', schemaname, tablename)) = {quote_regclass(table.schema, table.name)}::regclass",
                ),
                severity=Severity.NOTICE,
            )
