"""Advice on invalid, duplicate, unused and missing indexes."""

import re
from collections import Counter, defaultdict
from collections.abc import Iterator
from dataclasses import replace
from typing import Final

from holdfast.core.model.findings import Finding, Severity
from holdfast.core.model.formatting import format_bytes, format_period
from holdfast.core.model.quoting import format_comment, format_name, quote_regclass
from holdfast.features.monitoring.advisor.facts import (
    LOCK_TIMEOUT_SQL,
    Check,
    ClusterFacts,
    DatabaseFacts,
    Index,
)
from holdfast.features.monitoring.advisor.types import IndexProposal

UNUSED_BYTES_MIN: Final = 1024**2
UNUSED_PERIOD_S: Final = 7 * 86_400
"""Period of observation below which an unused index is only a notice."""
SCANNED_ROWS_MIN: Final = 100_000
"""Mean number of rows at which the sequential scans of a table count as large."""
SCANS_MIN: Final = 1000

_LEFTOVER: Final = re.compile(r"\Aholdfast_|_cc(new|old)\d*\Z")


def check_invalid_indexes(facts: ClusterFacts) -> Iterator[Finding]:
    for database in facts.databases.values():
        for index in (index for index in database.indexes if not index.is_valid and not index.is_building):
            evidence = "its build failed: queries cannot use it, but writes may still maintain it"
            hint = "If it is unique, remove duplicate keys first. The rebuild blocks neither reads nor writes."
            sql = f"REINDEX INDEX CONCURRENTLY {index.quoted}"
            if index.is_partitioned:
                evidence = "a partition has no valid index that is attached to it"
                hint = "The query lists the attached ones. Build the others, and use ALTER INDEX ... ATTACH PARTITION."
                sql = f"SELECT relid FROM pg_partition_tree({quote_regclass(index.schema, index.name)})"
            elif _LEFTOVER.search(index.name):
                hint = "It remains from an interrupted REINDEX or migration."
                sql = f"DROP INDEX CONCURRENTLY {index.quoted}"
            yield Check.INVALID_INDEX.describe(database.name, index.label, evidence, hint, (sql,))


def check_redundant_indexes(facts: ClusterFacts) -> Iterator[Finding]:
    """Report duplicate and unused indexes. An index that replaces a duplicate is never reported as unused."""
    for database in facts.databases.values():
        scans = Counter[int]()
        sizes = Counter[int]()
        by_table: dict[int, list[Index]] = defaultdict(list)
        for index in (index for index in _inherit_needs(database.indexes) if index.is_valid):
            scans[index.root_oid] += _sum_scans(database, index.oid)[0]
            sizes[index.root_oid] += index.size_bytes
            by_table[index.table_oid].append(index)
        kept: list[Index] = []
        replacements = set()
        for indexes in by_table.values():
            indexes.sort(
                key=lambda i: (-len(i.keys), -len(i.columns), _is_droppable(i), not i.uniqueness, -scans[i.oid])
            )
            start = len(kept)
            for index in indexes:
                other = next((other for other in kept[start:] if _covers(other, index)), None)
                if other is None or not _is_droppable(index):
                    kept.append(index)
                    continue
                replacements.add(other.root_oid)
                is_same = (index.keys, index.columns) == (other.keys, other.columns)
                size = format_bytes(sizes[index.oid])
                evidence = (
                    f"{other.label} {'is the same' if is_same else 'begins with its columns'}; it occupies {size}"
                )
                hint = "Every write maintains it." + " Scans of the wider index can be slower." * (not is_same)
                yield _advise_drop(Check.DUPLICATE_INDEX, database, index, evidence, hint, is_certain=is_same)
        if database.scans.keys() != set(facts.nodes):  # the collection has reported this
            continue
        observed_s = min(counts.observed_s for counts in database.scans.values())
        for index in kept:
            is_needed = index.uniqueness or index.supports_foreign_key or index.oid in replacements or scans[index.oid]
            if _is_droppable(index) and not is_needed and sizes[index.oid] >= UNUSED_BYTES_MIN:
                evidence = (
                    f"no scan on {', '.join(facts.nodes)} for {format_period(observed_s)}, or since its creation if "
                    f"that is later; it occupies {format_bytes(sizes[index.oid])}"
                )
                hint = "Make sure that this period includes your rarest job, and save the index's definition."
                is_certain = observed_s >= UNUSED_PERIOD_S
                yield _advise_drop(Check.UNUSED_INDEX, database, index, evidence, hint, is_certain=is_certain)


def _inherit_needs(indexes: list[Index]) -> Iterator[Index]:
    """Mark a partitioned index as needed if one of its partitions is, because they are dropped with it."""
    required = {index.root_oid for index in indexes if index.is_required}
    supporting = {index.root_oid for index in indexes if index.supports_foreign_key}
    for index in indexes:
        if index.is_partitioned and index.root_oid == index.oid:
            yield replace(index, is_required=index.oid in required, supports_foreign_key=index.oid in supporting)
        else:
            yield index


def _is_droppable(index: Index) -> bool:
    return not index.is_required and index.root_oid == index.oid


def _covers(other: Index, index: Index) -> bool:
    """Return whether ``other`` serves every scan of ``index``, and enforces its uniqueness."""
    if (other.method, other.expressions) != (index.method, index.expressions):
        return False
    if index.uniqueness not in ("", other.uniqueness) or not set(index.columns) <= set(other.columns):
        return False
    allows_prefix = index.method == "btree" and not index.uniqueness
    return index.keys == (other.keys[: len(index.keys)] if allows_prefix else other.keys)


def _advise_drop(
    check: Check, database: DatabaseFacts, index: Index, evidence: str, hint: str, *, is_certain: bool
) -> Finding:
    sql: tuple[str, ...] = (f"DROP INDEX CONCURRENTLY {index.quoted}",)
    if index.is_partitioned:
        hint += " A partitioned index cannot be dropped concurrently, so this briefly locks all partitions."
        sql = LOCK_TIMEOUT_SQL, f"DROP INDEX {index.quoted}"
    return check.describe(
        database.name, index.label, evidence, hint, sql, severity=Severity.WARNING if is_certain else Severity.NOTICE
    )


def _sum_scans(database: DatabaseFacts, oid: int) -> tuple[int, int]:
    counts = [node.scans.get(oid, (0, 0)) for node in database.scans.values()]
    return sum(scans for scans, _ in counts), sum(rows for _, rows in counts)


def check_missing_indexes(facts: ClusterFacts) -> Iterator[Finding]:
    advised: dict[tuple[str, str, str], set[tuple[str, ...]]] = defaultdict(set)
    candidates = [(p, f"statement {key}", key) for p, key in facts.suggestions]
    for database in facts.databases.values():
        candidates += [(p, f"query ID {key} ({calls:,} calls)", "") for p, key, calls in database.statements.proposals]
    for proposal, statement, key in candidates:
        if proposal.columns not in (known := advised[proposal.database, proposal.schema, proposal.table]):
            known.add(proposal.columns)
            yield _advise_index(proposal, statement, key)
    for database in facts.databases.values():
        index_scans = Counter[int]()
        for index in database.indexes:
            index_scans[index.table_oid] += _sum_scans(database, index.oid)[0]
        has_large_scans = False
        for table in database.tables:
            scans, rows = _sum_scans(database, table.oid)
            if scans < 10 or rows < scans * SCANNED_ROWS_MIN or advised[database.name, table.schema, table.name]:
                continue
            has_large_scans = True
            if scans >= max(SCANS_MIN, index_scans[table.oid]):
                yield Check.MISSING_INDEX.describe(
                    database.name,
                    table.label,
                    f"{scans:,} sequential scans on all nodes read {rows // scans:,} rows each, but no index follows "
                    "from the primary's most expensive statements",
                    "Find the statements, which may run on standbys, and examine them with EXPLAIN.",
                    commands=("holdfast traffic activity",),
                    severity=Severity.NOTICE,
                )
        if has_large_scans and database.statements.failures:
            yield Check.MISSING_INDEX.describe_failure(
                format_name(database.name), "; ".join(database.statements.failures)
            )


def _advise_index(proposal: IndexProposal, statement: str, key: str) -> Finding:
    basis = "according to the planner" if proposal.is_verified else "an estimate; hypopg would verify it"
    evidence = (
        f"{statement} scans {format_name(proposal.table)} sequentially, and would be {proposal.cost_ratio:.0f} times "
        f"cheaper with this index ({basis})"
    )
    hint = f"The build blocks neither reads nor writes. The index needs about {format_bytes(proposal.size_bytes)}."
    hint += " Save the statement in a file, and apply that with `holdfast migrate run`."
    remedy = ((), (f"holdfast check index migration {key}",)) if key else ((proposal.build_statement(),), ())
    return Check.MISSING_INDEX.describe(proposal.database, proposal.display_name, evidence, hint, *remedy)


def build_migration(proposal: IndexProposal) -> str:
    """Return the text of a file for ``holdfast migrate run`` that creates the index."""
    size = format_bytes(proposal.size_bytes)
    comment = format_comment(f"An index of about {size} for database {format_name(proposal.database)}")
    return f"{comment}\n{proposal.build_statement()};\n"
