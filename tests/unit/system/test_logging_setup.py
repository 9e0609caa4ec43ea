"""Logging to a hung or full disk."""

import errno
import io
import threading
import time

from holdfast.system.logging_setup import BackgroundWriter


class HungStream(io.StringIO):
    """Stream whose writes block until it is released."""

    def __init__(self) -> None:
        super().__init__()
        self.released = threading.Event()

    def write(self, text: str) -> int:
        assert self.released.wait(300)
        return super().write(text)


def test_hung_stream_does_not_block_writer_and_order_is_kept() -> None:
    stream = HungStream()
    writer = BackgroundWriter(stream, limit=5)
    began_at = time.monotonic()
    for number in range(20):
        writer.write(f"{number}\n")
    writer.drain(0.05)
    assert time.monotonic() - began_at < 100
    stream.released.set()
    writer.drain(100)
    lines = stream.getvalue().splitlines()
    notice = next(line for line in lines if line.startswith("..."))
    kept = [int(line) for line in lines if line.isdigit()]
    assert kept == sorted(kept)
    assert int(notice.split()[1]) == 20 - len(kept)


class FullStream(io.StringIO):
    """Stream that fails with ENOSPC while `is_full` is set."""

    is_full = True

    def write(self, text: str) -> int:
        if self.is_full:
            raise OSError(errno.ENOSPC, "No space left on device")
        return super().write(text)


def test_logging_resumes_after_disk_full() -> None:
    stream = FullStream()
    writer = BackgroundWriter(stream)
    for number in range(3):
        writer.write(f"{number}\n")
    writer.drain(100)
    stream.is_full = False
    writer.write("space is available\n")
    writer.drain(100)
    assert stream.getvalue().splitlines() == ["... 3 writes to this log were dropped ...", "space is available"]


def test_drain_flushes_all_writes() -> None:
    stream = io.StringIO()
    writer = BackgroundWriter(stream)
    for number in range(1000):
        writer.write(f"{number}\n")
    writer.drain(100)
    assert stream.getvalue().count("\n") == 1000
