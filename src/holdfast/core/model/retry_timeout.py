"""The timeout of a repeated request to a process whose progress cannot be observed."""

from __future__ import annotations

from typing import Final

_HEADROOM: Final = 2


class RetryTimeout:
    """A timeout that doubles when it expires, and shrinks again when responses are fast (compare RFC 6298, 5.5).

    ``current_s``, the time for the next attempt, stays between ``base_s`` and ``max_factor`` times that. The first
    failure of a responsive peer is thus noticed after ``base_s``.
    """

    def __init__(self, base_s: float, max_factor: float = 8) -> None:
        self._base_s = base_s
        self._max_s = base_s * max_factor
        self.current_s = base_s

    def record_timeout(self, allowed_s: float) -> None:
        """Note that an attempt got no response in ``allowed_s``. Concurrent attempts double the time only once."""
        self.current_s = min(max(self.current_s, 2 * allowed_s), self._max_s)

    def record_response(self, duration_s: float) -> None:
        """Note that an attempt got a response after ``duration_s``."""
        needed_s = max(self._base_s, _HEADROOM * duration_s, self.current_s / 2)
        self.current_s = min(needed_s, self._max_s)
