"""Requests that make the proxies hold clients, and the proxies' answers.

During a hold, a proxy queues new transactions and waits for the open ones to end. It then acknowledges the request, so
that the requester knows that no work is running through it.
"""

from dataclasses import dataclass

from holdfast.core.model.json_record import JsonRecord


@dataclass(frozen=True, slots=True)
class HoldRequest(JsonRecord):
    """A request to hold new transactions. It is bound to the lease of the command that needs it."""

    lease_id: int
    """The lease of the acknowledgements, which lasts at least as long as the hold."""
    reason: str
    """A noun phrase for messages."""
    database: str | None
    """None for all databases."""
    exempt_application: str | None
    """The ``application_name``, as given at login, of sessions that are neither held nor awaited."""
    drain_timeout_ms: int
    """Time after which a proxy that still has open transactions releases its clients."""
    max_duration_ms: int
    """Time after which a proxy releases its clients in any case."""
    reprepare: bool = False
    """True if result types may change, so that prepared statements must be prepared again."""
    epoch: int | None = None
    """If set, the hold ends with this epoch, or when the hold of a switchover takes its place."""
    surveyed_node: str | None = None
    """The node whose backends the acknowledgement lists."""
    report_after_ms: int | None = None
    """Time after which a proxy that still has open transactions names them in a preliminary acknowledgement."""
    replay_pids: tuple[int, ...] | None = None
    """The backends whose transactions need not be awaited if they are idle, have only read, and can be replayed.

    After ``report_after_ms``, that applies to all backends. With None, it applies to none.
    """


@dataclass(frozen=True, slots=True)
class HoldAcknowledgement(JsonRecord):
    """The answer of one proxy process to a `HoldRequest`."""

    blockers: tuple[str, ...]
    """Some clients whose transactions remained open. In a final answer, they mean that the proxy holds no client."""
    backends: dict[int, tuple[str, ...]] | None = None
    """The PIDs of the proxy's backends on ``surveyed_node``, each with the reasons why its session cannot move."""
    replayable_pids: tuple[int, ...] = ()
    """The backends with such a transaction. During a hold, they get no further statement."""
