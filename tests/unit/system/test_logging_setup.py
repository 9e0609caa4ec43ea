"""A log on a disk that hangs, or is full."""

from __future__ import annotations

import errno
import io
import threading
import time

from holdfast.system.logging_setup import BackgroundWriter


class Stuck(io.StringIO):
    """A stream whose first write hangs until it is let go."""

    def __init__(self) -> None:
        super().__init__()
        self.go_on = threading.Event()

    def write(self, text: str) -> int:
        assert self.go_on.wait(300)
        return super().write(text)


def test_a_log_that_hangs_holds_up_nobody_and_goes_on_in_order() -> None:
    stream = Stuck()
    writer = BackgroundWriter(stream, limit=5)
    began_at = time.monotonic()
    for number in range(20):
        writer.write(f"{number}\n")
    writer.drain(0.05)
    assert time.monotonic() - began_at < 100
    stream.go_on.set()
    writer.drain(100)
    lines = stream.getvalue().splitlines()
    told = next(line for line in lines if line.startswith("..."))
    kept = [int(line) for line in lines if line.isdigit()]
    assert kept == sorted(kept)
    assert int(told.split()[1]) == 20 - len(kept)


class Small(io.StringIO):
    """A stream on a disk that may be full."""

    is_full = True

    def write(self, text: str) -> int:
        if self.is_full:
            raise OSError(errno.ENOSPC, "No space left on device")
        return super().write(text)


def test_a_log_goes_on_when_its_disk_is_full_no_more() -> None:
    stream = Small()
    writer = BackgroundWriter(stream)
    for number in range(3):
        writer.write(f"{number}\n")
    writer.drain(100)
    stream.is_full = False
    writer.write("there is room again\n")
    writer.drain(100)
    assert stream.getvalue().splitlines() == ["... 3 writes to this log were dropped ...", "there is room again"]


def test_what_is_written_is_there_at_the_end() -> None:
    stream = io.StringIO()
    writer = BackgroundWriter(stream)
    for number in range(1000):
        writer.write(f"{number}\n")
    writer.drain(100)
    assert stream.getvalue().count("\n") == 1000
