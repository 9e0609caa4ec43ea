"""Roles whose sessions have lowered ``synchronous_commit``, as far as the proxy can see."""

from __future__ import annotations

import time
from collections.abc import Callable

from holdfast.core.config.timeouts import ProxyTimeouts
from holdfast.core.pgwire.startup import StartupMessage


class DurabilityOptOuts:
    """Recent opt-outs by role and database. ``record`` receives the role and a description, once per epoch for each."""

    def __init__(self, record: Callable[[str, str], None] = lambda user, reason: None) -> None:
        self._record = record
        self._seen: dict[tuple[str, str], tuple[int, float]] = {}

    def add(self, login: StartupMessage, epoch: int) -> None:
        key = login.user, login.database
        if key not in self._seen or self._seen[key][0] != epoch:
            self._record(login.user, _describe(*key))
        self._seen[key] = epoch, time.monotonic()

    def list_recent(self) -> list[str]:
        since_s = time.monotonic() - ProxyTimeouts.opt_out_retention_ms / 1000
        return [_describe(*key) for key, (_, seen_s) in self._seen.items() if seen_s >= since_s]


def _describe(user: str, database: str) -> str:
    return f"sessions of role {user!r} in database {database!r} have lowered synchronous_commit"
