"""The response that the client of a lost commit received, and the events that record it."""

from collections import Counter
from collections.abc import Iterable, Mapping
from enum import StrEnum
from hashlib import blake2b
from typing import Final, Literal

from pydantic import BaseModel

INTERRUPTED_EVENT: Final = "commits.interrupted"
"""A proxy's record of the commits that it did not acknowledge."""
ANSWERED_EVENT: Final = "outcomes.answered"
"""An agent's record of the transactions that it is about to report as absent."""


class ClientResponse(StrEnum):
    """The evidence on the response to a commit that the new primary does not have."""

    POSSIBLY_COMMITTED = "possibly_committed"
    ROLLED_BACK = "rolled_back"
    REPLAYED = "replayed"
    ROLLED_BACK_OR_REPLAYED = "rolled_back_or_replayed"
    OUTCOME_UNKNOWN = "outcome_unknown"
    DISCONNECTED = "disconnected"
    REPORTED_ABSENT = "reported_absent"
    AWAITED_QUORUM = "awaited_quorum"
    NOT_RECORDED = "not_recorded"

    @property
    def is_restored_by_default(self) -> bool:
        """True if the client may have seen a success, and nothing indicates that it had a reason to retry."""
        return self is ClientResponse.POSSIBLY_COMMITTED

    @property
    def is_unacknowledged(self) -> bool:
        """True if a record of this very commit proves that its client saw no success."""
        return self in _UNACKNOWLEDGED

    @property
    def description(self) -> str:
        """A phrase that can follow a transaction or a number of them."""
        return _DESCRIPTIONS[self]


_UNACKNOWLEDGED: Final = frozenset(
    (
        ClientResponse.ROLLED_BACK,
        ClientResponse.REPLAYED,
        ClientResponse.ROLLED_BACK_OR_REPLAYED,
        ClientResponse.OUTCOME_UNKNOWN,
        ClientResponse.DISCONNECTED,
    )
)
_DESCRIPTIONS: Final = {
    ClientResponse.POSSIBLY_COMMITTED: "possibly reported as committed",
    ClientResponse.ROLLED_BACK: "reported as rolled back",
    ClientResponse.REPLAYED: "replayed by the proxy",
    ClientResponse.ROLLED_BACK_OR_REPLAYED: "resolved as not committed for the proxy",
    ClientResponse.OUTCOME_UNKNOWN: "reported as outcome unknown",
    ClientResponse.DISCONNECTED: "unanswered when the session ended",
    ClientResponse.REPORTED_ABSENT: "reported as absent by a lookup",
    ClientResponse.AWAITED_QUORUM: "presumably still waiting for a standby",
    ClientResponse.NOT_RECORDED: "with no record of the response",
}


def count_responses(responses: Iterable[ClientResponse]) -> dict[ClientResponse, int]:
    """Return the number of each response that occurs, in the order of the enumeration."""
    counts = Counter(responses)
    return {response: counts[response] for response in ClientResponse if counts[response]}


def describe_responses(counts: Mapping[ClientResponse, int]) -> str:
    """Return text such as ``2 reported as rolled back, 1 replayed by the proxy``."""
    return ", ".join(f"{count:,} {response.description}" for response, count in counts.items())


class InterruptedCommits(BaseModel):
    """Detail of `INTERRUPTED_EVENT`, for commits that were sent to the primary of ``commit_epoch``."""

    commit_epoch: int
    tokens: dict[str, ClientResponse] = {}
    untracked: dict[str, tuple[int, int]] = {}
    """The databases of commits without a token. Only 0.3.0 reads the values, a period in Unix milliseconds."""


class AbsentAnswers(BaseModel):
    """Detail of `ANSWERED_EVENT`. ``is_truncated`` means that further answers on ``commit_epoch`` are not recorded."""

    commit_epoch: int
    keys: list[str]
    is_truncated: bool = False


def build_answer_key(kind: Literal["commit", "application", "xid"], value: str) -> str:
    """Return the digest of a token or a 32-bit XID. It bounds the record's size, and omits the application's text."""
    return blake2b(f"{kind} {value}".encode(errors="replace"), digest_size=10).hexdigest()
