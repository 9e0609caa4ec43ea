"""The counters and the memory of transaction replay on one port."""

from __future__ import annotations

from collections import Counter
from enum import StrEnum

from holdfast.core.model.proxy_status import ReplayStatus
from holdfast.proxy.endpoint.effect_checker import EffectChecker
from holdfast.proxy.protocol.replay_rules import IneligibleReason
from holdfast.proxy.protocol.transaction_record import RecordMemory


class ReplayResult(StrEnum):
    """The end of an eligible transaction's replay."""

    REPLAYED = "replayed"
    MISMATCHED = "mismatched"
    ABANDONED = "abandoned"
    """Ended by a timeout, a rejection, the client or another failure."""


class ReplayTracker:
    """The memory of the sessions' records, and the results of their interrupted transactions."""

    def __init__(self) -> None:
        self.memory = RecordMemory()
        self.results: Counter[ReplayResult | IneligibleReason] = Counter()
        self.effects = EffectChecker()
        self.confirmed_commits = 0
        """Interrupted commits that had succeeded, and whose clients received the normal response."""

    def count_outcomes(self) -> Counter[str]:
        """Return the number of interrupted transactions that have ``continued``, and that of the others by reason."""
        outcomes = Counter({result.value: count for result, count in self.results.items()})
        outcomes["continued"] = outcomes.pop(ReplayResult.REPLAYED.value, 0) + self.confirmed_commits
        return outcomes

    def status(self) -> ReplayStatus:
        return {
            "replayed": self.results[ReplayResult.REPLAYED],
            "mismatched": self.results[ReplayResult.MISMATCHED],
            "abandoned": self.results[ReplayResult.ABANDONED],
            "ineligible": {reason.value: self.results[reason] for reason in IneligibleReason},
            "recorded_bytes": self.memory.used_bytes,
        }
