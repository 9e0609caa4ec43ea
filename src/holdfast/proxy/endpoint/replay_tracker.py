"""The counters and the memory of transaction replay on one port."""

from __future__ import annotations

from collections import Counter
from enum import StrEnum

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

    def status(self) -> dict[str, object]:
        return {
            **{result.value: self.results[result] for result in ReplayResult},
            "ineligible": {reason.value: self.results[reason] for reason in IneligibleReason},
            "recorded_bytes": self.memory.used_bytes,
        }
