"""Clients that do one thing over and over, as a value, and what became of it. Both travel as JSON."""

from __future__ import annotations

import math
from collections.abc import Mapping, Sequence
from dataclasses import asdict, dataclass
from typing import Any, NamedTuple

GAVE_UP = "gave up"
"""In place of an SQLSTATE: the client had no answer within its patience."""
CUT_OFF = "cut off"
"""In place of an SQLSTATE: the connection was lost, or could not be made."""
SHED = frozenset({"53300", "53400", "57P03", GAVE_UP})
"""Refused by who protects the server, or never served. Anything else is a connection that was lost, or an error."""
UNFINISHED = "unfinished"
"""In place of an SQLSTATE: the load ended first."""

STALE = "stale"
"""In place of an SQLSTATE: a read that showed less than its client had written."""


@dataclass(frozen=True, slots=True)
class Crowd:
    """Clients with one ``application_name``, by which the policy knows their class."""

    name: str
    statement: str
    """With ``%(account)s``, if it wants one, and ``{shop}`` in place of the schema."""
    clients: int
    """Connections, each with one statement at a time."""
    rate_per_s: float = 0.0
    """Statements that become due in a second, whether or not earlier ones are answered; 0: as soon as one is."""
    capacities: float = 0.0
    """The same as a multiple of what the server was measured to do."""
    patience_s: float = 30.0
    """A client that has waited for so long gives up, and asks again at once."""
    newcomers: bool = False
    """Whether each one logs in when it is due, asks one thing, never gives up and stays; so many ``clients`` come."""

    def to_dict(self) -> dict[str, Any]:
        """A form for JSON."""
        return asdict(self)


class Answer(NamedTuple):
    """What became of one statement. Unix milliseconds; ``took_ms`` counts from when it was due."""

    at_ms: float
    took_ms: float
    error: str
    """An SQLSTATE, or what stands in its place; empty if it was done."""


@dataclass(frozen=True, slots=True)
class Report:
    """What a generator says at its end."""

    answers: Mapping[str, Sequence[Answer]]
    """By the name of the crowd."""
    late_ms: float
    """By how much the generator's own clock was late, at the 99th percentile."""
    cpu_share: float
    """Of one core, what the generator used."""

    @classmethod
    def from_dict(cls, raw: Mapping[str, Any]) -> Report:
        """Read what the generator's process wrote."""
        answers = {name: [Answer(*each) for each in found] for name, found in raw["answers"].items()}
        return cls(answers, raw["late_ms"], raw["cpu_share"])

    def to_dict(self) -> dict[str, Any]:
        """A form for JSON."""
        return asdict(self)


@dataclass(frozen=True, slots=True)
class Felt:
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
    def of(cls, answers: Sequence[Answer], from_ms: float, to_ms: float) -> Felt:
        """From what became of statements in that window; if nothing did, a wait as long as the window is assumed."""
        there = [answer for answer in answers if from_ms <= answer.at_ms < to_ms]
        done = sum(not answer.error for answer in there)
        refused = sum(answer.error in SHED for answer in there)
        stale = sum(answer.error == STALE for answer in there)
        failed = len(there) - refused - stale - sum(answer.error in ("", UNFINISHED) for answer in there)
        took_ms = sorted(answer.took_ms for answer in there if answer.error in ("", UNFINISHED, STALE))
        took_ms = took_ms or [to_ms - from_ms]
        tps = 1000 * done / (to_ms - from_ms)
        return cls(tps, percentile(took_ms, 0.5), percentile(took_ms, 0.99), refused, failed, stale)


def percentile(ordered: Sequence[float], share: float) -> float:
    """The value that a ``share`` of an ordered, non-empty sequence does not exceed."""
    return ordered[max(0, math.ceil(share * len(ordered)) - 1)]
