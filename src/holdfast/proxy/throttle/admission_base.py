"""The compiled part of `Admission`: admission and release of statements that need not wait."""

from __future__ import annotations

from abc import abstractmethod
from typing import Any

from holdfast.admission.limiter import ConcurrencyLimiter, Permit
from holdfast.proxy.net import syscalls


class AdmissionBase:
    """Base of `Admission`. Methods declared ``cdef`` in the ``.pxd`` file are visible only to compiled code."""

    def __init__(self, limiter: ConcurrencyLimiter) -> None:
        self.limiter = limiter
        self.version = 0
        """Counter of policy changes. Permits created for an earlier version must be replaced."""
        self._waiters: dict[Permit, Any] = {}

    def try_admit_fast(self, permit: Permit, now_s: float) -> bool:
        """Admit a statement if the limits allow it; otherwise change nothing. ``now_s`` is the monotonic time."""
        now_ms = now_s * 1000
        return self.limiter.try_admit_fast(permit, now_ms) or self.limiter.try_admit(permit, now_ms)

    def release(self, permit: Permit) -> None:
        """Release the permit of a completed statement and admit waiters."""
        self.release_at(permit, syscalls.monotonic())

    def release_at(self, permit: Permit, now_s: float) -> None:
        if permit.is_admitted:
            self.limiter.complete(permit, now_s * 1000)
            if self._waiters:
                self._admit_waiters()

    @abstractmethod
    def _admit_waiters(self) -> None: ...
