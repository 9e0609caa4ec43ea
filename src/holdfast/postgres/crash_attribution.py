"""Attribution of a server crash to a backend, from the server log or from memory samples.

Times are milliseconds of a monotonic clock.
"""

import re
from collections.abc import Mapping
from dataclasses import dataclass, replace
from typing import Final

from holdfast.core.model.crash import BackendEvidence

MIB: Final = 1 << 20
LARGE_BYTES: Final = 64 * MIB
"""Private memory below which a backend is never held responsible."""
GROWTH_BYTES: Final = 16 * MIB
GROWTH_WINDOW_MS: Final = 2000
"""A backend is growing if it gained `GROWTH_BYTES` within this time."""
EXIT_WINDOW_MS: Final = 500
"""A backend that disappeared this shortly before the postmaster is considered to have died with it."""
REACTION_MS: Final = 5000
"""Time that the agent of a saturated host may need to notice a large backend and terminate it."""

# LogChildExit() in postmaster.c. PostgreSQL 18 says "client backend" instead of "server process".
_CHILD_EXIT: Final = re.compile(
    r"^(?!\t)(?P<prefix>(?:(?!:  ).)*):  (?:00000: )?(?P<process>[^(\n]*) \(PID (?P<pid>\d{1,10})\) "
    r"(?P<how>was terminated by signal (?P<signal>\d+)|exited with exit code (?P<code>\d+)).*\n",
    re.MULTILINE,
)
_BACKENDS: Final = ("server process", "client backend")
_PREFIX_PID: Final = re.compile(r"\[(\d+)\]")
_STORAGE_PANIC: Final = re.compile(r"PANIC:  (?:\w{5}: )?could not ")
_POSTMASTER_SURVIVED: Final = re.compile("shutting down because|abnormal database system shutdown")


def find_crashed_backend(
    log: str, postmaster_pid: int, by_memory: BackendEvidence | None = None
) -> BackendEvidence | None:
    """Return the backend whose death the postmaster logged as the cause of the crash, if any.

    ``log`` is the end of the log of a server that has crashed, written with ``lc_messages = C``. The postmaster reports
    only the first process that fails. A client can add a report, so several mean nothing. The result includes the
    memory use in ``by_memory`` if SIGKILL, as from the OOM killer, ended that same backend.

    The report of a parallel worker names no session, and its statement may imitate that of another role.
    """
    has_prefix = f"[{postmaster_pid}]" in log
    reports = []
    for match in _CHILD_EXIT.finditer(log):
        writer = _PREFIX_PID.search(match["prefix"])
        is_from_postmaster = not has_prefix if writer is None else writer[1] == str(postmaster_pid)
        is_routine = match["code"] == "0" or (match["code"] == "1" and match["process"].startswith("background worker"))
        if is_from_postmaster and match["prefix"].endswith("LOG") and not is_routine:
            reports.append(match)
    if len(reports) != 1:
        return None
    (match,) = reports
    if match["process"] not in _BACKENDS or match["code"] in ("1", "2"):
        return None
    if match["signal"] == "6" and _STORAGE_PANIC.search(log, 0, match.start()):
        return None  # a full or failed disk aborts the next backend that writes
    if match["signal"] == "9" and not _POSTMASTER_SURVIVED.search(log, match.end()):
        return None  # the whole server was killed, and this backend happened to be first
    logged = BackendEvidence(int(match["pid"]), "quarantine.crashed", f"backend {match['pid']} {match['how']}")
    if match["signal"] == "9" and by_memory is not None and by_memory.pid == logged.pid:
        return replace(by_memory, rule=logged.rule, detail=logged.detail)
    return logged


@dataclass(slots=True)
class _MemoryUsage:
    size_bytes: int
    large_since_ms: float
    grew_ms: float
    released_ms: float | None = None


class MemoryHistory:
    """Private memory of the large backends of one postmaster."""

    def __init__(self) -> None:
        self._large: dict[int, _MemoryUsage] = {}
        self._survived_bytes = 0
        """The most that a backend has used and released without a crash."""
        self._peak_total_bytes = 0
        """The most that all backends have used together."""

    def record(self, sizes_bytes: Mapping[int, int], now_ms: float) -> None:
        """Add a sample of all backends, keyed by process ID."""
        for pid, usage in list(self._large.items()):
            is_small = 2 * sizes_bytes.get(pid, 0) < usage.size_bytes
            if usage.released_ms is None:
                usage.released_ms = now_ms if is_small else None
            elif not is_small or now_ms - usage.released_ms > EXIT_WINDOW_MS:
                self._survived_bytes = max(self._survived_bytes, self._large.pop(pid).size_bytes)
        self._peak_total_bytes = max(self._peak_total_bytes, sum(sizes_bytes.values()))
        for pid, size_bytes in sizes_bytes.items():
            previous = self._large.get(pid)
            if size_bytes >= (LARGE_BYTES if previous is None else previous.size_bytes + GROWTH_BYTES):
                large_since_ms = now_ms if previous is None else previous.large_since_ms
                self._large[pid] = _MemoryUsage(size_bytes, large_since_ms, now_ms)

    def find_responsible(self, crashed_ms: float, *, out_of_memory: bool) -> BackendEvidence | None:
        """Return the largest backend if its memory use explains a crash at ``crashed_ms``.

        It does if the kernel reported a shortage (``out_of_memory``). Limits that are enforced from user space leave no
        such trace, so it also does if the backend was still growing, beyond twice the most that the server survived.
        """
        alive = {
            pid: usage
            for pid, usage in self._large.items()
            if usage.released_ms is None or crashed_ms - usage.released_ms <= EXIT_WINDOW_MS
        }
        if not alive:
            return None
        pid, usage = max(alive.items(), key=lambda item: item[1].size_bytes)
        is_growing = crashed_ms - usage.grew_ms <= GROWTH_WINDOW_MS and usage.size_bytes > 2 * self._survived_bytes
        if not (out_of_memory or is_growing):
            return None
        context = "when memory ran out" if out_of_memory else "and was still growing"
        detail = f"backend {pid} used {usage.size_bytes // MIB} MiB of private memory {context}"
        # If many executions exhausted the memory together, one of them alone is harmless.
        together = [u for u in alive.values() if u is usage or crashed_ms - u.grew_ms <= GROWTH_WINDOW_MS]
        # Another user could have filled the memory with many small backends.
        is_sudden = 2 * usage.size_bytes > self._peak_total_bytes and crashed_ms - usage.large_since_ms < REACTION_MS
        return BackendEvidence(pid, "quarantine.memory", detail, sum(u.size_bytes for u in together), is_sudden)
