"""What every statement passes on its way in and out, of the `admission.Admission` of its port."""

from __future__ import annotations

from abc import abstractmethod
from typing import Any

from holdfast.admission.limiter import ConcurrencyLimiter, Permit
from holdfast.proxy.net import syscalls


class AdmissionBase:
    """A gate and a clock. Who has to wait is the business of the `Admission`.

    What `door.pxd` declares as a function of C only compiled modules can call.
    """

    def __init__(self, limiter: ConcurrencyLimiter) -> None:
        self.limiter = limiter
        self.version = 0
        """Grows when classes change: permits of before are of no use then."""
        self._waiters: dict[Permit, Any] = {}

    def try_admit_fast(self, permit: Permit, now_s: float) -> bool:
        """Whether a statement may go to the server now, by the monotonic clock; if not, nothing has changed."""
        now_ms = now_s * 1000
        return self.limiter.try_admit_fast(permit, now_ms) or self.limiter.try_admit(permit, now_ms)

    def release(self, permit: Permit) -> None:
        """The statement has ended."""
        self.release_at(permit, syscalls.monotonic())

    def release_at(self, permit: Permit, now_s: float) -> None:
        """The same of a caller who has just looked at the monotonic clock."""
        if permit.is_admitted:
            self.limiter.complete(permit, now_s * 1000)
            if self._waiters:
                self._admit_waiters()

    @abstractmethod
    def _admit_waiters(self) -> None:
        """Let in who may go in now."""
