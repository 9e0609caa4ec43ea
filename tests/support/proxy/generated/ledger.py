"""The transactions that clients intend, and the WAL that shows which of them have committed."""

from collections.abc import Sequence
from dataclasses import dataclass, field

from holdfast.core.model.lsn import Lsn
from tests.support.proxy.generated.statements import Violation


@dataclass(eq=False)
class Transaction:
    """Writes that must commit together, at most once, and only at the client's request."""

    writes: list[int] = field(default_factory=list)
    is_commit_sent: bool = False
    is_acknowledged: bool = False
    is_denied: bool = False
    """True if the client was told that it did not commit."""


@dataclass(frozen=True)
class Commit:
    writes: Sequence[int] = ()
    token: bytes = b""


def to_lsn(position: int) -> Lsn:
    return Lsn(0x1000100 + 8 * position)


class Ledger:
    """The history of the current primary. A position is a number of commits."""

    def __init__(self) -> None:
        self.commits: list[Commit] = []
        self.replicated = 0
        """The position up to which commits survive every failover."""
        self.intended: dict[int, Transaction] = {}
        self.positions: dict[int, int] = {}
        """By write, the position after its commit."""

    def commit(self, commit: Commit) -> int:
        """Append a commit and return the new position. Raises `Violation`."""
        self.commits.append(commit)
        for write in commit.writes:
            transaction = self.intended[write]
            if write in self.positions:
                raise Violation(f"committed twice: write {write}")
            if list(commit.writes) != transaction.writes:
                raise Violation(f"not atomic: {commit.writes} committed instead of {transaction.writes}")
            if not transaction.is_commit_sent:
                raise Violation(f"committed without a request: write {write}")
            if transaction.is_denied:
                raise Violation(f"false outcome: write {write} committed after it was reported as failed")
            self.positions[write] = len(self.commits)
        return len(self.commits)

    def acknowledge(self, transaction: Transaction) -> None:
        transaction.is_acknowledged = True
        for write in transaction.writes:
            if write not in self.positions:
                raise Violation(f"false outcome: write {write} was acknowledged, but has not committed")
            if self.positions[write] > self.replicated:
                raise Violation(f"false outcome: write {write} was acknowledged before it was replicated")

    def deny(self, transaction: Transaction) -> None:
        transaction.is_denied = True
        for write in transaction.writes:
            if write in self.positions:
                raise Violation(f"false outcome: write {write} was reported as failed, but has committed")

    def truncate(self, position: int) -> None:
        """Discard the commits that a new primary lacks."""
        del self.commits[position:]
        self.positions = {write: end for write, end in self.positions.items() if end <= position}
