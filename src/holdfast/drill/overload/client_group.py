"""Clients that do one thing over and over, as a value, and what became of it. Both travel as JSON."""

from __future__ import annotations

import math
from collections.abc import Mapping, Sequence
from dataclasses import asdict, dataclass
from typing import Any, NamedTuple

CLIENT_TIMEOUT = "gave up"
"""In place of an SQLSTATE: the client had no answer within its patience."""
CONNECTION_LOST = "cut off"
"""In place of an SQLSTATE: the connection was lost, or could not be made."""
REJECTION_CODES = frozenset({"53300", "53400", "57P03", CLIENT_TIMEOUT})
"""Refused by who protects the server, or never served. Anything else is a connection that was lost, or an error."""
UNFINISHED = "unfinished"
"""In place of an SQLSTATE: the load ended first."""

STALE = "stale"
"""In place of an SQLSTATE: a read that showed less than its client had written."""


@dataclass(frozen=True, slots=True)
class ClientGroup:
    """Clients with one ``application_name``, by which the policy knows their class."""

    name: str
    statement: str
    """With ``%(account)s``, if it wants one, and ``{shop}`` in place of the schema."""
    clients: int
    """Connections, each with one statement at a time."""
    rate_per_s: float = 0.0
    """Statements that become due in a second, whether or not earlier ones are answered; 0: as soon as one is."""
    capacity_multiple: float = 0.0
    """The same as a multiple of what the server was measured to do."""
    timeout_s: float = 30.0
    """A client that has waited for so long gives up, and asks again at once."""
    login_storm: bool = False
    """Whether each one logs in when it is due, asks one thing, never gives up and stays; so many ``clients`` come."""

    def to_dict(self) -> dict[str, Any]:
        """A form for JSON."""
        return asdict(self)


class StatementResult(NamedTuple):
    """What became of one statement. Unix milliseconds; ``duration_ms`` counts from when it was due."""

    at_ms: float
    duration_ms: float
    error: str
    """An SQLSTATE, or what stands in its place; empty if it was done."""


@dataclass(frozen=True, slots=True)
class GeneratorReport:
    """What a generator says at its end."""

    results: Mapping[str, Sequence[StatementResult]]
    """By the name of the crowd."""
    loop_lag_ms: float
    """By how much the generator's own clock was late, at the 99th percentile."""
    cpu_fraction: float
    """Of one core, what the generator used."""

    @classmethod
    def from_dict(cls, raw: Mapping[str, Any]) -> GeneratorReport:
        """Read what the generator's process wrote."""
        results = {name: [StatementResult(*fields) for fields in entries] for name, entries in raw["results"].items()}
        return cls(results, raw["loop_lag_ms"], raw["cpu_fraction"])

    def to_dict(self) -> dict[str, Any]:
        """A form for JSON."""
        return asdict(self)


@dataclass(frozen=True, slots=True)
class ClientStats:
    """What one crowd met within a window of time."""

    tps: float
    p50_ms: float
    p99_ms: float
    """Who was still waiting at the end counts with the time that he had waited for."""
    refused: int
    """Statements that were shed."""
    failed: int
    """Statements that were not done for another reason."""
    stale: int = 0
    """Reads that showed less than their client had written."""

    @classmethod
    def from_results(cls, results: Sequence[StatementResult], from_ms: float, to_ms: float) -> ClientStats:
        """From what became of statements in that window; if nothing did, a wait as long as the window is assumed."""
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
    """The value that a ``share`` of an ordered, non-empty sequence does not exceed."""
    return ordered[max(0, math.ceil(fraction * len(ordered)) - 1)]
