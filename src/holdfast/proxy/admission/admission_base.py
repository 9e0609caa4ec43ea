"""The compiled parts of `Admission` and `Throttle`, which run for statements that need not wait."""

from __future__ import annotations

import hmac
import secrets
from abc import abstractmethod
from array import array
from collections.abc import Callable
from functools import lru_cache
from typing import Any, Final

from holdfast.core.pgwire import headers
from holdfast.proxy.admission.limiter import ConcurrencyLimiter, Permit
from holdfast.proxy.net import syscalls

HASH_BUCKETS: Final = 16384
UNLIMITED: Final = 1 << 24
_SALT_KEY: Final = secrets.token_bytes(16)
SHARED_BUCKET: Final = HASH_BUCKETS
"""The bucket of all queries that have never been quick. They share one burst window."""
_BUCKET_MASK = HASH_BUCKETS - 1  # these are C variables in the compiled module
_QUICK_MS = 25.0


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


@lru_cache(maxsize=1024)  # idle sessions share the integer
def compute_salt(user: str, database: str) -> int:
    """Return the secret that keeps the statements of a login apart from equal or colliding ones of other logins."""
    digest = hmac.digest(_SALT_KEY, ascii((user, database)).encode(), "sha256")
    return int.from_bytes(digest[:4], "big") >> 2


class SessionUsage:
    """A session's recent statements, for throttling. Times are milliseconds of the monotonic clock."""

    __slots__ = (
        "began_ms",
        "bucket",
        "completed_bits",
        "first_ms",
        "is_suspect",
        "opening_hash",
        "position",
        "running_hash",
        "salt",
        "transaction_began_ms",
    )

    def __init__(self, salt: int = 0) -> None:
        self.salt = salt
        """The result of `compute_salt` for the session's login."""
        self.running_hash = -1
        """Hash of the running statement; -1 if there is none."""
        self.bucket = 0
        self.began_ms = 0.0
        self.first_ms = 0.0
        """The end of the session's first statement."""
        self.transaction_began_ms = 0.0
        self.position = 0
        """The number of statements in the transaction."""
        self.opening_hash = 0
        """Hash of the transaction's first statement after BEGIN."""
        self.completed_bits = 0
        """Bloom filter of the statements that the session has run, with one bit for each."""
        self.is_suspect = False
        """True if the session's statements are expected to be expensive unless their query has been fast."""

    def is_familiar_with(self, statement_hash: int) -> bool:
        """Return False if the session certainly has not run the statement before."""
        return bool(self.completed_bits >> ((statement_hash ^ self.salt) % 61) & 1)


class StatementCounter:
    """The statements of one port. Arrays have a fixed size, and are indexed by statement hash modulo `HASH_BUCKETS`.

    ``on_burst_progress`` receives the bucket and the duration in milliseconds of an execution for which others wait.
    """

    def __init__(self, on_burst_progress: Callable[[int, float], None]) -> None:
        self.on_burst_progress = on_burst_progress
        self.is_enforcing = False
        self.restricts_writes = False
        self.executions = array("i", bytes(4 * (HASH_BUCKETS + 1)))
        """Cumulative counts, which wrap around."""
        self.running = self.executions[:]
        self.running_count = 0
        self.min_window = UNLIMITED
        self.windows = self.executions[:]
        """The number of executions beyond `min_window` that may run without a wait (see `bursts`)."""
        self.bursts: dict[int, Any] = {}
        self.cheap_sessions: dict[int, dict[Any, float]] = {}
        """`CostHistory.cheap` for the hash of each throttled statement."""
        self._executions = self.executions  # typed views in the compiled module
        self._running = self.running
        self._windows = self.windows
        self._quick_hashes = self.executions[:]
        self._shortest_ms = array("d", bytes(8 * HASH_BUCKETS))

    def hash_statement(self, data: bytes, start: int, usage: SessionUsage) -> int:
        """Hash a session's SQL text from ``start`` on. The compiled module's values differ from those of `headers`."""
        return headers.hash_statement(data, start) ^ usage.salt

    def get_bucket(self, statement_hash: int) -> int:
        """Return the index of a statement in `running` and `windows`."""
        bucket = statement_hash & _BUCKET_MASK
        return bucket if self._quick_hashes[bucket] == statement_hash else _BUCKET_MASK + 1

    def has_completed_within(self, statement_hash: int, duration_ms: float) -> bool:
        """Return whether an execution has been that fast, and so that cheap. Only quick ones are remembered."""
        bucket = self.get_bucket(statement_hash)
        return bucket != SHARED_BUCKET and self._shortest_ms[bucket] < duration_ms

    def begin(self, usage: SessionUsage, statement_hash: int, is_first: bool, now_ms: float) -> None:
        """Count the start of an execution. ``is_first`` is true if no transaction is open."""
        if usage.running_hash >= 0:  # of a pipeline, only the last statement counts as running
            self._running[usage.bucket] -= 1
            self.running_count -= 1
        bucket = statement_hash & _BUCKET_MASK
        self._executions[bucket] = (self._executions[bucket] + 1) & 0x3FFFFFFF
        usage.bucket = self.get_bucket(statement_hash)
        self._running[usage.bucket] += 1
        self.running_count += 1
        usage.running_hash = statement_hash
        usage.began_ms = now_ms
        if is_first:
            usage.position = 0
            usage.opening_hash = 0
            usage.transaction_began_ms = now_ms
        usage.position += 1
        if usage.position == 2:
            usage.opening_hash = statement_hash

    def end(self, usage: SessionUsage, now_ms: float) -> None:
        """Count the end of the session's execution, if it has one."""
        if usage.running_hash < 0:
            return
        bucket = usage.bucket
        duration_ms = now_ms - usage.began_ms
        if duration_ms < _QUICK_MS:
            index = usage.running_hash & _BUCKET_MASK
            if self._quick_hashes[index] != usage.running_hash or duration_ms < self._shortest_ms[index]:
                self._quick_hashes[index] = usage.running_hash
                self._shortest_ms[index] = duration_ms
        if not usage.completed_bits:
            usage.first_ms = now_ms
        bit = 1  # has 64 bits in the compiled module
        usage.completed_bits |= bit << ((usage.running_hash ^ usage.salt) % 61)
        usage.running_hash = -1
        self._running[bucket] -= 1
        self.running_count -= 1
        if self.bursts and bucket in self.bursts:
            self.on_burst_progress(bucket, duration_ms)

    def is_window_full(self, statement_hash: int) -> bool:
        bucket = self.get_bucket(statement_hash)
        return self._running[bucket] >= self.min_window + self._windows[bucket]

    def may_delay(self, usage: SessionUsage, statement_hash: int) -> bool:
        """Return False if the statement certainly need not wait."""
        if self.is_enforcing:
            if self.restricts_writes:  # only the general path recognizes writes
                return True
            sessions = self.cheap_sessions.get(statement_hash)
            if sessions is not None:
                return usage not in sessions
            if usage.is_suspect:
                return True
        return self.is_window_full(statement_hash)
