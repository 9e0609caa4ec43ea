"""Comparison of the clients' own records with the rows that the cluster has kept. The proxy is not consulted."""

import re
from collections import Counter
from collections.abc import Collection, Iterable, Mapping, Sequence
from dataclasses import dataclass, field
from enum import Enum, auto
from typing import Final

MIN_UNAFFECTED_PERCENT: Final = 99
_ROLLED_BACK: Final = frozenset({"40001", "40P01", "57P01"})
"""Responses to a commit which state that it did not happen (docs/client/errors.md). The drill stops no proxy."""
_PGBENCH_ABORT: Final = re.compile(r"aborted in command (\d+)")
_PGBENCH_COMMIT: Final = 10
"""Position of END in the built-in script ``tpcb-like``."""


class Replay(Enum):
    """The expected result of replaying the transactions of a kind of client."""

    SUCCEEDS = auto()
    """The transactions are eligible."""
    FAILS = auto()
    """A second execution cannot return the same results."""
    EITHER = auto()


@dataclass(frozen=True, slots=True)
class Attempt:
    """A transaction as its client recorded it. No client retries. Times are Unix milliseconds."""

    client: str
    """The kind of the client, a slash, and a number."""
    number: int
    start_ms: float
    end_ms: float
    seen: int | None = None
    """The value that the client received for `Row.produced`."""
    error: str | None = None
    """The SQLSTATE, or another description if there is none. None if the commit was acknowledged."""
    has_sent_commit: bool = True

    @property
    def kind(self) -> str:
        return self.client.partition("/")[0]

    @property
    def is_in_doubt(self) -> bool:
        return self.error is not None and self.has_sent_commit and self.error not in _ROLLED_BACK


@dataclass(frozen=True, slots=True)
class Row:
    """The row of a committed transaction, with the value that the server computed in the execution that committed."""

    client: str
    number: int
    produced: int | None = None


@dataclass(slots=True)
class KindStats:
    """Transactions of one kind of client. Every failed transaction counts as interrupted."""

    acknowledged: int = 0
    interrupted: int = 0
    errors: dict[str, int] = field(default_factory=dict)

    @property
    def failed(self) -> int:
        return sum(self.errors.values())


def parse_pgbench_run(client: str, log: str, status: int, stderr: str) -> list[Attempt]:
    """Return the transactions of a pgbench process with one client, ``--log`` and ``--rate``.

    Those that may have committed are numbered from 1, like the result of `number_history`; the others have number 0.
    See "Per-Transaction Logging" in the manual of pgbench.
    """
    attempts = []
    number = 0
    for line in log.splitlines():
        _, _, latency_us, _, end_s, end_us, lag_us = line.split()
        end_ms = int(end_s) * 1000 + int(end_us) / 1000
        if latency_us.isdigit():
            number += 1
            attempts.append(Attempt(client, number, end_ms - (int(latency_us) - int(lag_us)) / 1000, end_ms))
        else:  # pgbench 15 and later continue after a serialization failure or a deadlock
            attempts.append(Attempt(client, 0, end_ms, end_ms, error="40001"))
    if status != 0:
        command = _PGBENCH_ABORT.search(stderr)
        has_sent_commit = command is not None and int(command[1]) == _PGBENCH_COMMIT
        attempts.append(Attempt(client, number + 1, 0, 0, error="aborted", has_sent_commit=has_sent_commit))
    return attempts


def number_history(history: Iterable[tuple[str, tuple[int, ...]]]) -> list[Row]:
    """Assign numbers to each client's rows of ``pgbench_history``, given as (client, values) in insertion order.

    A row that repeats the client's previous values keeps its number, so that a duplicate cannot conceal a loss.
    Two transactions draw the same values with a probability below 1e-10.
    """
    rows: list[Row] = []
    last: dict[str, tuple[int, tuple[int, ...]]] = {}
    for client, values in history:
        number, previous = last.get(client, (0, ()))
        last[client] = (number + (values != previous), values)
        rows.append(Row(client, last[client][0]))
    return rows


def find_lost(attempts: Iterable[Attempt], rows: Iterable[Row]) -> set[tuple[str, int]]:
    """Return the acknowledged transactions that have no row, as (client, number)."""
    return {(a.client, a.number) for a in attempts if a.error is None} - {(r.client, r.number) for r in rows}


def check_rows(attempts: Collection[Attempt], rows: Collection[Row]) -> list[str]:
    """Describe the transactions that are lost, duplicated, or committed contrary to what their client was told."""
    counts = Counter((row.client, row.number) for row in rows)
    seen = {(a.client, a.number): a.seen for a in attempts if a.error is None or a.is_in_doubt}
    findings = {
        "{} acknowledged transactions are lost": find_lost(attempts, rows),
        "{} transactions were committed more than once": {key for key, count in counts.items() if count > 1},
        "{} transactions were committed although they failed or were never sent": counts.keys() - seen.keys(),
        "{} transactions were committed with other results than their client received": {
            (row.client, row.number) for row in rows if seen.get((row.client, row.number)) not in (None, row.produced)
        },
    }
    return [f"{text.format(len(found))}, such as {min(found)}" for text, found in findings.items() if found]


def check_totals(table: str, totals: Mapping[object, int], changes: Iterable[tuple[object, int]]) -> list[str]:
    """Describe the rows of ``table`` whose value is not the sum of their ``changes``. A missing total is 0."""
    differences = Counter(totals)
    for key, amount in changes:
        differences[key] -= amount
    wrong = [key for key, difference in differences.items() if difference]
    return [f"{len(wrong)} rows of {table} differ from the sum of their changes, such as {wrong[0]}"] if wrong else []


def summarize(attempts: Iterable[Attempt], outages: Sequence[tuple[float, float]]) -> dict[str, KindStats]:
    """Count the transactions by kind. ``outages`` holds the time of each crash and of the start of its failover.

    A transaction was interrupted if it spans an outage, because the crashed server cannot have acknowledged it.
    """
    kinds: dict[str, KindStats] = {}
    for attempt in attempts:
        stats = kinds.setdefault(attempt.kind, KindStats())
        if attempt.error is None:
            stats.acknowledged += 1
            stats.interrupted += any(attempt.start_ms < start and end < attempt.end_ms for start, end in outages)
        else:
            stats.interrupted += 1
            stats.errors[attempt.error] = stats.errors.get(attempt.error, 0) + 1
    return dict(sorted(kinds.items()))


def count_eligible(kinds: Mapping[str, KindStats], expected: Mapping[str, Replay]) -> tuple[int, int]:
    """Return the number of interrupted transactions of the eligible kinds, and how many of them saw no error."""
    selected = [stats for kind, stats in kinds.items() if expected[kind] is Replay.SUCCEEDS]
    return sum(s.interrupted for s in selected), sum(s.interrupted - s.failed for s in selected)


def check_interruptions(kinds: Mapping[str, KindStats], crashes: int, expected: Mapping[str, Replay]) -> list[str]:
    """Describe an excess of errors in the eligible kinds, and each kind that the crashes have not tested."""
    problems = []
    minimum = (crashes + 1) // 2
    for kind, replay in expected.items():
        stats = kinds.get(kind, KindStats())
        if stats.interrupted < minimum:
            problems.append(f"{kind}: {stats.interrupted} transactions were interrupted, but the drill needs {minimum}")
        elif replay is Replay.FAILS and not stats.failed:
            problems.append(f"{kind}: no transaction failed, although a replay cannot reproduce its results")
    interrupted, unaffected = count_eligible(kinds, expected)
    if unaffected * 100 < interrupted * MIN_UNAFFECTED_PERCENT:
        problems.append(
            f"{interrupted - unaffected} of {interrupted} eligible interrupted transactions failed; "
            f"at least {MIN_UNAFFECTED_PERCENT} % must see no error"
        )
    return problems
