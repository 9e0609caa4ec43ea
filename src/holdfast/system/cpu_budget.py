"""A limit on the CPU time for analyzing untrusted texts, whichever regular expression turns out to be slow."""

import gc
import signal
import threading
import time
from collections.abc import Callable
from typing import Final

RESERVE_S: Final = 0.5
"""The most that one text can take, and by which all texts together can exceed their allowances."""
_ALLOWANCE_PER_BYTE_S: Final = 2e-6
"""About five times the cost of ordinary SQL."""
_ALLOWANCE_PER_TEXT_S: Final = 500e-6


class _ExhaustedError(Exception):
    """The interruption of an analysis."""


class CpuBudget:
    """A token bucket of CPU time. Each text adds an allowance by its size, and its analysis spends from it.

    Time spent waiting for a CPU costs nothing.
    """

    def __init__(self) -> None:
        self._remaining_s = RESERVE_S

    def run[T](self, analyze: Callable[[bytes], T], text: bytes) -> T | None:
        """Return ``analyze(text)``, or None if that takes too long. It can be interrupted anywhere, so it must be pure.

        Signals reach only the main thread, so others have no limit.
        """
        if threading.current_thread() is not threading.main_thread():
            return analyze(text)
        allowance_s = _ALLOWANCE_PER_TEXT_S + _ALLOWANCE_PER_BYTE_S * len(text)
        limit_s = min(self._remaining_s + allowance_s, RESERVE_S)
        collects_garbage = gc.isenabled()
        gc.disable()  # a collection is not the text's cost, and a finalizer would swallow the interruption
        began_s = time.thread_time()
        try:
            return _run_with_timer(analyze, text, limit_s)
        except _ExhaustedError:
            return None
        finally:
            self._remaining_s = max(0.0, limit_s - (time.thread_time() - began_s))
            if collects_garbage:
                gc.enable()


def _run_with_timer[T](analyze: Callable[[bytes], T], text: bytes, limit_s: float) -> T:
    expires_s = time.thread_time() + limit_s
    is_running = True

    def interrupt(*_: object) -> None:
        nonlocal is_running
        if is_running and time.thread_time() >= expires_s:  # the timer counts the other threads too
            is_running = False
            signal.setitimer(signal.ITIMER_PROF, 0)
            raise _ExhaustedError

    signal.signal(signal.SIGPROF, interrupt)  # it stays, because a late signal would otherwise end the process
    try:
        signal.setitimer(signal.ITIMER_PROF, limit_s, _ALLOWANCE_PER_TEXT_S)
        return analyze(text)
    finally:
        is_running = False
        signal.setitimer(signal.ITIMER_PROF, 0)
