"""Measurements and results of a canary, and the requests to its agent."""

from collections import Counter
from collections.abc import Mapping
from dataclasses import dataclass, field
from enum import Enum, StrEnum, auto
from typing import Final, Literal, NamedTuple

from holdfast.core.model.json_record import JsonRecord

CANARY_RESULT_DCS_KEY: Final = "canary-result"
"""A sentence about the last canary, bound to a lease."""
TRIAL_PATH: Final = "/canary"


class CanaryResult(StrEnum):
    """The result of a comparison. Only a change that has passed is kept."""

    PASSED = "passed"
    HARMFUL = "harmful"
    INCONCLUSIVE = "inconclusive"


class Assessment(NamedTuple):
    """A result, and the measurements or the event that led to it."""

    result: CanaryResult
    reason: str


class Stage(Enum):
    """The conditions of a period, which determine how strictly it is judged."""

    WARM_UP = auto()
    SMALL_SHARE = auto()
    EQUAL_SHARE = auto()


class Histograms(NamedTuple):
    """The reads of one statement, by the buckets of `holdfast.core.model.canary`."""

    canary: Counter[int]
    control: Counter[int]
    """The reads of all unchanged standbys."""


class Period(NamedTuple):
    """The reads that were measured in one second, by fingerprint."""

    stage: Stage
    statements: Mapping[str, Histograms]


@dataclass(frozen=True, slots=True)
class TrialRequest(JsonRecord):
    """The body of ``POST /canary``. A *trial* is the part of a canary that its agent performs."""

    canary_id: str
    action: Literal["begin", "renew", "keep", "roll_back"]
    text: str = ""
    """The names of what is changed for ``begin``, and the reason for ``keep`` and ``roll_back``."""
    parameters: dict[str, str] = field(default_factory=dict)
    """The values that replace the cluster-wide ones."""
    includes_binaries: bool = False


@dataclass(frozen=True, slots=True)
class TrialStatus(JsonRecord):
    """The response to ``POST /canary``."""

    state: Literal["active", "rolling_back", "ended"]
    reason: str = ""
    """The reason why the trial is not active."""
    has_crashed: bool = False
    is_excluded: bool = False
    """True if the agent has excluded the node from reads, because the previous binaries no longer exist."""
