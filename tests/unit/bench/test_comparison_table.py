"""The table that compares Holdfast with Patroni."""

from comparison_table import (
    FAULTS,
    PAGE,
    RESULTS,
    ComparisonResults,
    FaultSample,
    SystemRun,
    format_table,
    insert_table,
    read_results,
)


def make_run(system: str, slowest_client_s: float, *, lost: int = 0) -> SystemRun:
    sample = FaultSample(
        stall_s=0.5,
        slowest_client_s=slowest_client_s,
        clients_with_errors=0,
        errors={},
        failed_connects=0,
        acknowledged=100,
        lost=lost,
        has_new_primary=True,
    )
    cost = {"etcd": 1.0, "PostgreSQL": 2.0}
    faults = dict.fromkeys(FAULTS, sample)
    return SystemRun(system=system, faults=faults, tps={}, idle_cpu_percent=cost, idle_memory_mb=cost)


def test_table_shows_medians_of_times_but_totals_of_lost_writes() -> None:
    runs = [make_run("patroni", 7), make_run("holdfast", 9), make_run("holdfast", 1, lost=1), make_run("holdfast", 2)]
    lines = format_table(ComparisonResults(machine="2 cores", versions={"Patroni": "4.1"}, runs=runs)).splitlines()
    assert lines[0] == "| Median (range) | Holdfast | Patroni, default timers |"
    assert "| Runs | 3 | 1 |" in lines
    assert "| Power loss: slowest client, s | 2.0 (1.0–9.0) | 7.0 |" in lines
    assert "| Acknowledged writes lost, total | 3 of 900 | 0 of 300 |" in lines
    assert "| Idle memory (PSS), MB | 3 | 3 |" in lines
    assert lines[-1] == "Versions: Patroni 4.1. Machine: 2 cores."


def test_page_shows_the_stored_results() -> None:
    page = PAGE.read_text()
    assert page == insert_table(page, read_results(RESULTS)), "run: python bench/comparison.py table"
