"""Fuzz both sides of the wire, guided by coverage (Atheris, which is libFuzzer for Python).

    pip install atheris
    python tools/compile.py --counted        # needs GCC 12 and some minutes; else it is five times as slow
    python tools/fuzz.py --side client|server|startup [--inputs 1000000] [--corpus DIR] [--seed 1] [--unguided]

An input is a whole session between sinks in place of sockets: what the client sends, what the servers answer, what is
lost when, in any order and cut anywhere. *client*: the client may send anything, the servers answer like PostgreSQL.
*server*: the other way round. *startup*: the first packets of a connection.

*--unguided* changes the inputs of a corpus that was found before, and does not look where they lead: with modules that
count nothing (`python tools/compile.py --uncounted`) that is four times as many a second.

A run fails if anything but a closed session comes of an input, if one takes ten seconds, if a session leaves something
behind, or if memory grows by a fifth after the first tenth of the inputs. What failed is kept as a file; named at the
end of the same command, it is run again.
"""

from __future__ import annotations

import argparse
import asyncio
import ctypes
import gc
import logging
import os
import shutil
import sys
import tempfile
import time
from collections.abc import Callable, Iterator
from pathlib import Path

import atheris
import psutil
import structlog

ROOT = Path(__file__).parents[1]
sys.path[:0] = [str(ROOT / "src"), str(ROOT)]
# Compiled modules look for it when they are loaded, and Atheris takes the one that is there.
ctypes.CDLL(str(Path(atheris.path()) / "ubsan_with_fuzzer.so"), ctypes.RTLD_GLOBAL)

from tools.launcher import build_cache  # noqa: E402

build_cache.uninstall()  # the instrumented modules are beside their sources

with atheris.instrument_imports(include=["holdfast.pgwire", "holdfast.sql", "holdfast.proxy"]):
    from holdfast.admission.linked_list import LinkedList
    from holdfast.model.errors import ProtocolViolationError
    from holdfast.pgwire import messages as m
    from holdfast.pgwire.startup import pop_startup_packet
    from tests.support.proxy.session_harness import SessionHarness

MAX_INPUT_BYTES = 400
MAX_MEMORY_GROWTH = 1.2
WARM_UP_DIVISOR = 10
"""Memory is compared with what it was after this part of all inputs."""
QUERIES = (
    b"select 1",
    b"begin",
    b"insert into t values (1)",
    b"set x = 1",
    b"copy t from stdin",
    b"prepare s2 as select 1",
)


def frame_message(payload: bytes) -> bytes:
    """A message of any kind whose length is right."""
    return m.message(payload[0], payload[1:]) if payload else b""


def decode_steps(data: bytes) -> Iterator[tuple[int, bytes]]:
    """An input as steps: each a byte that says what, one that says how long, and so many bytes."""
    offset = 0
    while offset + 1 < len(data):
        size = data[offset + 1] % 100
        yield data[offset], data[offset + 2 : offset + 2 + size]
        offset += 2 + size


def encode_steps(*parts: tuple[int, bytes]) -> bytes:
    """The other way round, for the first inputs."""
    return b"".join(bytes((opcode, len(payload))) + payload for opcode, payload in parts)


class SessionFuzzer:
    """Worlds that are used for one session after the other."""

    def __init__(self, side: str) -> None:
        self._side = side
        self._worlds = [
            SessionHarness(pooling, fast=fast) for pooling in ("session", "transaction") for fast in (True, False)
        ]

    def _feed(self, world: SessionHarness, data: bytes) -> None:
        if self._side == "client":
            world.send(data, 0)
        else:
            world.queue_server_output(data)

    def _inject_event(self, world: SessionHarness, which: int) -> None:
        """What may happen to any session meanwhile."""
        events: tuple[Callable[[], None], ...] = (
            world.lose, world.attach, world.cancel, world.finish_cancels, world.close_unused_server,
            world.fall_back, world.time_out_wait,
            lambda: world.set_client_backpressure(True), lambda: world.set_client_backpressure(False),
        )  # fmt: skip
        events[which % len(events)]()

    async def run_input(self, data: bytes) -> None:
        """One input; raises AssertionError if it leaves anything behind."""
        if not data:
            return
        world = self._worlds[data[0] % len(self._worlds)]
        for opcode, payload in decode_steps(data[1:]):
            if opcode < 80:
                self._feed(world, frame_message(payload))
            elif opcode < 120:
                self._feed(world, payload)
            elif opcode < 160:
                world.send(m.query(QUERIES[opcode % len(QUERIES)]), 0)
            elif opcode < 230:
                world.observe()
                world.answer(100 if opcode < 210 else 1 + opcode % 100)
            else:
                self._inject_event(world, opcode)
        await self._finish_session(world)

    async def _finish_session(self, world: SessionHarness) -> None:
        world.disconnect_client()
        for backend in world.backends:
            backend.connection.connection_lost(None)
        await asyncio.sleep(0)
        limiter, pool = world.endpoint.admission.limiter, world.session.pool
        leaks = {"in_flight": limiter.in_flight, "waiting": limiter.waiting, "orphans": len(world.endpoint.orphans)}
        leaks["pool queue"] = 0 if pool is None else pool.waiting_count
        leaks["on probation"] = int(world.session._admission_control.quarantine_permit.entry is not None)
        assert not any(leaks.values()), leaks
        world.backends.clear()
        if pool is not None:
            pool.idle = LinkedList()
            pool.open_count = 0
        world.begin()


def fuzz_startup(data: bytes) -> None:
    """Packets until one is refused or incomplete."""
    buffer = bytearray(data)
    while True:
        before = len(buffer)
        try:
            packet = pop_startup_packet(buffer)
        except ProtocolViolationError:
            return
        if packet is None:
            return
        assert len(buffer) < before


class FuzzMonitor:
    """Counts inputs, and looks at the memory."""

    def __init__(self, inputs: int, play: Callable[[bytes], None], temp_dir: Path | None) -> None:
        """``passing`` is a directory that is removed after the last input: libFuzzer ends the process by itself."""
        self._temp_dir = temp_dir
        self._inputs = inputs
        self._target = play
        self._done = 0
        self._baseline_bytes = 0
        self._started_s = time.monotonic()

    def __call__(self, data: bytes) -> None:
        """One input."""
        self._target(data)
        self._done += 1
        if self._done == self._inputs // WARM_UP_DIVISOR:
            self._baseline_bytes = psutil.Process().memory_info().rss
        if self._done == self._inputs:
            if self._temp_dir is not None:
                shutil.rmtree(self._temp_dir)
            self._report()

    def _report(self) -> None:
        now_bytes, elapsed_s = psutil.Process().memory_info().rss, time.monotonic() - self._started_s
        growth = now_bytes / self._baseline_bytes if self._baseline_bytes else 1.0
        print(
            f"{self._done:,} inputs in {elapsed_s:,.0f} s ({self._done / elapsed_s:,.0f} a second), none failed; "
            f"memory {now_bytes / 2**20:,.0f} MiB, {growth:.3f} of what it was after a tenth of them",
            flush=True,
        )
        assert growth < MAX_MEMORY_GROWTH, "the memory grows"


def write_seed_corpus(directory: Path, side: str) -> None:
    """Something to begin with: sessions that go well."""
    query_step, response_step = (130, b""), (200, b"")
    login = b"\0\3\0\2user\0app\0database\0app\0\0"
    inputs = {
        "startup": [(len(login) + 4).to_bytes(4, "big") + login, b"\0\0\0\x08\x04\xd2\x16\x2f"],
        "client": [
            encode_steps((0, b"Qselect 1\0"), response_step, (0, b"X")),
            encode_steps(
                (0, b"P\0select 1\0\0\0"), (0, b"B\0\0\0\0\0\0\0\0"), (0, b"E\0\0\0\0\0"), (0, b"S"), response_step
            ),
            encode_steps((0, b"Qcopy t from stdin\0"), response_step, (0, b"dx"), (0, b"c"), response_step),
        ],
        "server": [
            encode_steps(query_step, (0, b"CSELECT 1\0"), (0, b"ZI"), response_step),
            encode_steps(query_step, (0, b"ESERROR\0C22012\0Mno\0\0"), (0, b"ZI"), response_step),
            encode_steps(
                query_step,
                (0, b"Sx\0y\0"),
                (0, b"T\0\0"),
                (0, b"D\0\0"),
                (0, b"CSELECT 1\0"),
                (0, b"ZT"),
                response_step,
            ),
        ],
    }[side]
    for number, data in enumerate(inputs):
        for world in range(4):
            (directory / f"first-{number}-{world}").write_bytes(data if side == "startup" else bytes((world,)) + data)


def main() -> None:
    """Parse and fuzz; libFuzzer ends the process."""
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--side", choices=("client", "server", "startup"), required=True)
    parser.add_argument("--inputs", type=int, default=1_000_000)
    parser.add_argument(
        "--corpus", type=Path, help="directory of inputs; new ones are added [default: a temporary one]"
    )
    parser.add_argument("--seed", type=int, default=1)
    parser.add_argument("--unguided", action="store_true", help="change all inputs of the corpus alike; needs --corpus")
    parser.add_argument("file", nargs="*", help="run these inputs alone")
    arguments = parser.parse_args()
    if arguments.unguided and not arguments.corpus:
        parser.error("--unguided changes inputs that are there: name a directory of them with --corpus")
    structlog.configure(wrapper_class=structlog.make_filtering_bound_logger(logging.CRITICAL))
    corpus = arguments.corpus or Path(tempfile.mkdtemp(prefix="holdfast-fuzz-"))
    corpus.mkdir(parents=True, exist_ok=True)
    write_seed_corpus(corpus, arguments.side)
    loop = asyncio.new_event_loop()
    asyncio.set_event_loop(loop)
    if arguments.side == "startup":
        play = fuzz_startup
    else:

        async def made() -> SessionFuzzer:
            return SessionFuzzer(arguments.side)

        sessions = loop.run_until_complete(made())

        def play(data: bytes) -> None:
            loop.run_until_complete(sessions.run_input(data))

    gc.freeze()  # all that is there stays
    options = [f"-runs={arguments.inputs}", f"-seed={arguments.seed}", f"-max_len={MAX_INPUT_BYTES}", "-timeout=10"]
    # The entropic schedule would take four times as long as the sessions.
    options += ["-rss_limit_mb=2048", "-entropic=0", f"-artifact_prefix={os.getcwd()}/failed-"]
    if arguments.unguided:
        options.append("-keep_seed=1")  # none leads anywhere new
    input_paths = arguments.file or [str(corpus)]
    atheris.Setup(
        [sys.argv[0], *options, *input_paths], FuzzMonitor(arguments.inputs, play, None if arguments.corpus else corpus)
    )
    atheris.Fuzz()


if __name__ == "__main__":
    main()
