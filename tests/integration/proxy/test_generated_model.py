"""The contract of the model server behind the generated sessions: PostgreSQL answers the same messages alike."""

import socket
from collections.abc import Iterator
from contextlib import closing
from random import Random

import pytest

from holdfast.core.pgwire import messages as m
from holdfast.proxy.protocol.commit_tracking import build_read_only_messages, build_token_messages
from tests.support.proxy.generated import statements as s
from tests.support.proxy.generated.backend import Backend, split_messages
from tests.support.proxy.generated.checker import ResponseChecker
from tests.support.proxy.generated.ledger import Ledger
from tests.support.proxy.generated.workload import Batch, Workload
from tests.support.proxy.servers import Server

pytestmark = pytest.mark.live

DATABASE = "generated_model"
Messages = list[tuple[int, bytes]]


def normalize(messages: Messages) -> Messages:
    """Remove what the model does not imitate: notices, the wording of errors, and the names and types of columns."""
    result = []
    for kind, body in messages:
        if kind == m.ERROR:
            result.append((kind, m.read_error_report(body).sqlstate.encode()))
        elif kind != m.NOTICE:
            result.append((kind, body[:2] if kind == m.ROW_DESCRIPTION else body))
    return result


class Comparison:
    """A session of PostgreSQL and one of the model."""

    def __init__(self, server: Server) -> None:
        self.ledger = Ledger()
        self._model = Backend(self.ledger, {})
        self._model.send_ready()
        self._socket = socket.create_connection(("127.0.0.1", server.port))
        self._ask_server(m.startup_message({"user": "trusted", "database": DATABASE, "jit": "off"}))

    def close(self) -> None:
        self._socket.close()

    def exchange(self, data: bytes) -> Messages:
        """Send one batch to both, require equal responses, and return PostgreSQL's."""
        self._model.output = b""
        for kind, body in split_messages(data)[0]:
            list(self._model.process(kind, body))
        self.ledger.replicated = len(self.ledger.commits)
        real = self._ask_server(data)
        assert normalize(split_messages(self._model.output)[0]) == normalize(real), data
        return real

    def _ask_server(self, data: bytes) -> Messages:
        self._socket.sendall(data)
        messages: Messages = []
        rest = b""
        while not messages or messages[-1][0] != m.READY_FOR_QUERY:
            received = self._socket.recv(1 << 20)
            assert received, messages
            complete, rest = split_messages(rest + received)
            messages += complete
        return messages


@pytest.fixture(scope="module")
def server(shared_primary: Server) -> Iterator[Server]:
    shared_primary.query(f"CREATE DATABASE {DATABASE} OWNER trusted ENCODING 'UTF8' TEMPLATE template0")
    shared_primary.query(f"SET ROLE trusted; {s.SCHEMA}", DATABASE)
    yield shared_primary
    shared_primary.query(f"DROP DATABASE {DATABASE} WITH (FORCE)")


def generate(workload: Workload, checker: ResponseChecker, dialect: s.Template) -> Iterator[Batch]:
    yield from workload.build_preparation()
    workload.reads += [s.SLOW_READ, s.HUGE_READ, s.DEADLOCK]
    for index in range(16):
        if index == 8:
            yield from workload.build_single(dialect)
            workload.use_dialect(dialect)
        yield from workload.build_single(s.LOCK) if index == 10 else workload.build_transaction()
        if checker.status != m.IDLE:
            yield from workload.build_single(s.ROLLBACK)


def test_model_and_checker_agree_with_postgresql_on_generated_sessions(server: Server) -> None:
    committed: list[int] = []
    dialects = list(s.DIALECTS)
    for client in range(1, 16):
        with closing(Comparison(server)) as comparison:
            workload = Workload(Random(client), comparison.ledger, client)
            checker = ResponseChecker(comparison.ledger, workload)
            for batch in generate(workload, checker, dialects[client % len(dialects)]):
                checker.expect(batch)
                for kind, body in comparison.exchange(b"".join(batch.messages)):
                    checker.receive(kind, body)
            committed += comparison.ledger.positions
    assert len(committed) > 50
    assert server.query("SELECT id FROM ledger ORDER BY id", DATABASE) == [(write,) for write in sorted(committed)]


@pytest.mark.parametrize("opening", ["ROLLBACK", "BEGIN", "begin; rollback to savepoint missing"])
def test_model_agrees_with_postgresql_on_injected_and_invalid_messages(server: Server, opening: str) -> None:
    read_only = b"".join(message for message, _ in build_read_only_messages())
    token = b"".join(message for message, _ in build_token_messages(b"token"))
    prepare = m.parse(b"name", b"COMMIT" + bytes(3))
    batches = [
        read_only + m.extended_query(s.HIDDEN_WRITE.text.decode().replace("#", "19001"), ()),
        token + m.extended_query("COMMIT", ()),
        prepare + prepare + m.query("BEGIN") + m.SYNC_MESSAGE,
        m.describe_statement(b"name") + m.close_statement(b"name") + m.describe_statement(b"name") + m.SYNC_MESSAGE,
        m.message(m.BIND, bytes(8)) + m.SYNC_MESSAGE,
        m.message(m.EXECUTE, b"missing" + bytes(5)) + m.SYNC_MESSAGE,
        m.query("SET standard_conforming_strings = off"),
        m.query("RESET SESSION AUTHORIZATION; RESET ROLE; RESET ALL"),
    ]
    with closing(Comparison(server)) as comparison:
        for batch in batches:
            comparison.exchange(m.query(opening))
            comparison.exchange(batch)
            comparison.exchange(m.query("ROLLBACK"))
