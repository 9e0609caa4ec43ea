"""The compiled base of `CommitTracker`: the work that is done for every commit."""

from __future__ import annotations

import secrets

from holdfast.proxy.routing.route_cache import OptionalFeature

IssuedToken = tuple[bytes, int, int]
"""A token's text, its epoch, and an LSN of that epoch that precedes it (0 if none is known)."""

_LSN_LENGTH = (8).to_bytes(4, "big")


class TokenSource(OptionalFeature):
    """Source of unique commit tokens."""

    def __init__(self) -> None:
        super().__init__()
        self.commits = 0
        """Number of tokens that a server reported as written to the WAL."""
        self._token_prefix = secrets.token_hex(8)
        self._issued_count = self._epoch = self._lsn = 0

    def issue_token(self, epoch: int, pid: int) -> IssuedToken:
        """Return a new token for backend ``pid``, in the format that `TokenQuery` describes."""
        self._issued_count += 1
        text = f"{self._token_prefix}-{self._issued_count}-{pid}"
        return text.encode(), epoch, self._lsn if epoch == self._epoch else 0

    def record_token_row(self, epoch: int, row: bytes) -> None:
        """Record the LSN of a written token, which is a lower bound for later tokens of the epoch.

        ``row`` is the body of a DataRow or FunctionCallResponse, with the LSN in binary format or with NULL.
        """
        if row[-12:-8] != _LSN_LENGTH:
            return
        self.commits += 1
        lsn = int.from_bytes(row[-8:], "big")
        if epoch != self._epoch or lsn > self._lsn:
            self._epoch, self._lsn = epoch, lsn
