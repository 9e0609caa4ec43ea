"""The state of one HTTP request, which the middleware shares with transactions and reads."""

from __future__ import annotations

from contextvars import ContextVar
from dataclasses import dataclass, field


@dataclass
class RequestContext:
    """The defaults for `key`, `scope` and `after` during one request."""

    key: str | None = None
    scope: str = ""
    position: str | None = None
    """The position that reads wait for. Each commit advances it."""
    track_position: bool = True
    """If false, commits leave `position` unchanged, which saves one query each."""
    repeated: bool = False
    """True once a transaction has returned the stored result of an earlier call."""
    _keys_taken: int = field(default=0, init=False, repr=False)
    _unfinished: dict[bytes, str] = field(default_factory=dict, init=False, repr=False)

    def take_key(self, fingerprint: bytes) -> str | None:
        """Return the request's key for its first transaction, and a numbered key for each later one."""
        if self.key is None:
            return None
        if fingerprint in self._unfinished:
            return self._unfinished.pop(fingerprint)
        self._keys_taken += 1
        # The middleware rejects a tab, so no HTTP client can send a numbered key.
        return self.key if self._keys_taken == 1 else f"{self.key}\t{self._keys_taken}"

    def return_key(self, fingerprint: bytes, key: str) -> None:
        """Keep the key of a failed call for a handler that repeats the call, whose commit may have succeeded."""
        self._unfinished[fingerprint] = key


current_request: ContextVar[RequestContext | None] = ContextVar("holdfast_request", default=None)
