"""From a statement's plan, and the statistics of its tables, to an index that would spare it most of its work.

Looked for is a table that is read as a whole although few of its rows are wanted (a "Seq Scan" with a filter). Costs
are those of PostgreSQL's planner, with its defaults (PostgreSQL manual, "Planner Cost Constants"). What the filter asks
by equality comes first in the key, the column with the most values before the others; a range can only be the last.
"""

from __future__ import annotations

import math
from collections.abc import Collection, Iterator, Mapping, Sequence
from dataclasses import dataclass, replace
from typing import Any, Final

from holdfast.tuning.advisor.plan_conditions import ColumnPredicate, PredicateKind, parse_filter
from holdfast.tuning.advisor.types import ColumnStats, IndexProposal, TableStats

TABLE_BYTES_MIN: Final = 8 * 1024 * 1024
"""A smaller table is read in a moment."""
GAIN_MIN: Final = 4.0
"""An index costs every write something: the statement must become so many times cheaper."""
COLUMNS_MAX: Final = 3
TARGET_ROWS: Final = 10.0
"""When no more than these are left, another column in the key spares nothing."""
WIDTH_BYTES_MAX: Final = 256
"""On average; a B-tree takes no key above a third of a page, and a wide one is large."""

_BLOCK_BYTES: Final = 8192
_RANDOM_PAGE_COST, _ROW_COST, _DESCENT_COST = 4.0, 0.015, 0.5
"""Costs: a page read by itself, a row with its entry in the index, the way down the tree."""
_LIST_LENGTH: Final = 10
"""What the planner takes for the length of a list that it does not know."""
_ENTRY_BYTES, _FILL_FACTOR = 16, 0.9
"""Of an entry without its key, and how full a new B-tree's pages are."""

_CACHING_NODES: Final = ("Materialize", "Memoize", "Hash", "Sort", "CTE Scan")
"""Nodes that read what is below them once, however often they are read."""


@dataclass(frozen=True, slots=True)
class SeqScan:
    """One table that is read as a whole, row by row against a filter."""

    schema: str
    table: str
    alias: str
    filter: str
    rows: float
    """That pass the filter, each time."""
    cost: float
    """Of all times together."""
    loops: float = 1


def find_seq_scans(plan: Mapping[str, Any]) -> tuple[SeqScan, ...]:
    """The scans with a filter in a plan (``Plan`` in ``EXPLAIN (FORMAT JSON, VERBOSE)``)."""
    return tuple(_walk_plan(plan, 1.0, 1.0))


def _walk_plan(node: Mapping[str, Any], loops: float, workers: float) -> Iterator[SeqScan]:
    if node["Node Type"] == "Seq Scan" and "Filter" in node:
        rows = node["Plan Rows"] * (workers if node.get("Parallel Aware") else 1)
        cost = node["Total Cost"] * loops
        names = str(node.get("Schema", "")), str(node["Relation Name"]), str(node["Alias"])
        yield SeqScan(*names, str(node["Filter"]), rows, cost, loops)
    if node["Node Type"] in ("Gather", "Gather Merge"):
        planned = node["Workers Planned"]
        workers = planned + max(0.0, 1 - 0.3 * planned)  # the leader helps a little
    outer_rows = 1.0
    for child in node.get("Plans", ()):
        is_inner = node["Node Type"] == "Nested Loop" and child.get("Parent Relationship") == "Inner"
        rescans = outer_rows if is_inner and child["Node Type"] not in _CACHING_NODES else 1.0
        yield from _walk_plan(child, loops * max(rescans, 1.0), workers)
        if child.get("Parent Relationship") == "Outer":
            outer_rows = child["Plan Rows"]


def propose_index(database: str, plan: Mapping[str, Any], tables: Collection[TableStats]) -> IndexProposal | None:
    """The index that makes the statement cheapest; None if none is worth what it costs.

    ``tables``: those that `find_seq_scans` names, as far as they are known.
    """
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
        proposals.append(
            IndexProposal(
                database, table.schema, table.name, names, total, cost_after, _estimate_size_bytes(table, key)
            )
        )
    best = min(proposals, key=lambda proposal: proposal.cost_after, default=None)
    return best if best is not None and best.cost_ratio >= GAIN_MIN else None


def verify_proposal(proposal: IndexProposal, plan: Mapping[str, Any]) -> IndexProposal | None:
    """The proposal with what the planner says when it takes the index for there; None if that is no gain."""
    updated = replace(proposal, cost_after=float(plan["Total Cost"]), is_verified=True)
    return updated if updated.cost_ratio >= GAIN_MIN else None


def is_covered(table: TableStats, columns: Sequence[str]) -> bool:
    """Whether an index that is there begins with these columns, in any order."""
    return any(
        index.is_valid and index.is_full_btree and set(index.columns[: len(columns)]) == set(columns)
        for index in table.indexes
    )


def _choose_key(scan: SeqScan, table: TableStats) -> tuple[list[ColumnStats], float]:
    """The columns of the key, and the part of the table's rows that the index leaves."""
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
    key_selectivity = 1.0
    for name in sorted(selectivities, key=lambda name: selectivities[name]):
        if (
            len(key) < COLUMNS_MAX
            and (not key or key_selectivity * table.rows > TARGET_ROWS)
            and selectivities[name] < 1
        ):
            key.append(columns[name])
            key_selectivity *= selectivities[name]
    if ranges and len(key) < COLUMNS_MAX and key_selectivity * table.rows > TARGET_ROWS:
        key.append(columns[ranges[0]])
        # What a range leaves is only known from the whole filter, if there is nothing else in it.
        covers_filter = (
            len(usable) == len(scan_filter.predicates) and not scan_filter.unindexable_count and len(set(ranges)) == 1
        )
        key_selectivity = filter_selectivity if covers_filter else key_selectivity / 3
    return key, max(key_selectivity, filter_selectivity)


def _is_indexable(column: ColumnStats) -> bool:
    return column.is_sortable and column.distinct_values is not None and column.width_bytes <= WIDTH_BYTES_MAX


def _is_cast_compatible(predicate: ColumnPredicate, column: ColumnStats) -> bool:
    """Whether an index on the column serves the term: varchar is stored and sorted like text."""
    return not predicate.cast or (predicate.cast, column.type) == ("text", "character varying")


def _estimate_selectivity(predicate: ColumnPredicate, column: ColumnStats, table: TableStats) -> float:
    if predicate.kind is PredicateKind.IS_NULL:
        return max(column.null_fraction, 1 / table.rows)
    values = _LIST_LENGTH if predicate.kind is PredicateKind.IN_LIST else 1
    return min(1.0, values * (1 - column.null_fraction) / max(column.distinct_values or 1.0, 1.0))


def _estimate_cost(rows: float, table: TableStats) -> float:
    """Of fetching so many rows by an index: each from a page of its own, as long as there are as many."""
    pages = min(rows, table.size_bytes / _BLOCK_BYTES)
    return _DESCENT_COST + _RANDOM_PAGE_COST * (pages + 1) + _ROW_COST * rows


def _estimate_size_bytes(table: TableStats, key: Sequence[ColumnStats]) -> int:
    """About; equal keys that a B-tree stores once make it smaller."""
    width = sum(8 * math.ceil(column.width_bytes / 8) for column in key)
    return math.ceil(table.rows * (_ENTRY_BYTES + width) / _FILL_FACTOR)
