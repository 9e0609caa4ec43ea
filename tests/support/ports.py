"""Port allocation for test servers.

Each test process claims its own slot of ports, outside the range that ordinary local clusters use, so that concurrent
test runs never collide. Each test cluster gets a separate window of the slot, because its ports are briefly free while
a process restarts and must not be reused then.
"""

import itertools
import os
import secrets
import socket
from collections.abc import Iterator

from holdfast_lab.sandbox.ports import PORTS_ENV_VAR, is_port_free

_FIRST, _SIZE, _COUNT = 26_000, 400, 15
_WINDOW = 60
"""Ports per cluster. A slot ends with four such windows; single ports come from the rest."""


def _claim_slot() -> tuple[socket.socket | None, range]:
    """Claim a free slot. It is released when the returned socket closes, even if the process is killed."""
    numbers = list(range(_COUNT))
    secrets.SystemRandom().shuffle(numbers)
    for number in numbers:
        lock = socket.socket(socket.AF_UNIX, socket.SOCK_DGRAM)
        try:
            lock.bind(f"\0holdfast-test-ports-{number}")  # abstract sockets, like ports, are per network namespace
        except OSError:
            lock.close()
            continue
        first = _FIRST + number * _SIZE
        return lock, range(first, first + _SIZE)
    first = _FIRST + numbers[0] * _SIZE
    return None, range(first, first + _SIZE)


def _windows(ports: range) -> Iterator[range]:
    while True:
        for first in range(ports[0], ports[-1] - _WINDOW + 2, _WINDOW):
            yield range(first, first + _WINDOW)


_lock, _slot = _claim_slot()
_single = itertools.cycle(secrets.SystemRandom().sample(_slot[: -4 * _WINDOW], _SIZE - 4 * _WINDOW))
_of_clusters = _windows(_slot[-4 * _WINDOW :])


def free_port() -> int:
    """Return a free port that was not used recently and is outside the ephemeral range."""
    return next(filter(is_port_free, _single))


def next_window() -> None:
    """Give the next cluster a port window that differs from those of the last three."""
    window = next(_of_clusters)
    os.environ[PORTS_ENV_VAR] = f"{window[0]}-{window[-1]}"


next_window()
