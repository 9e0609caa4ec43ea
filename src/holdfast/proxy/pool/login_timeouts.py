"""Timeouts of server logins, which grow until a slow server has enough time."""

from __future__ import annotations

import time
from collections.abc import Hashable, Iterator, Mapping
from contextlib import contextmanager

from holdfast.core.model.deadline import MAX_TIMEOUT_PERIODS, Backoff
from holdfast.core.model.node_report import ProxyContactResult
from holdfast.proxy.net.limits import PARAMETER_CACHE_MAX
from holdfast.proxy.pool.server_connection import ServerUnavailableError
from holdfast.proxy.routing.router import ServerTarget


class LoginTimeouts:
    """One timeout per server and set of startup parameters, so that fast logins do not shorten that of a slow one."""

    def __init__(self, base_ms: int) -> None:
        self._base_s = base_ms / 1000
        self._timeouts: dict[Hashable, Backoff] = {}

    @contextmanager
    def attempt(self, target: ServerTarget, parameters: Mapping[str, str]) -> Iterator[int]:
        """Yield the timeout, in milliseconds, for the login in the block, and record its result."""
        key = (target.node, target.epoch, frozenset(parameters.items()))
        timeout = self._timeouts.pop(key, None) or Backoff(self._base_s, MAX_TIMEOUT_PERIODS)
        if len(self._timeouts) >= PARAMETER_CACHE_MAX:
            del self._timeouts[next(iter(self._timeouts))]
        self._timeouts[key] = timeout
        allowed_s = timeout.current_s
        started_s = time.monotonic()
        try:
            yield round(allowed_s * 1000)
        except ServerUnavailableError as error:
            if error.outcome is ProxyContactResult.UNRESPONSIVE:
                timeout.record_timeout(allowed_s)
            raise
        timeout.record_response(time.monotonic() - started_s)
