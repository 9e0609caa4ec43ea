"""Load generator that detects misrouted responses: each statement selects a unique value (a nonce).

    python bench/response_check.py --proxy HOST:PORT [--proxy HOST:PORT] [--rate 1000] [--clients 24]

Clients send single and pipelined statements, as simple queries and as named and unnamed prepared statements, and
compare each response byte for byte. After a disconnection they reconnect to any available proxy. Cumulative statistics
are printed as a JSON line every few seconds. The password is the first line of standard input; end of input or SIGTERM
stops the program. Used by `bench/soak.py --statements`.
"""

from __future__ import annotations

import argparse
import json
import random
import signal
import socket
import sys
import threading
import time
from collections import Counter
from collections.abc import Callable
from dataclasses import dataclass, field

from raw_clients import ScramLogin

from holdfast.core.pgwire import messages as m
from holdfast.core.pgwire.frames import FrameDecoder
from holdfast_lab.sandbox.layout import APP_DATABASE, APP_USER

BATCH_SIZES = (1, 1, 1, 20, 100, 200)
"""Numbers of statements sent before reading a response; one is chosen at random for each batch."""
RESPONSE_TIMEOUT_S = 60.0
"""Time without a response after which a client counts as stuck."""
LOGIN_TIMEOUT_S = 5.0
MAX_REPORTED_MISMATCHES = 50
REPORT_INTERVAL_S = 5.0
_RECEIVE_BYTES = 65536
_BIND = b"\0%b\0\0\0\0\x01%b%b\0\0"
"""Body of Bind: unnamed portal, statement name, one text parameter, text results."""


@dataclass
class NonceStats:
    """Cumulative client statistics."""

    statements: int = 0
    """Number of statements that returned a row."""
    mismatches: list[str] = field(default_factory=list)
    """Responses that belonged to another client, or to an earlier statement."""
    errors: Counter[str] = field(default_factory=Counter)
    """Counts by SQLSTATE and message; ``closed`` counts lost or refused connections."""
    stuck: int = 0
    logins: int = 0
    longest_ms: float = 0.0
    """Longest wait for the responses to one batch."""


def _bind_and_execute(name: bytes, nonce: bytes) -> bytes:
    parts = _BIND % (name, len(nonce).to_bytes(4, "big"), nonce)
    return m.message(m.BIND, parts) + m.message(m.EXECUTE, b"\0\0\0\0\0") + m.message(m.SYNC)


NonceGroup = list[bytes]
"""Nonces of one request, whose response ends with one ReadyForQuery."""


def encode_simple_query(group: NonceGroup) -> bytes:
    """Encode the group as one Query message with a statement per nonce."""
    return m.query(b"; ".join([b"SELECT '%b'" % nonce for nonce in group]))


def encode_named_statement(group: NonceGroup) -> bytes:
    """Encode an execution of the statement that `PREPARE_BY_NAME` prepared."""
    return _bind_and_execute(b"nonce", group[0])


def encode_unnamed_statement(group: NonceGroup) -> bytes:
    """Encode Parse, Bind and Execute together, as most drivers do for a query with parameters."""
    return m.message(m.PARSE, b"\0SELECT $1::text AS unnamed\0\0\0") + _bind_and_execute(b"", group[0])


PREPARE_BY_NAME = m.message(m.PARSE, b"nonce\0SELECT $1::text\0\0\0") + m.message(m.SYNC)
READY = m.ready_for_query(m.IDLE)


@dataclass(frozen=True, slots=True)
class QueryMode:
    """Protocol variant that a client uses."""

    encode: Callable[[NonceGroup], bytes]
    is_multi_statement: bool = False
    """True if a batch is one multi-statement query instead of one request per statement."""


MULTI_STATEMENT = QueryMode(encode_simple_query, is_multi_statement=True)
QUERY_MODES = (
    QueryMode(encode_simple_query),
    MULTI_STATEMENT,
    QueryMode(encode_named_statement),
    MULTI_STATEMENT,
    QueryMode(encode_unnamed_statement),
    MULTI_STATEMENT,
)


class NonceClient:
    """A client; `run` is the body of its thread."""

    def __init__(
        self, number: int, addresses: list[tuple[str, int]], login: ScramLogin, rate: float, stats: NonceStats
    ) -> None:
        self._name = f"{number:03}"
        self._mode = QUERY_MODES[number % len(QUERY_MODES)]
        self._addresses = addresses[number % len(addresses) :] + addresses[: number % len(addresses)]
        self._login = login
        self._rate = rate
        self._stats = stats
        self._random = random.Random(number)
        self._sent = 0
        self._response_template: bytes | None = None
        """Expected response to one statement, without ReadyForQuery, with a placeholder for the nonce."""

    def run(self, stopping: threading.Event) -> None:
        began_s = time.monotonic()
        sock: socket.socket | None = None
        while not stopping.is_set():
            ahead_s = self._sent / self._rate - (time.monotonic() - began_s)
            if ahead_s > 0 and stopping.wait(ahead_s):
                break
            try:
                sock = sock or self._connect()
                self._run_batch(sock, self._random.choice(BATCH_SIZES))
            except TimeoutError:
                self._stats.stuck += 1
            except OSError:
                self._stats.errors["closed"] += 1
            else:
                continue
            if sock is not None:
                sock.close()
            sock = None
            stopping.wait(0.1)
        if sock is not None:
            sock.close()

    def _connect(self) -> socket.socket:
        for address in self._addresses:
            try:
                sock = self._login.connect(*address, timeout_s=LOGIN_TIMEOUT_S)
            except OSError:
                continue
            sock.settimeout(RESPONSE_TIMEOUT_S)
            if self._mode.encode is encode_named_statement:
                sock.sendall(PREPARE_BY_NAME)
                self._check(sock, b"", [[]])
            self._stats.logins += 1
            return sock
        raise ConnectionRefusedError("could not connect to any proxy")

    def _run_batch(self, sock: socket.socket, count: int) -> None:
        nonces = [b"%b.%010d" % (self._name.encode(), self._sent + i) for i in range(count)]
        self._sent += count
        groups = [nonces] if self._mode.is_multi_statement else [[nonce] for nonce in nonces]
        expected = (
            b""
            if self._response_template is None
            else b"".join([self._expected_response(self._response_template, group) for group in groups])
        )
        began_s = time.monotonic()
        sock.sendall(b"".join([self._mode.encode(group) for group in groups]))
        received = bytearray()
        while len(received) < len(expected):
            received += self._receive(sock)
            if not expected.startswith(received):
                break
        if received == expected and expected:
            self._stats.statements += count
        else:
            self._check(sock, bytes(received), groups)
        self._stats.longest_ms = max(self._stats.longest_ms, 1000 * (time.monotonic() - began_s))

    @staticmethod
    def _expected_response(template: bytes, group: NonceGroup) -> bytes:
        return b"".join([template % nonce for nonce in group]) + READY

    @staticmethod
    def _receive(sock: socket.socket) -> bytes:
        data = sock.recv(_RECEIVE_BYTES)
        if not data:
            raise ConnectionResetError("the connection was closed")
        return data

    def _check(self, sock: socket.socket, received: bytes, groups: list[NonceGroup]) -> None:
        """Check the responses message by message. An empty group stands for a request that returns no row."""
        decoder = FrameDecoder()
        data = received
        answered = 0
        rows = []
        failed = False
        while True:
            buffer, frames = decoder.feed(data)
            for kind, start, end in frames:
                body = bytes(buffer[start + 5 : end])
                if kind == m.DATA_ROW:
                    rows.append(m.read_data_row(body)[0])
                elif kind == m.ERROR:
                    failed = True
                    report = m.read_error_report(body)
                    self._stats.errors[f"{report.sqlstate} {report.text}"] += 1
                elif kind == m.READY_FOR_QUERY and answered == len(groups):
                    self._stats.mismatches.append(f"extra response after {groups[-1]}: {rows}")
                    raise ConnectionResetError("responses are out of step with requests")
                elif kind == m.READY_FOR_QUERY:
                    expected = groups[answered]
                    if rows != (expected[: len(rows)] if failed else expected):
                        self._stats.mismatches.append(f"{expected}: {rows}")
                    self._stats.statements += len(rows)
                    answered = answered + 1
                    rows = []
                    failed = False
            if answered == len(groups):
                break
            data = self._receive(sock)
            received += data
        if [len(group) for group in groups] == [1] and received.count(groups[0][0]) == 1 and received.endswith(READY):
            before, _, after = received.removesuffix(READY).partition(groups[0][0])
            self._response_template = before.replace(b"%", b"%%") + b"%b" + after.replace(b"%", b"%%")


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--proxy", action="append", required=True, help="HOST:PORT of a proxy; can be repeated")
    parser.add_argument("--rate", type=float, default=1000.0, help="total statements per second [1000]")
    parser.add_argument("--clients", type=int, default=24, help="[24]")
    parser.add_argument("--ca-file", help="use TLS, and verify the proxies with this CA")
    arguments = parser.parse_args()
    addresses = [(host, int(port)) for host, _, port in (proxy.rpartition(":") for proxy in arguments.proxy)]
    login = ScramLogin(APP_USER, sys.stdin.readline().strip(), APP_DATABASE, "response_check", arguments.ca_file)
    stopping = threading.Event()
    stats = [NonceStats() for _ in range(arguments.clients)]
    signal.signal(signal.SIGTERM, lambda *_: stopping.set())
    threading.Thread(target=stop_at_end_of_input, args=(stopping,), daemon=True).start()
    threads = []
    for number, client_stats in enumerate(stats):
        client = NonceClient(number, addresses, login, arguments.rate / arguments.clients, client_stats)
        threads.append(threading.Thread(target=client.run, args=(stopping,)))
        threads[-1].start()
    while any(thread.is_alive() for thread in threads):
        stopping.wait(REPORT_INTERVAL_S)
        if stopping.is_set():
            for thread in threads:
                thread.join()
        print(json.dumps(vars(merge_stats(stats))), flush=True)


def stop_at_end_of_input(stopping: threading.Event) -> None:
    """Stop when the parent process closes the pipe or exits."""
    sys.stdin.read()
    stopping.set()


def merge_stats(stats: list[NonceStats]) -> NonceStats:
    errors: Counter[str] = Counter()
    for client_stats in stats:
        errors.update(client_stats.errors)
    return NonceStats(
        sum(client_stats.statements for client_stats in stats),
        [mismatch for client_stats in stats for mismatch in client_stats.mismatches][:MAX_REPORTED_MISMATCHES],
        errors,
        sum(client_stats.stuck for client_stats in stats),
        sum(client_stats.logins for client_stats in stats),
        max(client_stats.longest_ms for client_stats in stats),
    )


if __name__ == "__main__":
    main()
