"""Attribution of a crash from the server log and from memory samples."""

import itertools
import mmap
from types import SimpleNamespace

import pytest

from holdfast.postgres import crashes
from holdfast.postgres.crash_attribution import MIB, MemoryHistory, find_crashed_backend

POSTMASTER = "2026-01-01 10:00:00.000 UTC [100] "
CLIENT = "2026-01-01 10:00:00.000 UTC [200] app@app "
SEGFAULT = "LOG:  server process (PID 7) was terminated by signal 11: Segmentation fault\n"
KILLED = "LOG:  client backend (PID 7) was terminated by signal 9: Killed\n"
ABORTED = "LOG:  server process (PID 7) was terminated by signal 6: Aborted\n"
EXITED = "LOG:  {} (PID {}) exited with exit code {}\n"
SHUTDOWN = POSTMASTER + 'LOG:  shutting down because "restart_after_crash" is off\n'


@pytest.mark.parametrize(
    "log",
    [
        *(POSTMASTER + SEGFAULT, SEGFAULT, POSTMASTER + ABORTED, POSTMASTER + KILLED + SHUTDOWN),
        EXITED.format("server process", 7, 3),
        EXITED.format("background worker", 8, 1) + EXITED.format("server process", 9, 0) + SEGFAULT,
        "PANIC:  could not write to file\n" + SEGFAULT,
        ABORTED + "PANIC:  could not write to file\n",
    ],
)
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
        pytest.param(SEGFAULT + SEGFAULT, id="two-reports"),
        pytest.param(EXITED.format("background worker", 8, 3) + SEGFAULT, id="after-a-worker"),
        pytest.param(EXITED.format("server process", 8, 1) + SEGFAULT, id="after-a-backend"),
        pytest.param(EXITED.format("server process", 7, 2), id="ended-by-the-postmaster"),
        pytest.param(POSTMASTER + SEGFAULT.replace("LOG", "WARNING"), id="another-level"),
        pytest.param("PANIC:  could not write to file\n" + ABORTED, id="disk-full-without-prefix"),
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
        combined = find_crashed_backend(POSTMASTER + line + SHUTDOWN, 100, by_memory)
        assert combined is not None
        assert (combined.rule, combined.memory_bytes) == ("quarantine.crashed", memory_bytes)


@pytest.mark.parametrize(
    ("samples", "crashed_ms", "memory_mib"),
    [
        ({0: 64}, 2000, 64),
        ({0: 64}, 2001, None),
        ({0: 63}, 100, None),
        ({0: 64, 5000: 80}, 5100, 80),
        ({0: 64, 5000: 79}, 5100, None),
        ({0: 100, 100: 49}, 600, 100),
        ({0: 100, 100: 49}, 601, None),
        ({0: 100, 100: 50}, 601, 100),
        ({0: 100, 100: 0, 600: 0}, 600, 100),
        ({0: 100, 100: 0, 601: 0, 700: 200}, 800, None),
        ({0: 100, 100: 0, 601: 0, 700: 201}, 800, 201),
    ],
)
def test_growth_counts_up_to_the_limits_of_size_and_time(
    samples: dict[int, int], crashed_ms: int, memory_mib: int | None
) -> None:
    history = MemoryHistory()
    for at_ms, size_mib in samples.items():
        history.record({7: size_mib * MIB}, 10_000 + at_ms)
    backend = history.find_responsible(10_000 + crashed_ms, out_of_memory=False)
    assert (backend and backend.memory_bytes) == (memory_mib and memory_mib * MIB)
    assert backend is None or f" {memory_mib} MiB" in backend.detail


@pytest.mark.parametrize(
    ("duration_ms", "other_mib", "is_sudden"), [(4999, 0, True), (5000, 0, False), (100, 299, True), (100, 300, False)]
)
def test_crash_is_sudden_if_one_backend_exhausted_the_memory_before_an_agent_could_react(
    duration_ms: int, other_mib: int, is_sudden: bool
) -> None:
    history = MemoryHistory()
    history.record({7: 64 * MIB}, 10_000)
    history.record({7: 300 * MIB, 8: other_mib * MIB}, 10_000 + duration_ms)
    by_memory = history.find_responsible(10_000 + duration_ms, out_of_memory=True)
    assert by_memory is not None
    assert by_memory.is_sudden is is_sudden
    for line, expected in ((KILLED, is_sudden), (SEGFAULT, False)):
        combined = find_crashed_backend(POSTMASTER + line + SHUTDOWN, 100, by_memory)
        assert combined is not None
        assert combined.is_sudden is expected


def test_crash_is_not_sudden_if_small_backends_hold_most_of_the_memory() -> None:
    history = MemoryHistory()
    history.record({7: 100 * MIB}, 0)
    history.record({7: 100 * MIB, 8: 60 * MIB, 9: 60 * MIB}, 50)
    backend = history.find_responsible(100, out_of_memory=True)
    assert backend is not None
    assert (backend.pid, backend.is_sudden) == (7, False)


class Host:
    """A host with 1000 MiB whose backend 7 has a parallel worker, each of 100 MiB. Each round takes 0.25 s."""

    def __init__(self, monkeypatch: pytest.MonkeyPatch, **changes: dict[int, int]) -> None:
        """Use ``changes`` for the new values of each counter, by round."""
        self._changes = changes
        self._round = 0
        self.scans: list[int] = []
        self.changing: list[int] = []
        cpu_s = itertools.count(step=self._read("scan_ms", 0) / 1000)
        clocks = SimpleNamespace(monotonic=lambda: 100 + self._round / 4, thread_time=lambda: next(cpu_s))
        pages = 100 * MIB // mmap.PAGESIZE
        replacements = {
            "time": clocks,
            "read_counters": self._read_counters,
            "read_child_titles": lambda pid, known: {7: "app", 8: "parallel worker for PID 7"},
            "read_kernel_file": lambda path: b"1 %d 50 1" % (pages + 50),
            "read_process_state": lambda pid: ("Z" if self._read("exited", 0) else "S", 0),
            "read_memory_budget": lambda pid: SimpleNamespace(
                available_bytes=self._read("cgroup", 50), total_bytes=1000
            ),
        }
        for name, replacement in replacements.items():
            monkeypatch.setattr(crashes, name, replacement)

    def _read(self, name: str, default: int) -> int:
        values = [value for start, value in self._changes.get(name, {}).items() if start <= self._round]
        return values[-1] if values else default

    def _read_counters(self, path: str, *names: bytes) -> list[int]:
        if path == "/proc/vmstat":
            return [self._read("oom_kills", 3)]
        return [self._read("used_kib", 0), self._read("free_mib", 50) * 1024, 1000 * 1024]

    def _sleep(self, is_changing: bool) -> None:
        self.changing += [self._round] * is_changing
        self._round += 1

    def sample(self, rounds: int) -> int | None:
        """Return the memory of the backend that is held responsible for a crash after ``rounds``."""
        backend = crashes._sample_memory(
            1, lambda: self._round < rounds, lambda sizes: self.scans.append(self._round), self._sleep
        )
        return None if backend is None else backend.memory_bytes


@pytest.mark.parametrize(
    ("changes", "scans", "changing"),
    [
        ({}, [0, 8], []),
        ({"used_kib": {2: 16 * 1024 - 1}}, [0, 8], []),
        ({"used_kib": {2: 16 * 1024, 3: 0}}, [0, 2, 3, 11], [2, 3]),
        ({"used_kib": {n: n * MIB for n in range(12)}, "scan_ms": {0: 70}}, [0, 1, 4, 9], [*range(1, 12)]),
        ({"exited": {4: 1}}, [0], [8, 9, 10, 11]),
    ],
)
def test_backends_are_scanned_when_memory_changes_within_a_share_of_a_cpu(
    changes: dict[str, dict[int, int]], scans: list[int], changing: list[int], monkeypatch: pytest.MonkeyPatch
) -> None:
    host = Host(monkeypatch, **changes)
    host.sample(12)
    assert (host.scans, host.changing) == (scans, changing)


@pytest.mark.parametrize(
    ("changes", "is_responsible"),
    [
        ({}, False),
        ({"free_mib": {13: 49, 14: 50}}, True),
        ({"free_mib": {12: 49, 13: 50}}, False),
        ({"cgroup": {16: 49}}, True),
        ({"oom_kills": {8: 4}}, False),
        ({"oom_kills": {16: 4}}, True),
        ({"oom_kills": {20: 4}}, True),
    ],
)
def test_stable_backend_is_responsible_only_after_a_shortage_in_the_last_two_seconds(
    changes: dict[str, dict[int, int]], is_responsible: bool, monkeypatch: pytest.MonkeyPatch
) -> None:
    assert Host(monkeypatch, **changes).sample(20) == (200 * MIB if is_responsible else None)
