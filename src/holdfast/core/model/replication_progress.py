"""The primary agent's responses to a proxy that verifies commits or relays replication connections."""

from typing import Final

from pydantic import BaseModel

QUORUM_LSN_PATH: Final = "/quorum-lsn"
CLOSE_CODE_BASE: Final = 4000
"""On an error, the agent closes that route's WebSocket with this code plus the equivalent HTTP status."""
RELAYED_LOCK_KEY: Final = 0x48465F52454C4159
"""Key of the shared advisory lock by which the agent recognizes a logical walsender whose output a proxy holds."""


class QuorumProgress(BaseModel, frozen=True):
    """WAL positions of a primary, sampled after the request arrived. LSNs are byte positions on timeline ``epoch``."""

    epoch: int
    flush_lsn: int
    quorum_lsn: int
    """End of the WAL that the required number of synchronous standbys has flushed. It is 0 behind the barrier, and can
    be lower than in an earlier sample. With asynchronous replication it is the flush LSN, and guarantees nothing."""


class ReplicationProgress(QuorumProgress, frozen=True):
    """`QuorumProgress` with the commits that did not wait for the quorum."""

    interrupted_pids: frozenset[int] | None
    """Backends that stopped waiting for a commit which may lie beyond ``quorum_lsn``; None if the server log does
    not tell."""
    is_quorum_bypassed: bool = False
    """Any commit beyond ``quorum_lsn`` may have stopped waiting without a warning, because the synchronous standby
    names were changed outside Holdfast or another client has confirmed WAL under a standby's name."""
