"""Configuration of structured logging."""

import atexit
import logging
import os
import queue
import sys
import threading
from typing import Any, TextIO, cast

import structlog

MAX_QUEUED_LINES = 20_000
_DRAIN_TIMEOUT_S = 2.0

_process_writers: list[BackgroundWriter] = []


class BackgroundWriter:
    """Stream written by a separate thread, so that a stalled log disk cannot block the agent.

    Lines are dropped if the queue or the disk is full; their number is logged afterwards.
    """

    def __init__(self, stream: TextIO, limit: int = MAX_QUEUED_LINES) -> None:
        self._limit = limit
        self.start(stream)
        atexit.register(self.drain)

    def start(self, stream: TextIO) -> None:
        """Start the thread with an empty queue."""
        self._stream = stream
        self._queue: queue.Queue[str] = queue.Queue(self._limit)
        self._dropped = 0
        self._idle = threading.Event()
        self._idle.set()
        threading.Thread(target=self._run, name="log", daemon=True).start()

    def write(self, text: str) -> int:
        self._idle.clear()
        try:
            self._queue.put_nowait(text)
        except queue.Full:
            self._dropped += 1
        return len(text)

    def flush(self) -> None:
        """Do nothing; the thread flushes."""

    def drain(self, timeout_s: float = _DRAIN_TIMEOUT_S) -> None:
        """Wait until the queue is empty, or at most ``timeout_s``."""
        self._idle.wait(timeout_s)

    def _run(self) -> None:
        while True:
            text = self._queue.get()
            dropped = self._dropped
            if dropped:
                text = f"... {dropped} writes to this log were dropped ...\n{text}"
            try:
                self._stream.write(text)
                if self._queue.empty():
                    self._stream.flush()
                self._dropped -= dropped
            except OSError:
                self._dropped += 1
            if self._queue.empty():
                self._idle.set()


def configure_process_logs(**context: Any) -> None:
    """Log to standard error, as JSON lines unless it is a terminal. ``context`` is added to every line."""
    is_terminal = sys.stderr.isatty()
    writer = BackgroundWriter(sys.stderr)
    _process_writers.append(writer)
    structlog.configure(
        processors=[
            structlog.contextvars.merge_contextvars,
            structlog.processors.add_log_level,
            structlog.processors.TimeStamper(fmt="iso", utc=True),
            structlog.processors.StackInfoRenderer(),
            *([] if is_terminal else [structlog.processors.format_exc_info]),
            structlog.dev.ConsoleRenderer() if is_terminal else structlog.processors.JSONRenderer(),
        ],
        wrapper_class=structlog.make_filtering_bound_logger(logging.INFO),
        # One write for each line, because several processes may share the stream.
        logger_factory=structlog.WriteLoggerFactory(cast(TextIO, writer)),
        cache_logger_on_first_use=True,
    )
    structlog.contextvars.bind_contextvars(**context)
    # Malformed HTTP requests must not fill the log with tracebacks.
    logging.getLogger("aiohttp.server").setLevel(logging.CRITICAL)


def restart_log_threads() -> None:
    """Resume logging after `os.fork`, which copies no thread and may leave the lock of standard error held."""
    sys.stderr = os.fdopen(sys.stderr.fileno(), "w", buffering=1, errors="backslashreplace", closefd=False)
    for writer in _process_writers:
        writer.start(sys.stderr)


def drain_logs() -> None:
    """Write the queued lines, in a process that exits without running `atexit` handlers."""
    for writer in _process_writers:
        writer.drain()


def configure_quiet_logs() -> None:
    """Log only errors, for interactive commands."""
    structlog.configure(
        wrapper_class=structlog.make_filtering_bound_logger(logging.ERROR),
        logger_factory=structlog.PrintLoggerFactory(sys.stderr),
        cache_logger_on_first_use=True,
    )
