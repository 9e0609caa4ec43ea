"""Network links with variable delay for kernels without ``netem``, implemented by a forwarding process.

A link is a pair of TAP devices, one on the host and one on the bridge. In each direction, the delay approaches a random
target that changes periodically, and a fixed delay can be added. Frames are never reordered.
"""

import asyncio
import fcntl
import os
import random
import selectors
import signal
import struct
import subprocess
import sys
from collections import deque
from collections.abc import Sequence
from dataclasses import dataclass

from holdfast.core.model.errors import HostEnvironmentError

_TUNSETIFF = 0x400454CA
_IFF_TAP = 0x0002
_IFF_NO_PI = 0x1000
_MAX_FRAME_BYTES = 65_600
_TARGET_DURATION_S = (0.05, 0.8)
"""Range of the time for which a target delay applies."""
_SLEW = 0.5
"""Fraction of the distance to the target delay that each frame covers."""
_MAX_QUEUED_FRAMES = 20_000


def open_tap(name: str) -> int:
    """Create a TAP device in the current network namespace and return its descriptor.

    The device has no offloads, so the kernel passes complete frames with checksums. Raises `HostEnvironmentError`
    without access to ``/dev/net/tun``, and otherwise `OSError`.
    """
    try:
        descriptor = os.open("/dev/net/tun", os.O_RDWR | os.O_NONBLOCK | os.O_CLOEXEC)
    except OSError as error:
        raise HostEnvironmentError(
            f"could not create a network link with delay: /dev/net/tun: {error.strerror}. "
            "Run this drill as a user who can read and write that device"
        ) from error
    try:
        fcntl.ioctl(descriptor, _TUNSETIFF, struct.pack("16sH", name.encode(), _IFF_TAP | _IFF_NO_PI))
    except OSError:
        os.close(descriptor)
        raise
    return descriptor


@dataclass(frozen=True, slots=True)
class TapLink:
    """File descriptors of the two ends of a link."""

    host: int
    switch: int


class DelayQueue:
    """Delay queue for one direction of a link."""

    def __init__(self, source: int, target: int, jitter_ms: float, fixed_ms: float, rng: random.Random) -> None:
        self._source = source
        self._target = target
        self._jitter_s = jitter_ms / 1000
        self._fixed_s = fixed_ms / 1000
        self._rng = rng
        self._delay_s = 0.0
        self._target_delay_s = 0.0
        self._target_until = 0.0
        self._last_due = 0.0
        self._queue: deque[tuple[float, bytes]] = deque()
        self._timer: asyncio.TimerHandle | None = None
        self._loop = asyncio.get_running_loop()
        self._loop.add_reader(source, self._read)

    def set_jitter(self, jitter_ms: float) -> None:
        self._jitter_s = jitter_ms / 1000
        self._target_until = 0.0

    def _read(self) -> None:
        now = self._loop.time()
        if now >= self._target_until:
            self._target_delay_s = self._rng.uniform(0, self._jitter_s)
            self._target_until = now + self._rng.uniform(*_TARGET_DURATION_S)
        for _ in range(64):
            try:
                frame = os.read(self._source, _MAX_FRAME_BYTES)
            except BlockingIOError:
                break
            except OSError:  # the device is down or was removed
                break
            self._delay_s += (self._target_delay_s - self._delay_s) * _SLEW
            self._last_due = max(self._last_due, now + self._fixed_s + self._delay_s)
            if len(self._queue) < _MAX_QUEUED_FRAMES:
                self._queue.append((self._last_due, frame))
        self._schedule_write()

    def _schedule_write(self) -> None:
        if self._queue and self._timer is None:
            self._timer = self._loop.call_at(self._queue[0][0], self._write)

    def _write(self) -> None:
        self._timer = None
        now = self._loop.time() + min(0.0005, (self._fixed_s + self._jitter_s) / 10)
        while self._queue and self._queue[0][0] <= now:
            _, frame = self._queue.popleft()
            try:
                os.write(self._target, frame)
            except OSError:  # queue full or device down: drop the frame
                continue
        self._schedule_write()


class LinkDelayProcess:
    """Child process that forwards the frames of the links. It exits with its parent."""

    def __init__(self, links: Sequence[TapLink], jitter_ms: float, seed: int, fixed_ms: float = 0.0) -> None:
        descriptors = [end for link in links for end in (link.host, link.switch)]
        arguments = [str(jitter_ms), str(fixed_ms), str(seed), *map(str, descriptors)]
        command = [sys.executable, "-m", "holdfast_lab.drill.hosts.delay_link", *arguments]
        self._process = subprocess.Popen(command, stdin=subprocess.PIPE, pass_fds=descriptors, start_new_session=True)

    def set_jitter(self, jitter_ms: float) -> None:
        assert self._process.stdin is not None
        self._process.stdin.write(f"{jitter_ms}\n".encode())
        self._process.stdin.flush()

    def close(self) -> None:
        self._process.send_signal(signal.SIGTERM)
        self._process.wait()
        if self._process.stdin is not None:
            self._process.stdin.close()


async def forward_frames(links: Sequence[TapLink], jitter_ms: float, fixed_ms: float, seed: int) -> None:
    """Forward frames until standard input is closed. Each input line sets a new jitter in milliseconds."""
    loop = asyncio.get_running_loop()
    ended = asyncio.Event()
    rng = random.Random(seed)
    queues = [DelayQueue(c.host, c.switch, jitter_ms, fixed_ms, rng) for c in links]
    queues += [DelayQueue(c.switch, c.host, jitter_ms, fixed_ms, rng) for c in links]

    def on_input() -> None:
        line = os.read(sys.stdin.fileno(), 4096)
        if not line:
            loop.remove_reader(sys.stdin.fileno())
            ended.set()
            return
        for queue in queues:
            queue.set_jitter(float(line.split()[-1]))

    loop.add_reader(sys.stdin.fileno(), on_input)
    await ended.wait()


def main(arguments: Sequence[str]) -> None:
    """Run with ``jitter_ms fixed_ms seed host switch [host switch ...]``; link ends are inherited descriptors."""
    jitter_ms, fixed_ms, seed, *ends = arguments
    numbers = [int(end) for end in ends]
    links = [TapLink(*pair) for pair in zip(numbers[::2], numbers[1::2], strict=True)]
    # epoll would round each delay up to a whole millisecond.
    with asyncio.Runner(loop_factory=lambda: asyncio.SelectorEventLoop(selectors.SelectSelector())) as runner:
        runner.run(forward_frames(links, float(jitter_ms), float(fixed_ms), int(seed)))


if __name__ == "__main__":
    main(sys.argv[1:])
