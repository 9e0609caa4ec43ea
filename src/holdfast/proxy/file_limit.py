"""How many files the proxy may have open: each connection is one."""

from __future__ import annotations

import resource
from typing import Final

import structlog

log = structlog.get_logger(__name__)

RESERVED_FILES: Final = 100
"""Open files besides the clients' and their servers' connections."""


def raise_file_limit(connections: int) -> None:
    """Take as many as the system allows; says so if that is less than ``connections`` need.

    The soft limit is kept low (1024 in most places) for programs that use select(2), which this one does not.
    """
    soft, hard = resource.getrlimit(resource.RLIMIT_NOFILE)
    if soft != hard:
        resource.setrlimit(resource.RLIMIT_NOFILE, (hard, hard))
    needed = connections + RESERVED_FILES
    if hard != resource.RLIM_INFINITY and hard < needed:
        fix = (
            f"raise the hard limit of open files to {needed} (LimitNOFILE=, ulimit -Hn), or lower proxy.max_client_conn"
        )
        log.warning("proxy.file_limit_too_low", allowed=hard, needed=needed, fix=fix)
