"""Rejection of non-essential work for a time after a failover. Times are milliseconds of a monotonic clock."""

from __future__ import annotations

from collections.abc import Callable

from pydantic import JsonValue

from holdfast.core.config.policy import Policy
from holdfast.core.model.proxy_status import ShedStatus


class Shedding:
    """The traffic classes that a port sheds, and for how long."""

    def __init__(self, record_event: Callable[[str, str | None, dict[str, JsonValue]], None]) -> None:
        self._record_event = record_event
        self.classes: tuple[str, ...] = ()
        """Empty unless work is being shed."""
        self.rejected = 0
        self._epoch = 0
        self._started_ms = 0.0
        self._duration_s = 0

    @property
    def ends_ms(self) -> float:
        return self._started_ms + 1000 * self._duration_s

    def start(self, policy: Policy, epoch: int, started_ms: float, now_ms: float) -> None:
        """Shed for what remains of the policy's time since the failover at ``started_ms``."""
        if not policy.shed_classes or now_ms >= started_ms + 1000 * policy.shed_min_duration_s:
            return
        self.classes = policy.shed_classes
        self.rejected = 0
        self._epoch = epoch
        self._started_ms = started_ms
        self._duration_s = policy.shed_min_duration_s
        detail: dict[str, JsonValue] = {"classes": ", ".join(self.classes), "min_duration_s": self._duration_s}
        self._record_event("shed.started", None, {**detail, "failover_epoch": epoch})

    def update(self, policy: Policy, now_ms: float) -> None:
        """Follow the policy and the clock. Neither resumes shedding that has ended."""
        self._duration_s = policy.shed_min_duration_s
        if self.classes and policy.admission and policy.shed_classes and now_ms < self.ends_ms:
            self.classes = policy.shed_classes
        else:
            self.end(now_ms)

    def end(self, now_ms: float) -> None:
        if self.classes:
            self.classes = ()
            detail: dict[str, JsonValue] = {"duration_ms": round(now_ms - self._started_ms), "rejected": self.rejected}
            self._record_event("shed.ended", None, {**detail, "failover_epoch": self._epoch})

    def status(self, now_ms: float) -> ShedStatus | None:
        if not self.classes:
            return None
        return {
            "epoch": self._epoch,
            "classes": list(self.classes),
            "since_ms": round(now_ms - self._started_ms),
            "min_duration_s": self._duration_s,
            "rejected": self.rejected,
        }
