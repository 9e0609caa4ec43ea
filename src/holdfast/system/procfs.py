"""Reads from /proc and /sys (see proc(5)) that are cheap enough to repeat many times per second."""

import os
from contextlib import suppress
from typing import Final

_CHUNK_BYTES: Final = 16 * 1024


def read_kernel_file(path: str) -> bytes:
    """Return a file's contents without the cost of a path and a file object. Raises OSError."""
    descriptor = os.open(path, os.O_RDONLY)
    try:
        content = b""
        while chunk := os.read(descriptor, _CHUNK_BYTES):
            content += chunk
        return content
    finally:
        os.close(descriptor)


def read_process_state(pid: int) -> tuple[str, int] | None:
    """Return a process's state letter, such as ``T`` for stopped, and its parent's PID; None if it does not exist."""
    try:
        state, parent = read_kernel_file(f"/proc/{pid}/stat").rpartition(b")")[2].split(maxsplit=2)[:2]
    except OSError, ValueError:
        return None
    return state.decode(), int(parent)


def read_counters(path: str, *names: bytes) -> list[int]:
    """Return the numbers that follow ``names`` at the start of a line; 0 for each that the kernel does not provide."""
    content = b""
    with suppress(OSError):
        content = b"\n" + read_kernel_file(path)
    positions = ((content.find(b"\n" + name), len(name) + 1) for name in names)
    return [0 if start < 0 else int(content[start + skip :].split(maxsplit=1)[0]) for start, skip in positions]
