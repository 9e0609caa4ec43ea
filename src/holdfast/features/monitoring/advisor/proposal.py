"""Choice of an index for a selective sequential scan, from the plan and table statistics.

Costs use the planner's defaults (PostgreSQL manual, "Planner Cost Constants"). Equality columns come first in the key,
the most selective one leading. A range column can only be last.
"""

import math
from collections.abc import Collection, Iterator, Mapping, Sequence
from dataclasses import dataclass, replace
from typing import Any, Final

from holdfast.features.monitoring.advisor.plan_conditions import ColumnPredicate, PredicateKind, parse_filter
from holdfast.features.monitoring.advisor.types import ColumnStats, IndexProposal, TableStats

TABLE_BYTES_MIN: Final = 8 * 1024 * 1024
GAIN_MIN: Final = 4.0
"""Minimum cost ratio that justifies the write overhead of an index."""
COLUMNS_MAX: Final = 3
TARGET_ROWS: Final = 10.0
"""Row count below which no further column is added to the key."""
WIDTH_BYTES_MAX: Final = 256
"""Maximum average column width. A B-tree key is limited to a third of a page, and wide keys make a large index."""

_BLOCK_BYTES: Final = 8192
_RANDOM_PAGE_COST = 4.0
_ROW_COST = 0.015
_DESCENT_COST = 0.5
"""Costs of a random page read, of one row with its index entry, and of descending the tree."""
_LIST_LENGTH: Final = 10
"""The planner's assumed length for an array of unknown size."""
_ENTRY_BYTES = 16
_FILL_FACTOR = 0.9
"""Size of an index entry without its key, and the fill factor of a new B-tree."""

_CACHING_NODES: Final = ("Materialize", "Memoize", "Hash", "Sort", "CTE Scan")
"""Plan nodes that execute their input only once, even if rescanned."""


@dataclass(frozen=True, slots=True)
class SeqScan:
    """Sequential scan with a filter."""

    schema: str
    table: str
    alias: str
    filter: str
    rows: float
    """Rows that pass the filter per loop."""
    cost: float
    """Total over all loops."""
    loops: float = 1


def find_seq_scans(plan: Mapping[str, Any]) -> tuple[SeqScan, ...]:
    """Return the filtered sequential scans in the ``Plan`` of ``EXPLAIN (FORMAT JSON, VERBOSE)``."""
    return tuple(_walk_plan(plan, 1.0, 1.0))


def _walk_plan(node: Mapping[str, Any], loops: float, workers: float) -> Iterator[SeqScan]:
    if node["Node Type"] == "Seq Scan" and "Filter" in node:
        rows = node["Plan Rows"] * (workers if node.get("Parallel Aware") else 1)
        cost = node["Total Cost"] * loops
        names = str(node.get("Schema", "")), str(node["Relation Name"]), str(node["Alias"])
        yield SeqScan(*names, str(node["Filter"]), rows, cost, loops)
    if node["Node Type"] in ("Gather", "Gather Merge"):
        planned = node["Workers Planned"]
        workers = planned + max(0.0, 1 - 0.3 * planned)  # the leader's contribution, as in the planner
    outer_rows = 1.0
    for child in node.get("Plans", ()):
        is_inner = node["Node Type"] == "Nested Loop" and child.get("Parent Relationship") == "Inner"
        rescans = outer_rows if is_inner and child["Node Type"] not in _CACHING_NODES else 1.0
        yield from _walk_plan(child, loops * max(rescans, 1.0), workers)
        if child.get("Parent Relationship") == "Outer":
            outer_rows = child["Plan Rows"]


def propose_index(database: str, plan: Mapping[str, Any], tables: Collection[TableStats]) -> IndexProposal | None:
    """Return the index that lowers the cost most, or None if none reaches `GAIN_MIN`."""
    tables_by_name = {(table.schema, table.name): table for table in tables}
    total = float(plan["Total Cost"])
    proposals = []
    for scan in find_seq_scans(plan):
        table = tables_by_name.get((scan.schema, scan.table))
        if table is None or not table.supports_concurrent_index or table.size_bytes < TABLE_BYTES_MIN or table.rows < 1:
            continue
        key, selectivity = _choose_key(scan, table)
        names = tuple(column.name for column in key)
        if not key or is_covered(table, names):
            continue
        cost_after = total - min(scan.cost, total) + _estimate_cost(selectivity * table.rows, table) * scan.loops
        size_bytes = _estimate_size_bytes(table, key)
        proposals.append(IndexProposal(database, table.schema, table.name, names, total, cost_after, size_bytes))
    best = min(proposals, key=lambda proposal: proposal.cost_after, default=None)
    return best if best is not None and best.cost_ratio >= GAIN_MIN else None


def verify_proposal(proposal: IndexProposal, plan: Mapping[str, Any]) -> IndexProposal | None:
    """Update the proposal from a plan with the hypothetical index. Return None if it no longer reaches `GAIN_MIN`."""
    updated = replace(proposal, cost_after=float(plan["Total Cost"]), is_verified=True)
    return updated if updated.cost_ratio >= GAIN_MIN else None


def is_covered(table: TableStats, columns: Sequence[str]) -> bool:
    """Return True if a valid, non-partial B-tree index begins with these columns, in any order."""
    return any(
        index.is_valid and index.is_full_btree and set(index.columns[: len(columns)]) == set(columns)
        for index in table.indexes
    )


def _choose_key(scan: SeqScan, table: TableStats) -> tuple[list[ColumnStats], float]:
    """Return the key columns and their combined selectivity."""
    scan_filter = parse_filter(scan.filter, scan.alias)
    columns = {column.name: column for column in table.columns if _is_indexable(column)}
    usable = [c for c in scan_filter.predicates if c.column in columns and _is_cast_compatible(c, columns[c.column])]
    selectivities: dict[str, float] = {}
    for predicate in usable:
        if predicate.kind is not PredicateKind.RANGE:
            selectivities[predicate.column] = _estimate_selectivity(predicate, columns[predicate.column], table)
    ranges = [c.column for c in usable if c.kind is PredicateKind.RANGE and c.column not in selectivities]
    filter_selectivity = min(1.0, scan.rows / table.rows)
    key: list[ColumnStats] = []
    selectivity = 1.0
    for name in sorted(selectivities, key=lambda name: selectivities[name]):
        if len(key) < COLUMNS_MAX and (not key or selectivity * table.rows > TARGET_ROWS) and selectivities[name] < 1:
            key.append(columns[name])
            selectivity *= selectivities[name]
    if ranges and len(key) < COLUMNS_MAX and selectivity * table.rows > TARGET_ROWS:
        key.append(columns[ranges[0]])
        # The plan's row estimate gives the range's selectivity only if the filter has no other terms.
        covers_filter = (
            len(usable) == len(scan_filter.predicates) and not scan_filter.unindexable_count and len(set(ranges)) == 1
        )
        selectivity = filter_selectivity if covers_filter else selectivity / 3
    return key, max(selectivity, filter_selectivity)


def _is_indexable(column: ColumnStats) -> bool:
    return column.is_sortable and column.distinct_values is not None and column.width_bytes <= WIDTH_BYTES_MAX


def _is_cast_compatible(predicate: ColumnPredicate, column: ColumnStats) -> bool:
    """Return True if an index on the column can serve the predicate. varchar is binary-compatible with text."""
    return not predicate.cast or (predicate.cast, column.type) == ("text", "character varying")


def _estimate_selectivity(predicate: ColumnPredicate, column: ColumnStats, table: TableStats) -> float:
    if predicate.kind is PredicateKind.IS_NULL:
        return max(column.null_fraction, 1 / table.rows)
    values = _LIST_LENGTH if predicate.kind is PredicateKind.IN_LIST else 1
    return min(1.0, values * (1 - column.null_fraction) / max(column.distinct_values or 1.0, 1.0))


def _estimate_cost(rows: float, table: TableStats) -> float:
    """Estimate the cost of an index scan, assuming one random page per row, up to the table's size."""
    pages = min(rows, table.size_bytes / _BLOCK_BYTES)
    return _DESCENT_COST + _RANDOM_PAGE_COST * (pages + 1) + _ROW_COST * rows


def _estimate_size_bytes(table: TableStats, key: Sequence[ColumnStats]) -> int:
    """Estimate the index size without B-tree deduplication."""
    width = sum(8 * math.ceil(column.width_bytes / 8) for column in key)
    return math.ceil(table.rows * (_ENTRY_BYTES + width) / _FILL_FACTOR)
