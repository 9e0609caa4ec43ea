"""The sessions that planned work would end, and the decisions of the drain (docs/internals/procedures.md).

A *drain* lets running work finish before a planned stop. It first waits for long work without delaying any client, and
then has the proxies hold new transactions until the open ones have ended.
"""

import json
from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from typing import Annotated, Any, Final

from pydantic import Field

from holdfast.core.model.errors import ConfigurationError, StoredStateError
from holdfast.core.model.formatting import format_duration
from holdfast.core.model.hold import HoldAcknowledgement
from holdfast.core.model.json_record import JsonRecord, StrictRecord

SESSIONS_PATH: Final = "/sessions"
AWAITED_PREFIX: Final = "must finish first: "
MAX_DRAIN_TIMEOUT_S: Final = 60
MAX_WAIT_TIMEOUT_S: Final = 86_400
SHORT_WORK_MS: Final = 1000
"""Age below which a transaction is not named, and below which one that cannot be held does not prevent a stop."""


@dataclass(frozen=True, slots=True)
class DrainOptions(StrictRecord):
    """The operator's choices for the sessions of a server that is about to stop."""

    wait_timeout_s: Annotated[int, Field(ge=0, le=MAX_WAIT_TIMEOUT_S)] = 60
    """Time for which running work is awaited before any client is held."""
    timeout_s: Annotated[int, Field(ge=1, le=MAX_DRAIN_TIMEOUT_S)] | None = None
    """Time for which new transactions are held while the open ones finish. None for the policy's value."""
    terminate_sessions: bool = False
    """The work that remains may be lost."""

    @classmethod
    def from_body(cls, body: Mapping[str, Any]) -> DrainOptions:
        """Parse the optional field ``drain`` of a request. Raises `ConfigurationError`."""
        try:
            return cls.from_json(json.dumps(body.get("drain", {})).encode())
        except StoredStateError as error:
            raise ConfigurationError(f'"drain" must be JSON such as {{"wait_timeout_s": 600}}: {error}') from None

    def to_body(self) -> dict[str, Any]:
        """Return the fields of a request. The defaults need none."""
        return {} if self == DEFAULT_DRAIN else {"drain": json.loads(self.to_json())}

    def describe_wait(self) -> str:
        return f"running work has {self.wait_timeout_s} s to finish, and no client is held"

    def describe_hold(self, default_timeout_s: int) -> str:
        result = "the rest fail with an error" if self.terminate_sessions else "otherwise the request is refused"
        return f"proxies hold new transactions, and open ones have {self.timeout_s or default_timeout_s} s; {result}"

    @property
    def max_duration_ms(self) -> int:
        """The time that a drain can add to a request."""
        return 1000 * (self.wait_timeout_s + (self.timeout_s or MAX_DRAIN_TIMEOUT_S))


DEFAULT_DRAIN: Final = DrainOptions()
UNCONDITIONAL_DRAIN: Final = DrainOptions(wait_timeout_s=0, terminate_sessions=True)
"""For a shutdown or a repair, which lets ordinary transactions finish but cannot be refused."""


@dataclass(frozen=True, slots=True)
class ClientBackend:
    """An application's session on a server. The text of its statement is omitted, because it can contain secrets."""

    pid: int
    user: str
    database: str
    application: str
    state: str
    """As in ``pg_stat_activity``."""
    work_start: str | None
    """The start of its statement or transaction, whichever is earlier, as an identifier. None if it is idle."""
    age_ms: int
    """The age of that work or, if there is none, of the session."""
    is_in_batch: bool = False
    """True if the server waits for the client's next message, and has not received a Sync."""

    @property
    def is_slow(self) -> bool:
        return self.work_start is not None and self.age_ms >= SHORT_WORK_MS

    @property
    def is_idle_in_transaction(self) -> bool:
        return self.state == "idle in transaction"

    def describe_replay(self) -> str:
        reason = "its idle transaction has only read, and fails if the new primary gives other results"
        return f"replaying {self.describe(reason)}"

    def describe(self, reason: str | None = None) -> str:
        """Return one line. The default reason is the session's work."""
        work = "a statement is running" if self.state == "active" else "a transaction is open"
        return (
            f"process {self.pid} (user {self.user}, database {self.database}, application "
            f"{self.application or 'unnamed'}, age {format_duration(self.age_ms)}): {reason or work}"
        )


@dataclass(frozen=True, slots=True)
class AffectedSessions(JsonRecord):
    """The response to ``GET /sessions``: one line for each session that a stop of the server would end."""

    lines: tuple[str, ...]
    slow_work: tuple[ClientBackend, ...] = ()
    """With the parameter ``work``, this takes the place of ``lines``."""
    blocked_standbys: tuple[str, ...] = ()
    """The standbys whose transactions block their WAL replay. A switchover waits for those."""


def describe_conflict(standby: str) -> str:
    return f"the transactions on standby {standby}, which block its WAL replay"


def collect_replayable(answers: Sequence[HoldAcknowledgement | None]) -> set[int]:
    return {pid for answer in answers if answer is not None for pid in answer.replayable_pids}


def describe_affected(backends: Sequence[ClientBackend], answers: Sequence[HoldAcknowledgement | None]) -> list[str]:
    """Describe the sessions that a stop would end. ``answers`` has None for a proxy that did not answer the survey."""
    known = [answer.backends for answer in answers if answer is not None and answer.backends is not None]
    pins = {pid: reasons for proxied in known for pid, reasons in proxied.items()}
    is_complete = len(known) == len(answers)
    replayable = collect_replayable(answers)
    slow = [backend for backend in backends if backend.is_slow]
    lines = [f"{AWAITED_PREFIX}{backend.describe()}" for backend in slow if backend.pid not in replayable]
    lines += [
        f"is replayed unless it ends first: {backend.describe()}" for backend in slow if backend.pid in replayable
    ]
    for backend in backends:
        if reasons := pins.get(backend.pid):
            reason = f"it cannot move ({'; '.join(reasons)})"
        elif is_complete and backend.pid not in pins:
            reason = "it does not use a proxy of this cluster"
        else:
            continue
        lines.append(f"loses its connection: {backend.describe(reason)}")
    if not is_complete:
        lines.append("a proxy did not report its sessions, so others may lose their connections")
    return lines


class WorkTracker:
    """The decisions of one drain. Work that is older than ``timeout_ms`` is long: no client is held for it."""

    def __init__(self, timeout_ms: int) -> None:
        self._timeout_ms = timeout_ms
        self._initial: set[tuple[int, str | None]] | None = None
        self._slow_pids: set[int] = set()

    def observe(self, backends: Sequence[ClientBackend]) -> list[ClientBackend]:
        """Record a sample, and return the sessions that have work."""
        work = [backend for backend in backends if backend.work_start is not None]
        if self._initial is None:
            self._initial = {(backend.pid, backend.work_start) for backend in work}
        self._slow_pids.update(backend.pid for backend in work if backend.is_slow)
        return work

    def is_long(self, backend: ClientBackend) -> bool:
        return backend.age_ms >= self._timeout_ms

    def delays_hold(self, backend: ClientBackend) -> bool:
        """Return whether to wait without a hold. Work of the first sample may be a long job that has just begun."""
        return self.is_long(backend) or (backend.pid, backend.work_start) in (self._initial or ())

    def delays_stop(self, backend: ClientBackend, held_ms: float) -> bool:
        """Return whether to keep holding for this work.

        Work that began during the hold bypasses the proxies, and a busy client always has some. It is therefore awaited
        only if its session has been seen with slow work.
        """
        return backend.age_ms >= held_ms or backend.pid in self._slow_pids
