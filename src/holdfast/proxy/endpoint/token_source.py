"""The compiled base of `CommitTracker`: the work that is done for every commit."""

from __future__ import annotations

import os
from collections.abc import Callable

from holdfast.proxy.routing.route_cache import OptionalFeature

IssuedToken = tuple[bytes, int, int]
"""A token's text, its epoch, and an LSN of that epoch that precedes it (0 if none is known)."""

_LSN_LENGTH = (8).to_bytes(4, "big")
_MAX_LATENCY_RATIO = 3.0
_LATENCY_MARGIN_S = 0.005
_MAX_READ_DELAY_S = 0.5


class TokenSource(OptionalFeature):
    """Source of unique commit tokens."""

    def __init__(self) -> None:
        super().__init__()
        self.commits = 0
        """Number of tokens that a server reported as written to the WAL."""
        self.read_random: Callable[[int], bytes] = os.urandom
        self._epoch = self._lsn = 0
        self._sent_s = 0.0
        self.last_commit_s = 0.0
        """Monotonic time at which the server acknowledged the last commit of a write, or 0."""
        self.first_commit_s = 0.0
        """Monotonic time at which a client was first told of a commit since this attribute was set to 0."""
        self._latency_s = 1.0  # exponential moving average
        self.commit_interval_s = 1.0
        """Exponential moving average of the time between commits, each counted as at most one second."""

    def record_commit(self, sent_s: float, now_s: float) -> None:
        """Record the acknowledgment of a commit that was sent at ``sent_s``. Both times are monotonic.

        A response that a busy proxy reads late does not show that the server was still working. Whatever exceeds
        a few times the usual latency is taken for such a delay, up to a limit, because the statement may be slow.
        """
        latency_s = min(now_s - sent_s, _MAX_LATENCY_RATIO * self._latency_s + _LATENCY_MARGIN_S)
        self._latency_s += (latency_s - self._latency_s) / 8
        committed_s = max(sent_s + latency_s, now_s - _MAX_READ_DELAY_S, self.last_commit_s)
        self.commit_interval_s += (min(committed_s - self.last_commit_s, 1.0) - self.commit_interval_s) / 8
        self.last_commit_s = committed_s
        if not self.first_commit_s:
            self.first_commit_s = now_s

    def record_delayed_commit(self, sent_s: float, arrived_s: float, now_s: float) -> None:
        """Record the acknowledgment of a commit whose response was withheld from the monotonic time ``arrived_s``."""
        self.first_commit_s = self.first_commit_s or now_s
        self.record_commit(min(sent_s, arrived_s), arrived_s)

    def issue_token(self, prefix: str, epoch: int, pid: int, checked_s: float) -> IssuedToken:
        """Return a new token for backend ``pid``, in the format that `TokenQuery` describes.

        ``checked_s`` is a monotonic time at which the backend was running. A crash ends all backends and discards
        unflushed WAL, so the LSN of a token that was sent before that time may lie beyond the current end of WAL.
        """
        # Whoever knows a token can report its commit as replayed, so one token must not reveal another.
        text = f"{prefix}-{self.read_random(8).hex()}-{pid}"
        return text.encode(), epoch, self._lsn if epoch == self._epoch and self._sent_s > checked_s else 0

    def record_token_row(self, epoch: int, row: bytes, sent_s: float) -> bool:
        """Record the LSN of a written token, which is a lower bound for later tokens of the epoch.

        ``row`` is the body of a DataRow or FunctionCallResponse, with the LSN in binary format or with NULL.
        The token was sent no earlier than the monotonic time ``sent_s``. Return whether it was written.
        """
        if row[-12:-8] != _LSN_LENGTH:
            return False
        self.commits += 1
        self.record_lsn(epoch, int.from_bytes(row[-8:], "big"), sent_s)
        return True

    def record_lsn(self, epoch: int, lsn: int, sent_s: float) -> None:
        """Record a position that the primary reported for a request sent no earlier than the monotonic ``sent_s``."""
        if sent_s > self._sent_s:
            self._epoch = epoch
            self._lsn = lsn
            self._sent_s = sent_s
