"""Prepared statements on pooled connections, which must behave as on a dedicated connection."""

import tracemalloc
from dataclasses import dataclass, field

import pytest
from hypothesis import example, given, settings
from hypothesis import strategies as st

from holdfast.core.pgwire import messages as m
from holdfast.core.pgwire.parameters import ServerParameters
from holdfast.proxy.protocol import shared_statements
from holdfast.proxy.protocol.requests import RequestTracker
from holdfast.proxy.protocol.responses import ResponseTracker
from holdfast.proxy.protocol.session_state import SessionState
from holdfast.proxy.protocol.shared_statements import PreparedStatementMap
from holdfast.proxy.protocol.state_base import BackendState

DONE = b"a portal without rows that has run, and cannot be run again"
BAD = b"syntax error"


def parse(name: bytes, text: bytes) -> bytes:
    return m.message(m.PARSE, name + b"\0" + text + b"\0\0\0")


def bind(name: bytes) -> bytes:
    return m.message(m.BIND, b"\0" + name + b"\0\0\0\0\0\0\0")


def describe(name: bytes) -> bytes:
    return m.message(m.DESCRIBE, b"S" + name + b"\0")


def close(name: bytes) -> bytes:
    return m.message(m.CLOSE, b"S" + name + b"\0")


EXECUTE = m.message(m.EXECUTE, b"\0\0\0\0\0")


@dataclass
class Backend:
    """Model of a PostgreSQL backend. Execute returns the text of the bound statement."""

    statements: dict[bytes, bytes] = field(default_factory=dict)
    bound: bytes = b""
    is_skipping: bool = False
    parsed: int = 0

    def process(self, data: bytes) -> bytes:
        out = b""
        while data:
            size = 1 + int.from_bytes(data[1:5], "big")
            out += self._answer(data[0], data[5:size])
            data = data[size:]
        return out

    def _answer(self, kind: int, body: bytes) -> bytes:
        if kind == m.SYNC:
            self.is_skipping, self.bound = False, b""
            return m.ready_for_query(m.IDLE)
        if kind == m.QUERY:
            return self._query(body[:-1])
        if self.is_skipping:
            return b""
        match kind:
            case m.PARSE:
                (name, text), _ = m.read_strings(body, 2)
                return self._parse(name, text)
            case m.BIND:
                (_, name), _ = m.read_strings(body, 2)
                if name not in self.statements:
                    return self._fail(b"26000")
                self.bound = self.statements[name]
                return m.message(m.BIND_COMPLETE)
            case m.DESCRIBE:
                if body[1:-1] not in self.statements:
                    return self._fail(b"26000")
                return m.message(m.PARAMETER_DESCRIPTION, b"\0\0") + m.message(m.NO_DATA)
            case m.CLOSE:
                self.statements.pop(body[1:-1], None)
                return m.message(m.CLOSE_COMPLETE)
            case m.EXECUTE:
                return self._execute()
        raise AssertionError(chr(kind))

    def _parse(self, name: bytes, text: bytes) -> bytes:
        self.parsed += 1
        if text == BAD:
            if not name:
                self.statements.pop(name, None)
            return self._fail(b"42601")
        if name and name in self.statements:
            return self._fail(b"42P05")
        self.statements[name] = text
        return m.message(m.PARSE_COMPLETE)

    def _execute(self) -> bytes:
        if not self.bound:
            return self._fail(b"34000")
        if self.bound == DONE:
            return self._fail(b"55000")
        if self.bound.lower().startswith(b"deallocate "):
            name, self.bound = self.bound[11:], DONE
            return self._deallocate(name)
        return m.message(m.DATA_ROW, b"\0\1" + len(self.bound).to_bytes(4, "big") + self.bound) + m.message(
            m.COMMAND_COMPLETE, b"SELECT 1\0"
        )

    def _query(self, sql: bytes) -> bytes:
        if self.is_skipping:
            return b""
        self.statements.pop(b"", None)
        answer = self._deallocate(sql[11:])
        self.is_skipping = False
        return answer + m.ready_for_query(m.IDLE)

    def _deallocate(self, name: bytes) -> bytes:
        if name.lower() == b"all":
            self.statements = {name: text for name, text in self.statements.items() if not name}
            return m.message(m.COMMAND_COMPLETE, b"DEALLOCATE ALL\0")
        if name not in self.statements:
            return self._fail(b"26000")
        del self.statements[name]
        return m.message(m.COMMAND_COMPLETE, b"DEALLOCATE\0")

    def _fail(self, sqlstate: bytes) -> bytes:
        self.is_skipping = True
        return m.message(m.ERROR, b"SERROR\0VERROR\0C" + sqlstate + b"\0Mfailed\0\0")


class Client:
    """Proxy-side state of one client in transaction pooling mode."""

    def __init__(self) -> None:
        self.state = SessionState()
        self.requests = RequestTracker()
        self.names = PreparedStatementMap()
        self.responses = ResponseTracker(self.requests, self.state, self.names)

    def attach(self, backend_state: BackendState) -> None:
        self.responses.attach(m.IDLE, ServerParameters(), backend_state)
        self.names.on_attach()
        self.requests.clear_portals()

    def send(self, messages: list[bytes], backend_state: BackendState) -> bytes:
        out = b""
        for message in messages:
            pending = self.requests.track(message[0], message, 0, len(message))
            out += self.names.translate(message[0], pending, message, backend_state, self.responses.queue) or message
            self.responses.queue.on_sent(message[0], pending)
        return out

    def receive(self, data: bytes) -> bytes:
        received = self.responses.feed(data)
        if self.responses.became_idle:
            self.names.reconcile(self.state.prepared)
        return received


NAMES = (b"", b"a", b"b")
TEXTS = (b"select 1", b"select 2", b"select 3", BAD)

step = st.one_of(
    st.builds(parse, st.sampled_from(NAMES), st.sampled_from(TEXTS)),
    st.builds(bind, st.sampled_from(NAMES)),
    st.builds(describe, st.sampled_from(NAMES)),
    st.builds(close, st.sampled_from(NAMES)),
    st.just(EXECUTE),
).map(lambda message: [message])
deallocation = st.sampled_from((*NAMES[1:], b"all")).map(
    lambda name: [parse(b"d", b"deallocate " + name), bind(b"d"), EXECUTE, close(b"d")]
)
batch = st.one_of(
    st.lists(st.one_of(step, step, step, deallocation), max_size=6).map(
        lambda steps: [*(message for some in steps for message in some), m.SYNC_MESSAGE]
    ),
    st.sampled_from([b"DEALLOCATE a", b"deallocate b", b"DEALLOCATE all"]).map(lambda sql: [m.query(sql)]),
)
batches = st.lists(st.tuples(st.integers(0, 2), st.integers(0, 1), batch), max_size=25)
RUN_TWICE = [parse(b"d", b"deallocate b"), bind(b"d"), EXECUTE, close(b"d"), parse(b"a", b"select 1"), EXECUTE]


def decode(data: bytes) -> list[tuple[int, bytes]]:
    """Split responses into (type, body) pairs, ignoring the text of errors."""
    seen: list[tuple[int, bytes]] = []
    while data:
        size = 1 + int.from_bytes(data[1:5], "big")
        seen.append((data[0], b"" if data[0] == m.ERROR else data[5:size]))
        data = data[size:]
    return seen


@settings(max_examples=400, deadline=None)
@given(batches=batches, fragments=st.integers(1, 40))
@example(batches=[(0, 0, [parse(b"b", b"select 1"), *RUN_TWICE, m.SYNC_MESSAGE])], fragments=1)
def test_responses_match_dedicated_connection(batches: list[tuple[int, int, list[bytes]]], fragments: int) -> None:
    clients, dedicated = [Client() for _ in range(3)], [Backend() for _ in range(3)]
    backends, backend_state = [Backend(), Backend()], [BackendState(), BackendState()]
    for client_index, backend_index, messages in batches:
        client = clients[client_index]
        client.attach(backend_state[backend_index])
        expected = dedicated[client_index].process(b"".join(messages))
        responses = backends[backend_index].process(client.send(messages, backend_state[backend_index]))
        received = b"".join(
            client.receive(responses[at : at + fragments]) for at in range(0, len(responses), fragments)
        )
        assert decode(received) == decode(expected)
        assert client.responses.queue.is_idle
        present = {name for name in backends[backend_index].statements if name}
        assert present.issuperset(backend_state[backend_index].prepared), (
            "a tracked statement is missing on the backend"
        )


def test_duplicate_parse_fails_and_keeps_first_statement() -> None:
    client, backend, backend_state = Client(), Backend(), BackendState()
    client.attach(backend_state)
    client.receive(backend.process(client.send([parse(b"a", b"select 1"), m.SYNC_MESSAGE], backend_state)))
    for text in (b"select 1", b"select 2"):
        client.attach(backend_state)
        (refused, _), *_ = decode(
            client.receive(backend.process(client.send([parse(b"a", text), m.SYNC_MESSAGE], backend_state)))
        )
        assert refused == m.ERROR
    received = client.receive(backend.process(client.send([bind(b"a"), EXECUTE, m.SYNC_MESSAGE], backend_state)))
    assert (m.DATA_ROW, b"\0\1\0\0\0\x08select 1") in decode(received)


def test_parse_lost_with_its_server_can_be_repeated() -> None:
    client, backend, backend_state = Client(), Backend(), BackendState()
    client.attach(BackendState())
    client.send([parse(b"a", b"select 1")], BackendState())
    client.attach(backend_state)
    received = client.receive(backend.process(client.send([parse(b"a", b"select 2"), m.SYNC_MESSAGE], backend_state)))
    assert decode(received)[0][0] == m.PARSE_COMPLETE


def test_deallocate_all_affects_rest_of_batch() -> None:
    client, backend, backend_state = Client(), Backend(), BackendState()
    client.attach(backend_state)
    client.receive(backend.process(client.send([parse(b"a", b"select 1"), m.SYNC_MESSAGE], backend_state)))
    drop = [parse(b"d", b"deallocate all"), bind(b"d"), EXECUTE]
    other_backend, fresh = Backend(), BackendState()
    client.attach(fresh)
    received = decode(client.receive(other_backend.process(client.send([*drop, bind(b"a"), m.SYNC_MESSAGE], fresh))))
    assert [kind for kind, _ in received][-2:] == [m.ERROR, m.READY_FOR_QUERY]


def test_failed_parse_removes_unnamed_statement() -> None:
    client, dedicated, backend, backend_state = Client(), Backend(), Backend(), BackendState()
    for messages in (
        [parse(b"", b"select 1"), parse(b"", BAD), m.SYNC_MESSAGE],
        [bind(b""), EXECUTE, m.SYNC_MESSAGE],
    ):
        client.attach(backend_state)
        received = client.receive(backend.process(client.send(messages, backend_state)))
        assert decode(received) == decode(dedicated.process(b"".join(messages)))


def test_identical_statement_is_prepared_once_for_all_clients() -> None:
    first, second, backend, backend_state = Client(), Client(), Backend(), BackendState()
    for client in (first, second):
        client.attach(backend_state)
        client.receive(backend.process(client.send([parse(b"mine", b"select 1"), m.SYNC_MESSAGE], backend_state)))
    parse_count = backend.parsed
    for client in (first, second, first, second):
        client.attach(backend_state)
        client.receive(backend.process(client.send([bind(b"mine"), EXECUTE, m.SYNC_MESSAGE], backend_state)))
    assert backend.parsed == parse_count
    assert len(backend.statements) == 1


def test_statements_beyond_limit_are_closed(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(shared_statements, "PREPARED_MAX", 3)
    owner, other, backend, backend_state = Client(), Client(), Backend(), BackendState()
    names = [b"s%d" % n for n in range(6)]
    owner.attach(backend_state)
    owner.receive(
        backend.process(owner.send([*(parse(n, b"select " + n) for n in names), m.SYNC_MESSAGE], backend_state))
    )
    other.attach(fresh := BackendState())
    server = Backend()
    owner.attach(fresh)
    for name in (*names, *names[:2]):
        received = owner.receive(server.process(owner.send([bind(name), EXECUTE, m.SYNC_MESSAGE], fresh)))
        assert (m.DATA_ROW, b"\0\1\0\0\0\x09select " + name) in decode(received)
        assert len(server.statements) <= 3
    assert set(fresh.prepared) == {n for n in server.statements if n}


def test_recently_used_statement_is_not_evicted(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(shared_statements, "PREPARED_MAX", 2)
    monkeypatch.setattr(shared_statements, "LRU_THRESHOLD", 1)
    client, backend, backend_state = Client(), Backend(), BackendState()
    client.attach(backend_state)

    def use(*messages: bytes) -> None:
        client.receive(backend.process(client.send([*messages, EXECUTE, m.SYNC_MESSAGE], backend_state)))

    use(parse(b"first", b"select 1"), bind(b"first"))
    (first,) = backend_state.prepared
    use(parse(b"second", b"select 2"), bind(b"second"))
    use(bind(b"first"))
    use(parse(b"third", b"select 3"), bind(b"third"))
    assert len(backend_state.prepared) == 2
    assert first in backend_state.prepared


def test_evicted_statement_is_prepared_again_in_same_batch(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(shared_statements, "PREPARED_MAX", 3)
    client, backend, backend_state = Client(), Backend(), BackendState()
    client.attach(backend_state)
    names = [b"s%d" % n for n in range(3)]
    client.receive(
        backend.process(client.send([*(parse(n, b"select " + n) for n in names), m.SYNC_MESSAGE], backend_state))
    )
    other_backend, fresh = Backend(), BackendState()
    client.attach(fresh)
    client.receive(other_backend.process(client.send([parse(b"new", b"select new"), m.SYNC_MESSAGE], fresh)))
    client.attach(backend_state)
    batch = [bind(b"new"), EXECUTE, *(part for n in names for part in (bind(n), EXECUTE)), m.SYNC_MESSAGE]
    received = decode(client.receive(backend.process(client.send(batch, backend_state))))
    assert [kind for kind, _ in received].count(m.DATA_ROW) == 4
    assert m.ERROR not in [kind for kind, _ in received]


def test_client_cannot_bind_or_close_by_shared_name() -> None:
    owner, other, backend, backend_state = Client(), Client(), Backend(), BackendState()
    owner.attach(backend_state)
    owner.receive(backend.process(owner.send([parse(b"mine", b"select 1"), m.SYNC_MESSAGE], backend_state)))
    (shared,) = backend_state.prepared
    other.attach(backend_state)
    received = other.receive(backend.process(other.send([close(shared), bind(shared), m.SYNC_MESSAGE], backend_state)))
    assert [kind for kind, _ in decode(received)] == [m.CLOSE_COMPLETE, m.ERROR, m.READY_FOR_QUERY]
    assert shared in backend.statements


def test_unnamed_statement_is_not_visible_to_other_client() -> None:
    owner, other, backend, backend_state = Client(), Client(), Backend(), BackendState()
    owner.attach(backend_state)
    owner.receive(backend.process(owner.send([parse(b"", b"select 1"), m.SYNC_MESSAGE], backend_state)))
    other.attach(backend_state)
    received = other.receive(backend.process(other.send([bind(b""), EXECUTE, m.SYNC_MESSAGE], backend_state)))
    assert [kind for kind, _ in decode(received)] == [m.ERROR, m.READY_FOR_QUERY]
    owner.attach(backend_state)
    received = owner.receive(backend.process(owner.send([bind(b""), EXECUTE, m.SYNC_MESSAGE], backend_state)))
    assert (m.DATA_ROW, b"\0\1\0\0\0\x08select 1") in decode(received)


def test_skipped_parse_does_not_expose_unnamed_statement_of_other_client() -> None:
    owner, other, backend, backend_state = Client(), Client(), Backend(), BackendState()
    owner.attach(backend_state)
    owner.receive(backend.process(owner.send([parse(b"", b"select 1"), m.SYNC_MESSAGE], backend_state)))
    other.attach(backend_state)
    fails = [bind(b"nothing"), parse(b"", b"select 2"), m.SYNC_MESSAGE]
    received = decode(
        other.receive(backend.process(other.send([*fails, bind(b""), EXECUTE, m.SYNC_MESSAGE], backend_state)))
    )
    assert (m.DATA_ROW, b"\0\1\0\0\0\x08select 1") not in received


def test_parse_evicts_statements_beyond_limit(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(shared_statements, "PREPARED_MAX", 3)
    backend, backend_state = Backend(), BackendState()
    for number in range(9):
        client = Client()
        client.attach(backend_state)
        batch = [parse(b"s", b"select %d" % number), bind(b"s"), EXECUTE, m.SYNC_MESSAGE]
        received = decode(client.receive(backend.process(client.send(batch, backend_state))))
        assert m.ERROR not in [kind for kind, _ in received]
        assert len(backend.statements) <= 3
        assert set(backend_state.prepared) == {name for name in backend.statements if name}


def test_closed_long_statements_are_not_retained() -> None:
    client, backend, backend_state = Client(), Backend(), BackendState()
    tracemalloc.start()
    try:
        for number in range(500):
            client.attach(backend_state)
            text = b"select %d" % number + b"," * 50_000
            client.receive(
                backend.process(client.send([parse(b"s", text), close(b"s"), m.SYNC_MESSAGE], backend_state))
            )
        assert tracemalloc.get_traced_memory()[0] < 10_000_000
    finally:
        tracemalloc.stop()
