"""Rate limit for log lines that a peer can cause in any number."""

import math
import time
from collections import Counter
from collections.abc import Callable
from typing import Final

WINDOW_S: Final = 10.0
MAX_VALUE_LENGTH: Final = 300


class LogRateLimiter:
    """Writer of at most ``lines`` lines per event in `WINDOW_S`. The next line written counts those suppressed."""

    def __init__(self, lines: int = 20) -> None:
        self._lines = lines
        self._window_ends_s = -math.inf
        self._written: Counter[str] = Counter()
        self._suppressed: Counter[str] = Counter()

    def write(self, method: Callable[..., object], event: str, **fields: object) -> None:
        """Call the logger's ``method`` with long values truncated, unless the limit for ``event`` has been reached."""
        if self.try_acquire(event):
            self.emit(method, event, **fields)

    def try_acquire(self, event: str) -> bool:
        """Return whether a line may be written with `emit`; otherwise count it as suppressed."""
        now_s = time.monotonic()
        if now_s >= self._window_ends_s:
            self._window_ends_s = now_s + WINDOW_S
            self._written.clear()
        if self._written[event] >= self._lines:
            self._suppressed[event] += 1
            return False
        self._written[event] += 1
        return True

    def emit(self, method: Callable[..., object], event: str, **fields: object) -> None:
        if event in self._suppressed:
            fields["suppressed"] = self._suppressed.pop(event)
        method(event, **{k: v[:MAX_VALUE_LENGTH] if isinstance(v, str) else v for k, v in fields.items()})
