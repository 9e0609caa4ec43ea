"""The state of one HTTP request, which the middleware shares with transactions and reads."""

from contextvars import ContextVar
from dataclasses import dataclass, field


@dataclass
class RequestContext:
    """The defaults for `key`, `scope` and `after` during one request."""

    key: str | None = None
    scope: str | None = None
    position: str | None = None
    """The position that reads wait for. Each commit advances it."""
    fingerprint: bytes = b""
    """The hash of the raw request, to which `key` is bound."""
    repeated: bool = False
    """True once a transaction has returned the stored result of an earlier call."""
    steps: set[tuple[str, str]] = field(default_factory=set, repr=False)
    """The stored scope and key of each step that is running or has succeeded."""


current_request: ContextVar[RequestContext | None] = ContextVar("holdfast_request", default=None)
