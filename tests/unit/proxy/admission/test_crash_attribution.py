"""Attribution of a crash from the server log and from memory samples."""

import pytest

from holdfast.postgres.crash_attribution import MIB, MemoryHistory, combine_evidence, find_crashed_backend

POSTMASTER = "2026-01-01 10:00:00.000 UTC [100] "
CLIENT = "2026-01-01 10:00:00.000 UTC [200] app@app "
SEGFAULT = "LOG:  server process (PID 7) was terminated by signal 11: Segmentation fault\n"
KILLED = "LOG:  client backend (PID 7) was terminated by signal 9: Killed\n"
ABORTED = "LOG:  server process (PID 7) was terminated by signal 6: Aborted\n"
SHUTDOWN = POSTMASTER + 'LOG:  shutting down because "restart_after_crash" is off\n'


@pytest.mark.parametrize("log", [POSTMASTER + SEGFAULT, SEGFAULT, POSTMASTER + ABORTED, POSTMASTER + KILLED + SHUTDOWN])
def test_backend_logged_by_the_postmaster_is_responsible(log: str) -> None:
    backend = find_crashed_backend(log, 100)
    assert backend is not None
    assert (backend.pid, backend.rule) == (7, "quarantine.crashed")


@pytest.mark.parametrize(
    "log",
    [
        pytest.param(CLIENT + SEGFAULT, id="raise-log"),
        pytest.param("ERROR:  " + POSTMASTER + SEGFAULT, id="inside-a-message"),
        pytest.param(CLIENT + "STATEMENT:  --\n\t" + POSTMASTER + SEGFAULT, id="continuation-line"),
        pytest.param(POSTMASTER + "LOG:  ready\n" + CLIENT + "\n" + SEGFAULT, id="newline-in-a-database-name"),
        pytest.param(POSTMASTER + KILLED, id="all-processes-killed"),
        pytest.param(CLIENT + "PANIC:  could not write to file\n" + POSTMASTER + ABORTED + SHUTDOWN, id="disk-full"),
        pytest.param(POSTMASTER + SEGFAULT.replace("server", "checkpointer") + SHUTDOWN, id="checkpointer"),
    ],
)
def test_forged_or_unrelated_log_line_is_not_evidence(log: str) -> None:
    assert find_crashed_backend(log, 100) is None


def find_responsible(sizes_mib: list[int], *, out_of_memory: bool = False) -> int | None:
    history = MemoryHistory()
    for step, size_mib in enumerate(sizes_mib):
        history.record({7: size_mib * MIB, 8: 10 * MIB}, 100 * step)
    backend = history.find_responsible(100 * len(sizes_mib), out_of_memory=out_of_memory)
    return None if backend is None else backend.pid


def test_growing_backend_is_responsible_even_if_the_last_sample_missed_it() -> None:
    assert find_responsible([5, 100, 200]) == find_responsible([5, 100, 200, 0]) == 7


def test_large_but_stable_backend_is_responsible_only_if_memory_ran_out() -> None:
    assert find_responsible([500] * 30) is None
    assert find_responsible([500] * 30, out_of_memory=True) == 7


@pytest.mark.parametrize("pause", [1, 20])
def test_memory_use_that_the_server_survived_before_is_not_evidence(pause: int) -> None:
    assert find_responsible([100, 200, *[5] * pause, 100, 200]) is None
    assert find_responsible([100, 200, *[5] * pause, 100, 500]) == 7


def test_small_backend_or_released_memory_is_not_responsible_for_a_shortage() -> None:
    assert find_responsible([5, 40], out_of_memory=True) is None
    assert find_responsible([500, *[5] * 10], out_of_memory=True) is None


def test_memory_of_a_crash_includes_growing_backends_but_not_stable_ones() -> None:
    history = MemoryHistory()
    history.record({9: 100 * MIB}, 0)
    history.record({7: 300 * MIB, 8: 200 * MIB, 9: 100 * MIB}, 5000)
    by_memory = history.find_responsible(5100, out_of_memory=True)
    assert by_memory is not None
    assert by_memory.memory_bytes == 500 * MIB
    for line, memory_bytes in ((KILLED, 500 * MIB), (KILLED.replace("PID 7", "PID 9"), None), (SEGFAULT, None)):
        combined = combine_evidence(find_crashed_backend(POSTMASTER + line + SHUTDOWN, 100), by_memory)
        assert combined is not None
        assert (combined.rule, combined.memory_bytes) == ("quarantine.crashed", memory_bytes)
