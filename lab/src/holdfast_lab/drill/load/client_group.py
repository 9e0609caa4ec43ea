"""Client group definitions and their results, exchanged as JSON with the load generator process."""

import math
from collections.abc import Mapping, Sequence
from dataclasses import asdict, dataclass
from typing import Any, NamedTuple

# Codes that take the place of an SQLSTATE in a result.
CLIENT_TIMEOUT = "client timeout"
CONNECTION_LOST = "connection lost"
UNFINISHED = "unfinished"  # still running at the time of the report
STALE = "stale"  # a read missed the client's own write

REJECTION_CODES = frozenset({"53300", "53400", "57P03", CLIENT_TIMEOUT})
"""Codes of statements that were rejected by overload protection or timed out."""


@dataclass(frozen=True, slots=True)
class ClientGroup:
    """Clients that repeat one statement. `name` is their application_name, which selects their traffic class."""

    name: str
    statement: str
    """SQL text. It may contain the parameter ``%(account)s`` and the schema placeholder ``{shop}``."""
    clients: int
    rate_per_s: float = 0.0
    """Open-loop arrival rate; 0 sends each statement as soon as the previous one completes."""
    capacity_multiple: float = 0.0
    """Additional arrival rate, as a multiple of the measured server capacity."""
    timeout_s: float = 30.0
    """Time after which a client abandons a statement and sends the next."""
    login_storm: bool = False
    """If true, each arrival is a new client that logs in, runs one query without a timeout, and stays connected."""
    in_transaction: bool = False
    """If true, BEGIN and COMMIT are sent as separate requests around the statement, as most drivers do."""
    first_statement: str = ""
    """A statement that precedes `statement`, with the same placeholders."""
    variants: Sequence[str] = ()
    """Texts of which a random one replaces the placeholder ``{variant}`` in each transaction."""

    def to_dict(self) -> dict[str, Any]:
        return asdict(self)


class StatementResult(NamedTuple):
    """Result of one statement. `at_ms` is its end in Unix milliseconds; `duration_ms` counts from when it was due."""

    at_ms: float
    duration_ms: float
    error: str
    """SQLSTATE or substitute code; empty on success."""


@dataclass(frozen=True, slots=True)
class GeneratorReport:
    """Results of a load generator so far."""

    results: Mapping[str, Sequence[StatementResult]]
    """Results by client group name."""
    cpu_fraction: float
    """Fraction of one CPU that the generator used."""

    @classmethod
    def from_dict(cls, raw: Mapping[str, Any]) -> GeneratorReport:
        results = {name: [StatementResult(*fields) for fields in entries] for name, entries in raw["results"].items()}
        return cls(results, raw["cpu_fraction"])

    def to_dict(self) -> dict[str, Any]:
        return {"results": self.results, "cpu_fraction": self.cpu_fraction}


@dataclass(frozen=True, slots=True)
class ClientStats:
    """Statistics of a client group over a time window."""

    tps: float
    p50_ms: float
    p99_ms: float
    """Unfinished statements count with the time that they had waited when the load ended."""
    refused: int
    """Statements that ended with one of `REJECTION_CODES`."""
    failed: int
    """Statements that failed for another reason."""
    stale: int = 0

    @classmethod
    def from_results(cls, results: Sequence[StatementResult], from_ms: float, to_ms: float) -> ClientStats:
        """Compute statistics for a window. If no statement completed in it, the latency is the window's length."""
        in_window = [result for result in results if from_ms <= result.at_ms < to_ms]
        done = sum(not result.error for result in in_window)
        refused = sum(result.error in REJECTION_CODES for result in in_window)
        stale = sum(result.error == STALE for result in in_window)
        failed = len(in_window) - refused - stale - sum(result.error in ("", UNFINISHED) for result in in_window)
        duration_ms = sorted(result.duration_ms for result in in_window if result.error in ("", UNFINISHED, STALE))
        duration_ms = duration_ms or [to_ms - from_ms]
        tps = 1000 * done / (to_ms - from_ms)
        return cls(tps, percentile(duration_ms, 0.5), percentile(duration_ms, 0.99), refused, failed, stale)


def percentile(ordered: Sequence[float], fraction: float) -> float:
    """Return the nearest-rank percentile of a sorted, non-empty sequence."""
    return ordered[max(0, math.ceil(fraction * len(ordered)) - 1)]
