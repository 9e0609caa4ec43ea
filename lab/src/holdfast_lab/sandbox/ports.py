"""Port allocation for a sandbox. Ports are chosen at creation and then kept."""

import os
import random
import socket
from collections.abc import Iterable, Iterator

from holdfast.core.model.errors import ConfigurationError, HostEnvironmentError

PORTS_ENV_VAR = "HOLDFAST_PORTS"
"""Environment variable with a range, ``first-last``, for all ports of new clusters."""

DEFAULT_PROXY_PORT = 6432
"""The default read-write port. The read-only port is the next one."""

_DEFAULT_RANGE = range(20_000, 26_000)
"""Below Linux's ephemeral range (32768 and up), so that no outgoing connection takes a stopped cluster's port."""


def get_port_range() -> range:
    """Return the range to allocate from. Raises `ConfigurationError` if HOLDFAST_PORTS is invalid."""
    configured = os.environ.get(PORTS_ENV_VAR)
    if not configured:
        return _DEFAULT_RANGE
    first, _, last = configured.partition("-")
    if not (first.isdecimal() and last.isdecimal() and 1 <= int(first) <= int(last) <= 65_535):
        raise ConfigurationError(f"{PORTS_ENV_VAR}={configured}: write it as FIRST-LAST, for example 20000-20099")
    return range(int(first), int(last) + 1)


def is_port_free(port: int, host: str = "127.0.0.1") -> bool:
    with socket.socket(socket.AF_INET, socket.SOCK_STREAM) as probe:
        probe.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 1)
        try:
            probe.bind((host, port))
            probe.listen(1)
        except OSError:
            return False
    return True


def iter_free_ports(seed: int, taken: Iterable[int] = ()) -> Iterator[int]:
    """Yield free ports that are not in ``taken``, in an order determined by ``seed``.

    Raises `HostEnvironmentError` when the range is exhausted.
    """
    used = set(taken)
    ports = get_port_range()
    for port in random.Random(seed).sample(ports, len(ports)):
        if port not in used and is_port_free(port):
            yield port
    raise HostEnvironmentError(
        f"not enough free ports between {ports[0]} and {ports[-1]}: free some, or set another range in {PORTS_ENV_VAR}"
    )


def choose_proxy_ports(requested_port: int | None, spare: Iterator[int]) -> tuple[int, int]:
    """Return the read-write and read-only ports: the requested or default port and the next, else spare ones."""
    if requested_port is None and PORTS_ENV_VAR in os.environ:
        return next(spare), next(spare)
    first = DEFAULT_PROXY_PORT if requested_port is None else requested_port
    if is_port_free(first) and is_port_free(first + 1):
        return first, first + 1
    if requested_port is not None and is_port_free(first):
        return first, next(spare)
    return next(spare), next(spare)
