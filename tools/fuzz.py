"""Coverage-guided fuzzer for the proxy's protocol handling, based on Atheris (libFuzzer for Python).

    pip install atheris
    python tools/compile.py --counted    # optional, five times faster; needs GCC 12 and several minutes
    python tools/fuzz.py --side client|server|startup [--inputs 1000000] [--corpus DIR] [--seed 1] [--unguided]

Each input encodes a session on in-memory sockets: client data, server responses and connection failures, in any order
and split at any byte. With `client`, the client sends arbitrary data and the servers behave like PostgreSQL. With
`server`, the servers send arbitrary data. `startup` covers the first packets of a connection.

--unguided mutates an existing corpus without coverage feedback. With modules built by `tools/compile.py --uncounted`,
this runs four times as many inputs per second.

The run fails if an input raises an exception, takes ten seconds or leaks a resource, or if memory grows by 20 % after
the first tenth of the inputs. The failing input is saved to a file; append its name to the command to reproduce the
failure.
"""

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
# Load libFuzzer first: compiled modules resolve its symbols on import, and Atheris reuses the loaded copy.
ctypes.CDLL(str(Path(atheris.path()) / "ubsan_with_fuzzer.so"), ctypes.RTLD_GLOBAL)

from tools.launcher import build_cache  # noqa: E402

build_cache.uninstall()  # the instrumented modules are beside their sources

with atheris.instrument_imports(include=["holdfast.core.pgwire", "holdfast.core.sql", "holdfast.proxy"]):
    from holdfast.core.model.errors import ProtocolViolationError
    from holdfast.core.pgwire import messages as m
    from holdfast.core.pgwire.startup import pop_startup_packet
    from holdfast.proxy.admission.linked_list import LinkedList
    from tests.support.proxy.session_harness import SessionHarness

MAX_INPUT_BYTES = 400
MAX_MEMORY_GROWTH = 1.2
WARM_UP_DIVISOR = 10
"""The memory baseline is taken after 1/N of the inputs."""
QUERIES = (
    b"select 1",
    b"begin",
    b"insert into t values (1)",
    b"set x = 1",
    b"copy t from stdin",
    b"prepare s2 as select 1",
)


def frame_message(payload: bytes) -> bytes:
    """Build a message with a valid length; the first byte of ``payload`` is its type."""
    return m.message(payload[0], payload[1:]) if payload else b""


def decode_steps(data: bytes) -> Iterator[tuple[int, bytes]]:
    """Split an input into steps, each encoded as an opcode byte, a length byte and a payload."""
    offset = 0
    while offset + 1 < len(data):
        size = data[offset + 1] % 100
        yield data[offset], data[offset + 2 : offset + 2 + size]
        offset += 2 + size


def encode_steps(*parts: tuple[int, bytes]) -> bytes:
    return b"".join(bytes((opcode, len(payload))) + payload for opcode, payload in parts)


class SessionFuzzer:
    """Fuzz target that reuses one harness per pool mode and forwarding path."""

    def __init__(self, side: str) -> None:
        self._side = side
        self._harnesses = [
            SessionHarness(pooling, fast=fast) for pooling in ("session", "transaction") for fast in (True, False)
        ]

    def _feed(self, harness: SessionHarness, data: bytes) -> None:
        if self._side == "client":
            harness.send(data, 0)
        else:
            harness.queue_server_output(data)

    def _inject_event(self, harness: SessionHarness, which: int) -> None:
        """Inject a connection failure, cancellation, timeout or backpressure change."""
        events: tuple[Callable[[], None], ...] = (
            harness.lose,
            harness.attach,
            harness.cancel,
            harness.finish_cancels,
            harness.close_unused_server,
            harness.fall_back,
            harness.time_out_wait,
            lambda: harness.set_client_backpressure(True),
            lambda: harness.set_client_backpressure(False),
        )
        events[which % len(events)]()

    async def run_input(self, data: bytes) -> None:
        """Run one session. Raises AssertionError if it leaks a resource."""
        if not data:
            return
        harness = self._harnesses[data[0] % len(self._harnesses)]
        for opcode, payload in decode_steps(data[1:]):
            if opcode < 80:
                self._feed(harness, frame_message(payload))
            elif opcode < 120:
                self._feed(harness, payload)
            elif opcode < 160:
                harness.send(m.query(QUERIES[opcode % len(QUERIES)]), 0)
            elif opcode < 230:
                harness.observe()
                harness.answer(100 if opcode < 210 else 1 + opcode % 100)
            else:
                self._inject_event(harness, opcode)
        await self._finish_session(harness)

    async def _finish_session(self, harness: SessionHarness) -> None:
        harness.disconnect_client()
        for backend in harness.backends:
            backend.connection.connection_lost(None)
        await asyncio.sleep(0)
        limiter = harness.endpoint.admission.limiter
        pool = harness.session.pool
        leaks = {"in_flight": limiter.in_flight, "waiting": limiter.waiting, "orphans": len(harness.endpoint.orphans)}
        leaks["pool queue"] = 0 if pool is None else pool.waiting_count
        permit = harness.session.permits.quarantine
        leaks["on probation"] = int(permit is not None and permit.entry is not None)
        assert not any(leaks.values()), leaks
        harness.backends.clear()
        if pool is not None:
            pool.idle = LinkedList()
            pool.open_count = 0
        harness.begin()


def fuzz_startup(data: bytes) -> None:
    """Parse startup packets until one is invalid or incomplete."""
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
    """Wrapper of a fuzz target that counts inputs and checks memory growth."""

    def __init__(self, inputs: int, target: Callable[[bytes], None], temp_dir: Path | None) -> None:
        """Wrap ``target``. ``temp_dir`` is removed after the last input, because libFuzzer exits without cleanup."""
        self._temp_dir = temp_dir
        self._inputs = inputs
        self._target = target
        self._done = 0
        self._baseline_bytes = 0
        self._started_s = time.monotonic()

    def __call__(self, data: bytes) -> None:
        self._target(data)
        self._done += 1
        if self._done == self._inputs // WARM_UP_DIVISOR:
            self._baseline_bytes = psutil.Process().memory_info().rss
        if self._done == self._inputs:
            if self._temp_dir is not None:
                shutil.rmtree(self._temp_dir)
            self._report()

    def _report(self) -> None:
        now_bytes = psutil.Process().memory_info().rss
        elapsed_s = time.monotonic() - self._started_s
        growth = now_bytes / self._baseline_bytes if self._baseline_bytes else 1.0
        print(
            f"{self._done:,} inputs in {elapsed_s:,.0f} s ({self._done / elapsed_s:,.0f} per second), none failed; "
            f"memory {now_bytes / 2**20:,.0f} MiB, {growth:.3f} times the baseline",
            flush=True,
        )
        assert growth < MAX_MEMORY_GROWTH, "memory grew beyond the limit"


def write_seed_corpus(directory: Path, side: str) -> None:
    """Write initial inputs that represent valid sessions."""
    query_step = (130, b"")
    response_step = (200, b"")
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
        for harness in range(4):
            (directory / f"first-{number}-{harness}").write_bytes(
                data if side == "startup" else bytes((harness,)) + data
            )


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--side", choices=("client", "server", "startup"), required=True)
    parser.add_argument("--inputs", type=int, default=1_000_000)
    parser.add_argument(
        "--corpus", type=Path, help="directory of inputs, to which new ones are added [default: temporary]"
    )
    parser.add_argument("--seed", type=int, default=1)
    parser.add_argument("--unguided", action="store_true", help="mutate without coverage feedback; needs --corpus")
    parser.add_argument("file", nargs="*", help="run only these inputs")
    arguments = parser.parse_args()
    if arguments.unguided and not arguments.corpus:
        parser.error("--unguided requires --corpus with existing inputs")
    structlog.configure(wrapper_class=structlog.make_filtering_bound_logger(logging.CRITICAL))
    corpus = arguments.corpus or Path(tempfile.mkdtemp(prefix="holdfast-fuzz-"))
    corpus.mkdir(parents=True, exist_ok=True)
    write_seed_corpus(corpus, arguments.side)
    loop = asyncio.new_event_loop()
    asyncio.set_event_loop(loop)
    if arguments.side == "startup":
        target = fuzz_startup
    else:

        async def create_fuzzer() -> SessionFuzzer:
            return SessionFuzzer(arguments.side)

        sessions = loop.run_until_complete(create_fuzzer())

        def target(data: bytes) -> None:
            loop.run_until_complete(sessions.run_input(data))

    gc.freeze()  # exclude startup objects from garbage collection
    options = [f"-runs={arguments.inputs}", f"-seed={arguments.seed}", f"-max_len={MAX_INPUT_BYTES}", "-timeout=10"]
    # The entropic schedule would cost four times as much as running the sessions.
    options += ["-rss_limit_mb=2048", "-entropic=0", f"-artifact_prefix={os.getcwd()}/failed-"]
    if arguments.unguided:
        options.append("-keep_seed=1")  # without coverage, libFuzzer would discard every seed
    input_paths = arguments.file or [str(corpus)]
    atheris.Setup(
        [sys.argv[0], *options, *input_paths],
        FuzzMonitor(arguments.inputs, target, None if arguments.corpus else corpus),
    )
    atheris.Fuzz()


if __name__ == "__main__":
    main()
