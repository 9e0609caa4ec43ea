"""Index proposals from query plans."""

from dataclasses import replace
from typing import Any

import pytest

from holdfast.features.monitoring.advisor.index_rules import build_migration
from holdfast.features.monitoring.advisor.plan_conditions import (
    ColumnPredicate,
    PredicateKind,
    ScanFilter,
    parse_filter,
)
from holdfast.features.monitoring.advisor.proposal import find_seq_scans, propose_index, verify_proposal
from holdfast.features.monitoring.advisor.slow_statements import (
    STATEMENTS_MAX,
    StoppedStatementTracker,
    SustainedLoadTracker,
)
from holdfast.features.monitoring.advisor.types import ColumnStats, IndexProposal, TableIndex, TableStats

ORDERS = TableStats(
    "public",
    "orders",
    1_000_000,
    100_000_000,
    supports_concurrent_index=True,
    columns=(
        ColumnStats("id", "bigint", is_sortable=True, distinct_values=1_000_000, width_bytes=8),
        ColumnStats("customer", "integer", is_sortable=True, distinct_values=50_000, width_bytes=4),
        ColumnStats("state", "character varying", is_sortable=True, distinct_values=5, width_bytes=7),
        ColumnStats("shop", "integer", is_sortable=True, distinct_values=40, width_bytes=4),
        ColumnStats("at", "timestamp with time zone", is_sortable=True, distinct_values=900_000, width_bytes=8),
        ColumnStats(
            "done_at", "timestamp with time zone", is_sortable=True, distinct_values=900_000, null_fraction=0.001
        ),
        ColumnStats("notes", "text", is_sortable=True, distinct_values=900_000, width_bytes=700),
        ColumnStats("place", "point", is_sortable=False, distinct_values=900_000, width_bytes=16),
    ),
    indexes=(TableIndex("orders_pkey", ("id",)),),
)
EQUAL, RANGE = PredicateKind.EQUAL, PredicateKind.RANGE


def scan(text: str, rows: float = 20, relationship: str = "Outer", *, workers: bool = False) -> dict[str, Any]:
    """Build a Seq Scan node in the EXPLAIN format of PostgreSQL 17."""
    return {
        "Node Type": "Seq Scan",
        "Parallel Aware": workers,
        "Relation Name": "orders",
        "Schema": "public",
        "Alias": "o",
        "Startup Cost": 0.0,
        "Total Cost": 24_707.0,
        "Plan Rows": rows,
        "Plan Width": 40,
        "Filter": text,
        "Parent Relationship": relationship,
    }


def proposed(text: str, rows: float = 20, table: TableStats = ORDERS) -> tuple[str, ...] | None:
    result = propose_index("shop", scan(text, rows), [table])
    return result.columns if result is not None else None


@pytest.mark.parametrize(
    ("text", "result"),
    [
        ("(o.id = 42)", ScanFilter((ColumnPredicate("id", EQUAL),))),
        ("(o.id = $1)", ScanFilter((ColumnPredicate("id", EQUAL),))),
        (
            "((o.id = ANY ('{1,2}'::integer[])) AND ((o.state)::text = 'a) AND (b'::text))",
            ScanFilter((ColumnPredicate("id", PredicateKind.IN_LIST), ColumnPredicate("state", EQUAL, "text"))),
        ),
        (
            "((o.done_at IS NULL) AND (o.done_at IS NOT NULL))",
            ScanFilter((ColumnPredicate("done_at", PredicateKind.IS_NULL),), 1),
        ),
        ("(o.at >= (now() - '1 day'::interval))", ScanFilter((ColumnPredicate("at", RANGE),))),
        ('("o-1"."Größe" <= 3)', ScanFilter((ColumnPredicate("Größe", RANGE),))),
        ("((o.at)::date = '2026-01-01'::date)", ScanFilter((ColumnPredicate("at", EQUAL, "date"),))),
        ("((o.id = 1) OR (o.shop = 2))", ScanFilter(unindexable_count=1)),
        ("((o.shop = 2) AND ((o.id = 1) OR (o.state = 'x')))", ScanFilter((ColumnPredicate("shop", EQUAL),), 1)),
        ("(o.id = o.shop)", ScanFilter(unindexable_count=1)),
        ("(o.id <> 1)", ScanFilter(unindexable_count=1)),
        ("(o.id <> ALL ('{1,2}'::integer[]))", ScanFilter(unindexable_count=1)),
        ("(o.notes ~~ '%a%'::text)", ScanFilter(unindexable_count=1)),
        ("(o.id = (SubPlan 1))", ScanFilter(unindexable_count=1)),
        ("(o.id = (InitPlan 1).col1)", ScanFilter((ColumnPredicate("id", EQUAL),))),
        ("(lower(o.notes) = 'a'::text)", ScanFilter(unindexable_count=1)),
        ("o.is_open", ScanFilter(unindexable_count=1)),
        ("(o.id = ANY (ARRAY[$1, o.shop]))", ScanFilter(unindexable_count=1)),
        ("((o.id = 1) AND (o.notes = '" + 5000 * "x" + "'))", ScanFilter(unindexable_count=1)),
        ("(o.id < ALL ('{1,2}'::integer[]))", ScanFilter(unindexable_count=1)),
        ("((p.at)::date = $1)", ScanFilter(unindexable_count=1)),
        ("((o.id + 1) = $1)", ScanFilter(unindexable_count=1)),
        ("(NOT o.is_open)", ScanFilter(unindexable_count=1)),
    ],
)
def test_filter_is_parsed_into_predicates(text: str, result: ScanFilter) -> None:
    assert parse_filter(text, "o-1" if "o-1" in text else "o") == result


def test_key_starts_with_most_selective_column_and_ends_when_selective_enough() -> None:
    assert proposed("((o.shop = 3) AND (o.customer = 7))") == ("customer", "shop")
    assert proposed("((o.shop = 3) AND (o.id = $1))", rows=1, table=replace(ORDERS, indexes=())) == ("id",)


def test_range_column_comes_last() -> None:
    assert proposed("((o.at > $2) AND (o.customer = $1))") == ("customer", "at")
    assert proposed("(o.at > '2026-12-01'::timestamptz)", rows=500) == ("at",)
    assert proposed("(o.at > '2026-01-01'::timestamptz)", rows=700_000) is None


def test_selective_is_null_predicate_is_indexed() -> None:
    assert proposed("(o.done_at IS NULL)", rows=1000) == ("done_at",)


@pytest.mark.parametrize(
    "text",
    [
        "((o.state)::text = 'open'::text)",
        "(o.notes = 'long'::text)",
        "(o.place = '(1,1)'::point)",
        "((o.at)::date = '2026-01-01'::date)",
        "(o.unknown = 1)",
    ],
)
def test_no_proposal_for_unselective_or_unindexable_filter(text: str) -> None:
    assert proposed(text, rows=200_000 if "state" in text else 10) is None


def test_no_proposal_for_small_unsupported_or_unanalyzed_table() -> None:
    text = "(o.customer = 7)"
    assert proposed(text) == ("customer",)
    assert proposed(text, table=replace(ORDERS, size_bytes=1_000_000)) is None
    assert proposed(text, table=replace(ORDERS, supports_concurrent_index=False)) is None
    bare = tuple(ColumnStats(c.name, c.type, c.is_sortable) for c in ORDERS.columns)
    assert proposed(text, table=replace(ORDERS, columns=bare)) is None
    assert propose_index("shop", scan(text), []) is None


def test_existing_index_suppresses_proposal_unless_unusable() -> None:
    text = "((o.shop = 3) AND (o.customer = 7))"

    def with_index(**more: Any) -> TableStats:
        return replace(ORDERS, indexes=(TableIndex("mine", ("shop", "customer", "at"), **more),))

    assert proposed(text, table=with_index()) is None
    assert proposed(text, table=with_index(is_valid=False)) == ("customer", "shop")
    assert proposed(text, table=with_index(is_full_btree=False)) == ("customer", "shop")


def test_gain_is_relative_to_total_plan_cost() -> None:
    inner = scan("(o.customer = 7)")
    join = {"Node Type": "Hash Join", "Total Cost": 30_000.0, "Plan Rows": 5, "Plans": [inner]}
    result = propose_index("shop", join, [ORDERS])
    assert result is not None
    assert result.cost_before == 30_000
    assert 5_293 < result.cost_after < 5_500
    assert propose_index("shop", {**join, "Total Cost": 1_000_000.0}, [ORDERS]) is None


def test_inner_scan_of_nested_loop_counts_once_per_outer_row() -> None:
    outer = {"Node Type": "Index Scan", "Parent Relationship": "Outer", "Plan Rows": 50, "Total Cost": 8.0}
    inner = scan("(o.customer = 7)", relationship="Inner")
    loop = {"Node Type": "Nested Loop", "Total Cost": 1_235_360.0, "Plan Rows": 5, "Plans": [outer, inner]}
    assert [result.loops for result in find_seq_scans(loop)] == [50]
    once = {"Node Type": "Materialize", "Parent Relationship": "Inner", "Plans": [inner]}
    assert [result.loops for result in find_seq_scans({**loop, "Plans": [outer, once]})] == [1]


def test_parallel_scan_rows_are_summed_over_workers() -> None:
    part = scan("(o.customer = 7)", rows=10, workers=True)
    gather = {"Node Type": "Gather", "Workers Planned": 2, "Total Cost": 15_000.0, "Plans": [part]}
    assert [round(result.rows) for result in find_seq_scans(gather)] == [24]


def test_migration_quotes_names_and_keeps_its_comment_on_one_line() -> None:
    proposal = IndexProposal("shop\nDROP TABLE t;", "public", "Größe", ('customer "no', "at"), 100, 1, 0)
    comment, statement = build_migration(proposal).splitlines()
    assert comment.startswith("-- ")
    assert statement == 'CREATE INDEX CONCURRENTLY ON "public"."Größe" ("customer ""no", "at");'


def test_plan_is_analyzed_on_second_stop_and_at_most_hourly() -> None:
    tracker, hour_ms = StoppedStatementTracker(), 3_600_000
    assert tracker.record_stop("a", 0) is None
    assert tracker.record_stop("b", 1) is None
    assert tracker.record_stop("a", 2) == 2
    assert tracker.record_stop("a", 3) is None
    assert tracker.record_stop("a", 2 + hour_ms) == 4
    assert tracker.record_stop("b", 2 + 25 * hour_ms) is None


def test_sustained_load_is_analyzed_once_an_hour_but_single_or_rare_executions_never() -> None:
    tracker = SustainedLoadTracker()
    analyzed = []
    for second in range(4000):
        samples = {"frequent": str(second), "single": "0"} | ({} if second % 10 else {"rare": str(second)})
        analyzed += [(key, second) for key in samples if tracker.record_sample(key, samples[key], 1000 * second)]
    assert analyzed == [("frequent", 9), ("frequent", 3669)]


def test_tracker_evicts_oldest_statements() -> None:
    tracker = StoppedStatementTracker()
    for number in range(STATEMENTS_MAX + 1):
        tracker.record_stop(str(number), 0)
    assert tracker.record_stop("0", 1) is None
    assert tracker.record_stop(str(STATEMENTS_MAX), 1) == 2


def test_proposal_round_trips_through_event_detail() -> None:
    result = propose_index("shop", scan("(o.customer = 7)"), [ORDERS])
    assert result is not None
    assert result.cost_ratio > 100
    assert result.display_name == "public.orders (customer)"
    assert IndexProposal.from_detail(result.to_detail()) == result


DISTINCT_VALUES = {"a": 1024, "b": 8, "c": 4, "d": 2, "same": 1, "ten": 9216, "r": 99, "s": 99}
SMALLEST = TableStats(
    "public",
    "orders",
    92_160,
    1024 * 8192,
    supports_concurrent_index=True,
    columns=(
        *(ColumnStats(name, "integer", True, count, width_bytes=4) for name, count in DISTINCT_VALUES.items()),
        ColumnStats("wide", "text", True, 1024, null_fraction=0.5, width_bytes=256),
    ),
    indexes=(),
)


@pytest.mark.parametrize(
    ("terms", "planned_rows", "key", "rows"),
    [
        (["a = 1"], 1, "a", 90),
        (["a = 1"], 100, "a", 100),
        (["a = ANY ($1)"], 1, "a", 900),
        (["wide = 1"], 1, "wide", 45),
        (["wide IS NULL"], 1, "wide", 46_080),
        (["a IS NULL"], 0, "a", 1),
        (["a = 1", "same = 1", "a > 0"], 1, "a", 90),
        (["ten = 1", "b = 1", "r > 1"], 1, "ten", 10),
        (["a = 1", "b = 1", "c = 1"], 1, "a b c", 2.8125),
        (["b = 1", "c = 1", "d = 1", "wide IS NULL", "r > 1"], 1, "b c d", 1440),
        (["a = 1", "r > 1", "r < 9"], 7, "a r", 7),
        (["a = 1", "r > 1", "s > 1"], 7, "a r", 30),
        (["a = 1", "r > 1", "unknown = 1"], 7, "a r", 30),
        (["a = 1", "r > 1", "b <> 1"], 7, "a r", 30),
        (["r > 1"], 999_999, "r", 92_160),
    ],
)
def test_cost_and_size_follow_from_the_rows_that_the_key_selects(
    terms: list[str], planned_rows: int, key: str, rows: float
) -> None:
    text = " AND ".join(f"(o.{term})" for term in terms)
    result = propose_index("shop", scan(f"({text})", planned_rows) | {"Total Cost": 1e6}, [SMALLEST])
    assert result is not None
    assert result.columns == tuple(key.split())
    assert result.cost_after == pytest.approx(0.5 + 4 * (min(rows, 1024) + 1) + 0.015 * rows)
    assert result.size_bytes == pytest.approx(102_400 * (16 + (256 if key == "wide" else 8 * len(key.split()))), abs=1)


@pytest.mark.parametrize(("cost", "is_kept"), [(25, True), (25.1, False)])
def test_verified_index_must_make_the_plan_four_times_cheaper(cost: float, is_kept: bool) -> None:
    proposal = IndexProposal("shop", "public", "t", ("a",), 100, 1, 0)
    verified = replace(proposal, cost_after=cost, is_verified=True)
    assert verify_proposal(proposal, {"Total Cost": cost}) == (verified if is_kept else None)


@pytest.mark.parametrize(
    ("kind", "relationship", "outer_rows"),
    [("Hash Join", "Inner", 50), ("Nested Loop", "InitPlan", 50), ("Nested Loop", "Inner", 0)],
)
def test_other_scans_count_once(kind: str, relationship: str, outer_rows: int) -> None:
    plans = [scan("(o.id = 1)", outer_rows), scan("(o.id = 2)", relationship=relationship)]
    assert [result.loops for result in find_seq_scans({"Node Type": kind, "Plans": plans})] == [1, 1]
