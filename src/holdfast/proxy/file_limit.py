"""The proxy's limit on open files."""

from __future__ import annotations

import resource
from typing import Final

import structlog

from holdfast.core.config.settings import ListenerSettings

log = structlog.get_logger(__name__)

RESERVED_FILES: Final = 100
"""File descriptors needed in addition to client and server connections."""


def count_connections(proxy: ListenerSettings) -> int:
    """Return the number of client and server connections with ``max_client_conn`` clients of one pool."""
    return proxy.max_client_conn + (proxy.max_client_conn if proxy.pool_mode == "session" else proxy.default_pool_size)


def raise_file_limit(connections: int) -> None:
    """Raise the soft limit to the hard limit, and log a warning if that is too low for ``connections``.

    The soft limit is usually 1024 for the sake of select(2), which the proxy does not use.
    """
    soft, hard = resource.getrlimit(resource.RLIMIT_NOFILE)
    if soft != hard:
        resource.setrlimit(resource.RLIMIT_NOFILE, (hard, hard))
    needed = connections + RESERVED_FILES
    if hard != resource.RLIM_INFINITY and hard < needed:
        fix = f"raise the hard open file limit to {needed} (LimitNOFILE=, ulimit -Hn), or lower proxy.max_client_conn"
        log.warning("proxy.file_limit_too_low", allowed=hard, needed=needed, fix=fix)
