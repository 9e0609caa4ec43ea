"""Detection of lock queues, low memory and I/O waits, in live samples and in the snapshot of a failing primary."""

from collections.abc import Iterator, Mapping, Sequence
from dataclasses import dataclass
from typing import Final

from holdfast.core.model.findings import LOW_MEMORY_PERCENT, Finding, Severity
from holdfast.core.model.formatting import format_bytes, format_duration, pluralize
from holdfast.core.model.lock_graph import find_root_blockers

_BLOCKED_MS: Final = 1000
_MAX_QUEUES: Final = 3
_MAX_RELATIONS: Final = 5


@dataclass(frozen=True, slots=True)
class SessionSample:
    """A session that is not idle. ``label`` names its user, database, application and statement, without values."""

    pid: int
    label: str
    wait: str
    """``lock``, ``standby``, ``wal``, ``io``, ``cpu``, ``client`` (idle in a transaction) or ``other``."""
    transaction_ms: int = 0
    blocked_by: tuple[int, ...] = ()
    blocked_ms: int = 0
    blocked_on: str = ""
    """The relation of the awaited lock, such as ``table public.orders``, if it has one."""


@dataclass(frozen=True, slots=True)
class MemoryState:
    """The host's memory, and the backend that has the most private memory while it is short."""

    available_bytes: int
    total_bytes: int
    largest_pid: int = 0
    largest_bytes: int = 0

    @property
    def is_low(self) -> bool:
        return 100 * self.available_bytes < LOW_MEMORY_PERCENT * self.total_bytes


def describe_backend(session: SessionSample) -> str:
    state = "idle in a transaction" if session.wait == "client" else "in a transaction"
    return f"backend {session.pid}, {state} that began {format_duration(session.transaction_ms)} ago ({session.label})"


def check_locks(samples: Sequence[SessionSample], *, is_failing: bool = False) -> Iterator[Finding]:
    """Report the heads of the longest lock queues, with the sessions that they block directly or indirectly.

    Short waits are normal, but on a server that ``is_failing``, any queue of two sessions is reported.
    """
    sessions = {session.pid: session for session in samples}
    waits_for = {s.pid: s.blocked_by for s in samples if s.blocked_by}
    queues: dict[int, list[int]] = {}
    relations: dict[int, set[str]] = {}
    for pid in waits_for:
        for root in find_root_blockers(pid, waits_for):
            queues.setdefault(root, []).append(sessions[pid].blocked_ms)
            relations.setdefault(root, set()).add(sessions[pid].blocked_on)
    lasting = [
        (pid, waits_ms)
        for pid, waits_ms in queues.items()
        if max(waits_ms) >= _BLOCKED_MS or (is_failing and len(waits_ms) > 1)
    ]
    for pid, waits_ms in sorted(lasting, key=lambda item: -len(item[1]))[:_MAX_QUEUES]:
        holder = describe_backend(sessions[pid]) if pid in sessions else f"backend {pid}"
        hint = (
            "End the transaction, or find the session's ID with `holdfast traffic activity` and run "
            "`holdfast traffic cancel SESSION --terminate`. max_blocking_ms automates this."
        )
        if pid == 0:
            holder = "a prepared transaction"
            hint = "Commit or roll back the transaction; see `SELECT * FROM pg_prepared_xacts`."
        message = f"{pluralize(len(waits_ms), 'session')} waited up to {format_duration(max(waits_ms))} for {holder}"
        if names := sorted(relations[pid] - {""}):
            message += f", on {', '.join(names[:_MAX_RELATIONS])}"
        # One waiter is often intended, such as a concurrent index build or a spare worker on an advisory lock.
        yield Finding("lock_holder", Severity.ERROR if len(waits_ms) > 1 else Severity.WARNING, message, hint=hint)


def check_memory(memory: MemoryState | None, sessions: Sequence[SessionSample] = ()) -> Iterator[Finding]:
    if memory is None or not memory.is_low:
        return
    message = f"{format_bytes(memory.available_bytes)} of {format_bytes(memory.total_bytes)} of memory are available"
    if 20 * memory.largest_bytes < memory.total_bytes:
        message += ", and no single backend is large" if memory.largest_pid else ""
        hint = "Lower the pool sizes, work_mem or shared_buffers, or look for other processes on the host."
        yield Finding("memory_low", Severity.ERROR, message, hint=hint)
        return
    label = next((session.label for session in sessions if session.pid == memory.largest_pid), "idle")
    message += f"; backend {memory.largest_pid} uses {format_bytes(memory.largest_bytes)} ({label})"
    hint = f"Run `SELECT pg_terminate_backend({memory.largest_pid})`, and check the query's plan and work_mem."
    yield Finding("large_backend", Severity.ERROR, message, hint=hint)


def check_io(waiting: Mapping[str, float], running: float, *, is_checkpointing: bool) -> Iterator[Finding]:
    """Report if at least as many sessions wait for I/O as run. ``waiting`` has their mean number by label."""
    total = sum(waiting.values())
    if total < max(2, running):
        return
    label = max(waiting, key=waiting.__getitem__)
    message = f"{total:.0f} sessions wait for I/O, {waiting[label]:.0f} of them for {label}"
    if is_checkpointing:
        yield Finding("checkpoint", Severity.WARNING, f"a checkpoint is writing, and {message}")
    else:
        hint = "Tune that query, or raise shared_buffers or the volume's IOPS limit."
        yield Finding("io_saturated", Severity.WARNING, message, hint=hint)
