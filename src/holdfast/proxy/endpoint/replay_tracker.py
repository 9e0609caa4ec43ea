"""The counters of transaction replay on one port."""

from __future__ import annotations

from collections import Counter

from holdfast.proxy.protocol.replay_rules import IneligibleReason


class ReplayTracker:
    """Counts of the interrupted transactions of sessions that use replay. Each is counted once."""

    def __init__(self) -> None:
        self.replayed = 0
        self.mismatched = 0
        self.abandoned = 0
        self.ineligible: Counter[IneligibleReason] = Counter()

    def status(self) -> dict[str, object]:
        return {
            "replayed": self.replayed,
            "mismatched": self.mismatched,
            "abandoned": self.abandoned,
            "ineligible": {reason.value: self.ineligible[reason] for reason in IneligibleReason},
        }
