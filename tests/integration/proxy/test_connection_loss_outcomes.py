"""Nobody is told that nothing was committed if something was: PostgreSQL is the judge, wherever its answer is cut."""

from __future__ import annotations

import random
import socket
from collections import Counter
from collections.abc import Iterator, Sequence
from typing import NamedTuple

import pytest

from holdfast.pgwire import messages as m
from holdfast.pgwire.frames import FrameDecoder
from holdfast.proxy.protocol.connection_loss import ConnectionLoss, classify_connection_loss
from holdfast.proxy.protocol.requests import RequestTracker
from holdfast.proxy.protocol.response_queue import ResponseQueue, ResponseStep
from holdfast.sql.lexer import LONG_SQL_BYTES
from tests.support.proxy.fixtures import ServerMaker, with_oldest_and_newest
from tests.unit.proxy.test_commit_tracking import executed, parsed

pytestmark = pytest.mark.live

CONVERSATIONS = 3000
SCHEMA = """
create unlogged table written (n int unique deferrable initially deferred);
create function write() returns int language sql as 'insert into written values (null) returning 1';
"""
BEGINNINGS = ("", "begin; select write(); savepoint s", "begin; select write(); savepoint s; select 1/0")
STATEMENTS = (
    *("begin", "commit", "rollback", "rollback to s", "select write()", "select 1/0") * 3,
    *("begin badly", "commit and chain", "rollback and chain", "savepoint s", "release s", "show port", "show what"),
    "insert into written values (null), (null) returning 1",
    "insert into written values (1), (1)",  # fails when it is committed
    "declare c cursor with hold for select write()",
    "do 'begin perform write(); commit; end'",
    *("LONG select write()", "LONG commit", "rollback LONG to s"),
)


class Batch(NamedTuple):
    """What a client sends for one ReadyForQuery."""

    texts: list[str]
    rows_max: int | None
    """Of each Execute; None: it is a simple Query."""

    def encode(self) -> bytes:
        texts = [text.replace("LONG", f"/*{'x' * LONG_SQL_BYTES}*/") for text in self.texts]
        if self.rows_max is None:
            return m.query("; ".join(texts))
        execute = executed(b"", most=self.rows_max.to_bytes(4))
        return b"".join(parsed(b"", text.encode()) + execute for text in texts) + m.SYNC_MESSAGE


def a_batch(rng: random.Random) -> Batch:
    return Batch(rng.choices(STATEMENTS, k=rng.randint(1, 3)), rng.choice((None, 0, 1)))


def ask(server: socket.socket, data: bytes) -> list[bytes]:
    """The messages of its answer."""
    server.sendall(data)
    cutter = FrameDecoder()
    answer: list[bytes] = []
    while not answer or answer[-1][0] != m.READY_FOR_QUERY:
        more = server.recv(65536)
        assert more, answer
        buffer, frames = cutter.feed(more)
        answer += [buffer[start:end] for _, start, end in frames]
    return answer


def verdicts(status: int, batches: Sequence[Batch], answer: Sequence[bytes]) -> Iterator[ConnectionLoss]:
    """If all was sent at once, and the server is lost before each message of its answer."""
    ledger, requests = ResponseQueue(status), RequestTracker()
    buffer, frames = FrameDecoder().feed(b"".join(batch.encode() for batch in batches))
    for kind, start, end in frames:
        ledger.on_sent(kind, requests.track(kind, buffer, start, end))
    for message in answer:
        yield classify_connection_loss(ledger)
        if ledger.on_received(message[0]) is ResponseStep.READY:
            ledger.on_ready(message[-1])


@with_oldest_and_newest
def test_what_is_called_not_committed_is_not(make_server: ServerMaker) -> None:
    node, rng = make_server("n1"), random.Random(1)
    lies: list[str] = []
    seen: Counter[tuple[bool, bool]] = Counter()
    with node.session("app") as witness, socket.create_connection(("127.0.0.1", node.port), timeout=60) as server:
        witness.execute(SCHEMA)
        ask(server, m.startup_message({"user": "trusted", "database": "app"}))
        for _ in range(CONVERSATIONS):
            ask(server, m.query("rollback; close all"))
            status = ask(server, m.query(rng.choice(BEGINNINGS)))[-1][-1]
            batches, answer, commits = [a_batch(rng) for _ in range(rng.randint(1, 3))], [], []
            for batch in batches:
                answer += ask(server, batch.encode())
                commits.append(witness.execute("delete from written").rowcount > 0)
            for heard, loss in enumerate(verdicts(status, batches, answer)):
                owed = zip(loss.responses, commits[-len(loss.responses) :], strict=True)
                is_committed = any(told.needs_error and did for told, did in owed)
                seen[is_committed, loss.is_outcome_unknown] += 1
                if is_committed and not loss.is_outcome_unknown:
                    lies.append(f"{chr(status)} {batches} after {heard} messages")
    assert not lies, f"{len(lies)} of {seen.total()}, the shortest:\n" + "\n".join(sorted(lies, key=len)[:5])
    assert min(seen[True, True], seen[False, False]) > seen.total() / 10, "it must not be enough to know nothing"
