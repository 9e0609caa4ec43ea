"""The compiled parts of `Admission` and `Throttle`, which run for statements that need not wait."""

from __future__ import annotations

from abc import abstractmethod
from array import array
from typing import Any, Final

from holdfast.admission.limiter import ConcurrencyLimiter, Permit
from holdfast.pgwire import headers
from holdfast.proxy.net import syscalls

HASH_BUCKETS: Final = 16384
_BUCKET_MASK = HASH_BUCKETS - 1  # a C constant in the compiled module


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


class StatementCounter:
    """Base of `Throttle`. Its tables have a fixed size, and are indexed by the statement hash modulo `HASH_BUCKETS`."""

    def __init__(self) -> None:
        self.is_counting = False
        """True while the server is saturated. Otherwise, statements are not even hashed."""
        self.is_enforcing = False
        self.executions = array("I", bytes(4 * HASH_BUCKETS))
        """Cumulative counts, which wrap around."""
        self._executions = self.executions
        self.throttled = bytearray(HASH_BUCKETS)

    def hash_statement(self, data: bytes, start: int) -> int:
        """Hash the SQL text from ``start`` on. The compiled module's values differ from those of `headers`."""
        return headers.hash_statement(data, start)

    def count(self, permit: Permit, data: bytes, start: int, is_first: bool) -> None:
        """Count an execution. ``is_first`` is true if no transaction is open."""
        statement_hash = self.hash_statement(data, start)
        bucket = statement_hash & _BUCKET_MASK
        self._executions[bucket] = (self._executions[bucket] + 1) & 0x7FFFFFFF
        if is_first:
            permit.statement_count = permit.opening_hash = 0
        permit.statement_count += 1
        if permit.statement_count == 2:
            permit.opening_hash = statement_hash

    def may_throttle(self, permit: Permit, data: bytes, start: int) -> bool:
        """Return False if the statement certainly is not subject to a query limit."""
        return permit.is_suspect or self.throttled[self.hash_statement(data, start) & _BUCKET_MASK] != 0
