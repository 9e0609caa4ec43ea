"""Classification of lost connections, checked against PostgreSQL at every message boundary of a response."""

import random
import socket
from collections import Counter
from collections.abc import Iterator, Sequence
from typing import NamedTuple

import pytest

from holdfast.core.pgwire import messages as m
from holdfast.core.pgwire.frames import FrameDecoder
from holdfast.core.sql.lexer import LONG_SQL_BYTES
from holdfast.proxy.protocol.connection_loss import ConnectionLoss, classify_connection_loss
from holdfast.proxy.protocol.requests import RequestTracker
from holdfast.proxy.protocol.response_queue import ResponseQueue, ResponseStep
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
    "insert into written values (1), (1)",  # fails at commit
    "declare c cursor with hold for select write()",
    "do 'begin perform write(); commit; end'",
    *("LONG select write()", "LONG commit", "rollback LONG to s"),
    *("set standard_conforming_strings = off", "set standard_conforming_strings = on"),
    *(r"select write(), 'O\'Neil'", "select write(), 'a\\'; commit; --'\n"),
    "select write(), begin atomic from (select 1 as begin) t",
)


class Batch(NamedTuple):
    """The client messages that produce one ReadyForQuery."""

    texts: list[str]
    rows_max: int | None
    """Row limit of each Execute, or None for a simple Query."""

    def encode(self) -> bytes:
        texts = [text.replace("LONG", f"/*{'x' * LONG_SQL_BYTES}*/") for text in self.texts]
        if self.rows_max is None:
            return m.query("; ".join(texts))
        execute = executed(b"", most=self.rows_max.to_bytes(4))
        return b"".join(parsed(b"", text.encode()) + execute for text in texts) + m.SYNC_MESSAGE


def random_batch(rng: random.Random) -> Batch:
    return Batch(rng.choices(STATEMENTS, k=rng.randint(1, 3)), rng.choice((None, 0, 1)))


def exchange(server: socket.socket, data: bytes) -> list[bytes]:
    """Send data and return the response messages up to ReadyForQuery."""
    server.sendall(data)
    decoder = FrameDecoder()
    answer: list[bytes] = []
    while not answer or answer[-1][0] != m.READY_FOR_QUERY:
        more = server.recv(65536)
        assert more, answer
        buffer, frames = decoder.feed(more)
        answer += [buffer[start:end] for _, start, end in frames]
    return answer


def classify_at_each_message(
    status: int, batches: Sequence[Batch], answer: Sequence[bytes]
) -> Iterator[ConnectionLoss]:
    """Yield the classification of a loss before each response message, with all batches pipelined."""
    queue, requests = ResponseQueue(status), RequestTracker()
    buffer, frames = FrameDecoder().feed(b"".join(batch.encode() for batch in batches))
    for kind, start, end in frames:
        queue.on_sent(kind, requests.track(kind, buffer, start, end))
    for message in answer:
        yield classify_connection_loss(queue)
        head = queue.head
        if queue.on_received(message[0]) is ResponseStep.READY:
            queue.on_ready(message[-1])
        elif head is not None and message[0] == m.COMMAND_COMPLETE:
            queue.on_tag(head, message[5:-1])


@with_oldest_and_newest
def test_committed_write_is_never_reported_as_not_committed(make_server: ServerMaker) -> None:
    node, rng = make_server("n1"), random.Random(1)
    errors: list[str] = []
    seen: Counter[tuple[bool, bool]] = Counter()
    with node.session("app") as observer, socket.create_connection(("127.0.0.1", node.port), timeout=60) as server:
        observer.execute(SCHEMA)
        exchange(server, m.startup_message({"user": "trusted", "database": "app"}))
        for _ in range(CONVERSATIONS):
            exchange(server, m.query("rollback; close all"))
            status = exchange(server, m.query(rng.choice(BEGINNINGS)))[-1][-1]
            batches, answer, commits = [random_batch(rng) for _ in range(rng.randint(1, 3))], [], []
            for batch in batches:
                answer += exchange(server, batch.encode())
                commits.append(observer.execute("delete from written").rowcount > 0)
            for received, loss in enumerate(classify_at_each_message(status, batches, answer)):
                pending = zip(loss.responses, commits[-len(loss.responses) :], strict=True)
                is_committed = any(response.needs_error and committed for response, committed in pending)
                seen[is_committed, loss.is_outcome_unknown] += 1
                if is_committed and not loss.is_outcome_unknown:
                    errors.append(f"{chr(status)} {batches} after {received} messages")
    assert not errors, f"{len(errors)} of {seen.total()}, the shortest:\n" + "\n".join(sorted(errors, key=len)[:5])
    assert min(seen[True, True], seen[False, False]) > seen.total() / 10, "too few committed or definite outcomes"
