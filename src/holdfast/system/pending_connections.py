"""The limit on connections that have not authenticated yet."""

import errno
import resource
import time
from collections import OrderedDict
from collections.abc import Callable
from typing import Final, Protocol

import structlog

from holdfast.system.log_limit import LogRateLimiter

log = structlog.get_logger(__name__)

OUT_OF_RESOURCES: Final = (errno.EMFILE, errno.ENFILE, errno.ENOBUFS, errno.ENOMEM)
"""Errors of accept(2) that leave the connection in the listen queue."""


class Evictable(Protocol):
    """A connection that can be closed in favour of a newer one."""

    def evict(self) -> None:
        """Close the connection without waiting for the peer."""


def read_file_limit() -> int:
    """Return the number of files that this process may have open."""
    return resource.getrlimit(resource.RLIMIT_NOFILE)[0]


class PendingConnections:
    """Unauthenticated connections of a server. At capacity, a new connection replaces an old one.

    Refusing the new one instead would let idle sockets lock every client out. The connection replaced is the oldest
    of the more crowded stage (before or after its first complete message), so a flood displaces its own kind.
    """

    def __init__(self, name: str, capacity: Callable[[], int], grace_s: Callable[[], float] = lambda: 0.0) -> None:
        """Protect each connection for ``grace_s`` after it enters a stage. ``name`` is used in the log."""
        self._name = name
        self._capacity = capacity
        self._grace_s = grace_s
        self._new: OrderedDict[Evictable, float] = OrderedDict()
        self._advanced: OrderedDict[Evictable, float] = OrderedDict()
        self._log_limit = LogRateLimiter(lines=1)
        self.evicted = 0

    def __len__(self) -> int:
        return len(self._new) + len(self._advanced)

    def accept_delay_s(self) -> float:
        """Return how long new connections must stay in the listen queue; 0 if one can be added now."""
        return 0.0 if len(self) < self._capacity() else self._grace_left_s()

    def add(self, connection: Evictable) -> None:
        """Register a connection that was just accepted, replacing older ones if necessary."""
        while len(self) >= self._capacity() and self.evict_one():
            pass
        self._new[connection] = time.monotonic()

    def advance(self, connection: Evictable) -> None:
        """Record that the connection has sent its first complete message."""
        if self._new.pop(connection, None) is not None:
            self._advanced[connection] = time.monotonic()

    def discard(self, connection: Evictable) -> None:
        """Forget a connection that has authenticated or ended."""
        self._new.pop(connection, None)
        self._advanced.pop(connection, None)

    def evict_one(self) -> bool:
        """Close the next connection to be replaced; return False if there is none or its grace period has not ended."""
        if not len(self) or self._grace_left_s():
            return False
        connection, _ = self._get_larger_stage().popitem(last=False)
        connection.evict()
        self.evicted += 1
        self._log_limit.write(log.warning, "listener.evicting_unauthenticated", listener=self._name, total=self.evicted)
        return True

    def close(self) -> None:
        """Close all connections."""
        for connection in [*self._new, *self._advanced]:
            self.discard(connection)
            connection.evict()

    def _get_larger_stage(self) -> OrderedDict[Evictable, float]:
        return max(self._new, self._advanced, key=len)

    def _grace_left_s(self) -> float:
        since_s = next(iter(self._get_larger_stage().values()))
        return max(0.0, since_s + self._grace_s() - time.monotonic())
