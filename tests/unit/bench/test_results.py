"""Statistics and JSON output of the proxy benchmark."""

import json
from dataclasses import replace

import pytest
from results import (
    COMPILED,
    HAPROXY,
    INTERPRETED,
    PGBOUNCER,
    BenchCase,
    BenchSample,
    MemorySample,
    build_rows,
    compute_ratios,
    list_measurements,
    parse_pgbench_log,
    percentile,
    summarize,
    to_json,
)

CASE = BenchCase("select-only", "simple", 32, False, "transaction")


def sample(pooler: str, round_index: int, tps: float, cpu_us: float, cell: BenchCase = CASE) -> BenchSample:
    return BenchSample(cell, pooler, round_index, tps=tps, p50_ms=1.0, p99_ms=tps / 1000, cpu_us=cpu_us)


ROUNDS = [
    sample(PGBOUNCER, 0, 1000, 20),
    sample(COMPILED, 0, 1100, 10),
    sample(INTERPRETED, 0, 900, 30),
    sample(HAPROXY, 0, 1000, 25),
    sample(COMPILED, 1, 3000, 30),
    sample(PGBOUNCER, 1, 2000, 40),
    sample(COMPILED, 2, 700, 48),
    sample(PGBOUNCER, 2, 1000, 40),
]


def test_ratios_are_computed_within_each_round() -> None:
    assert compute_ratios(ROUNDS, "tps")[CASE, COMPILED] == [1.1, 1.5, 0.7]
    assert compute_ratios(ROUNDS, "cpu_us")[CASE, COMPILED] == [0.5, 0.75, 1.2]
    assert compute_ratios(ROUNDS, "cpu_us")[CASE, PGBOUNCER] == [1, 1, 1]


def test_samples_without_baseline_have_no_ratio() -> None:
    other = replace(CASE, tls=True)
    assert compute_ratios(
        [*ROUNDS, sample(COMPILED, 3, 1, 1), sample(COMPILED, 0, 1, 1, other)], "tps"
    ) == compute_ratios(ROUNDS, "tps")
    assert compute_ratios([sample(PGBOUNCER, 0, 0, 0), sample(COMPILED, 0, 1, 1)], "tps") == {}


def test_rows_report_median_and_spread() -> None:
    line = next(line for line in build_rows(ROUNDS) if line.pooler == COMPILED)
    assert (line.rounds, line.tps, line.cpu_us) == (3, 1100, 30)
    assert line.cpu_ratio is not None
    assert (line.cpu_ratio.median, line.cpu_ratio.spread) == (0.75, [0.5, 1.2])
    assert summarize([]) is None


def test_percentiles_are_nearest_ranks() -> None:
    hundred = [float(number) for number in range(1, 101)]
    assert [percentile(hundred, share) for share in (0.0, 0.5, 0.99, 1.0)] == [1, 50, 99, 100]
    assert percentile([7.0], 0.99) == 7
    with pytest.raises(ValueError, match="nothing"):
        percentile([], 0.5)


def test_pgbench_log_counts_by_end_time_and_measures_latency_within_window() -> None:
    log = [
        "0 1 2000 0 99 999999",  # before the first window
        "0 2 9000 0 100 0",  # ends exactly at its start: excluded
        "0 3 2500 0 100 1000",  # began before the window
        "1 1 1500 0 101 999999",
        "1 2 skipped 0 101 5",
        "1 3 3000 0 102 0 17",
        "1 4 8000 0 103 1",  # between the windows
        "0 4 2000000 0 104 5000",  # began in the first window and ended in the second
        "0 5 4000 0 104 5000",
        "0 6 4000 0 105 1",
        "0 7 40",
    ]
    assert parse_pgbench_log(log, [(100.0, 102.0), (104.0, 105.0)]) == (5, [1.5, 3.0, 4.0])


def test_json_output_has_cells_peers_memory_and_samples() -> None:
    memory = [
        MemorySample(PGBOUNCER, False, 10, 2000),
        MemorySample(COMPILED, False, 10, 6000),
        MemorySample(INTERPRETED, True, 10, 1),
    ]
    written = json.loads(json.dumps(to_json(ROUNDS, memory)))
    keys = {
        "script",
        "mode",
        "clients",
        "tls",
        "compiled",
        "cpu_us",
        "cpu_ratio",
        "tps",
        "tps_ratio",
        "p99_ms",
        "rounds",
    }
    assert all(keys <= set(cell) for cell in written["cells"])
    assert [(cell["compiled"], cell["cpu_ratio"], cell["rounds"]) for cell in written["cells"]] == [
        (True, 0.75, 3),
        (False, 1.5, 1),
    ]
    assert [peer["pooler"] for peer in written["peers"]] == [PGBOUNCER, HAPROXY]
    assert [entry["ratio"] for entry in written["memory"]] == [1, 3, None]
    assert len(written["samples"]) == len(ROUNDS)
    assert all(entry["script"] == "select-only" and "case" not in entry for entry in written["samples"])
    alone = json.loads(json.dumps(to_json([sample(INTERPRETED, 0, 1, 1)], [])))
    assert alone["cells"][0]["cpu_ratio"] is None


def test_published_figures_are_medians_with_a_target_for_the_ratio() -> None:
    assert [str(measurement) for measurement in list_measurements(build_rows(ROUNDS))] == [
        "select-only: CPU time of PgBouncer: 40 µs",
        "select-only: CPU time of Holdfast: 30 µs",
        "select-only: throughput: 1.1 × PgBouncer (target ≥ 0.9 × PgBouncer: met)",
    ]
