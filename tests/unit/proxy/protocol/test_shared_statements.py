"""Prepared statements on shared connections: every client is answered as on a connection of its own."""

from __future__ import annotations

import tracemalloc
from dataclasses import dataclass, field

import pytest
from hypothesis import example, given, settings
from hypothesis import strategies as st

from holdfast.pgwire import messages as m
from holdfast.pgwire.parameters import ServerParameters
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
    """What PostgreSQL does with these messages; ``EXECUTE`` answers with the text that was bound."""

    statements: dict[bytes, bytes] = field(default_factory=dict)
    bound: bytes = b""
    is_skipping: bool = False
    parsed: int = 0

    def take(self, data: bytes) -> bytes:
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
    """A client of a proxy that shares connections, and what it sees."""

    def __init__(self) -> None:
        self.state = SessionState()
        self.requests = RequestTracker()
        self.names = PreparedStatementMap()
        self.replies = ResponseTracker(self.requests, self.state, self.names)

    def attach(self, held: BackendState) -> None:
        self.replies.attach(m.IDLE, ServerParameters(), held)
        self.names.on_attach()
        self.requests.clear_portals()

    def send(self, messages: list[bytes], held: BackendState) -> bytes:
        out = b""
        for message in messages:
            owed = self.requests.track(message[0], message, 0, len(message))
            out += self.names.translate(message[0], owed, message, held, self.replies.queue) or message
            self.replies.queue.on_sent(message[0], owed)
        return out

    def hear(self, data: bytes) -> bytes:
        heard = self.replies.feed(data)
        if self.replies.became_idle:
            self.names.reconcile(self.state.prepared)
        return heard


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
turns = st.lists(st.tuples(st.integers(0, 2), st.integers(0, 1), batch), max_size=25)
RUN_TWICE = [parse(b"d", b"deallocate b"), bind(b"d"), EXECUTE, close(b"d"), parse(b"a", b"select 1"), EXECUTE]


def kinds(data: bytes) -> list[tuple[int, bytes]]:
    """What a client makes of the answers: an error is an error, whatever its text."""
    seen: list[tuple[int, bytes]] = []
    while data:
        size = 1 + int.from_bytes(data[1:5], "big")
        seen.append((data[0], b"" if data[0] == m.ERROR else data[5:size]))
        data = data[size:]
    return seen


@settings(max_examples=400, deadline=None)
@given(turns=turns, fragments=st.integers(1, 40))
@example(turns=[(0, 0, [parse(b"b", b"select 1"), *RUN_TWICE, m.SYNC_MESSAGE])], fragments=1)
def test_every_client_is_answered_as_on_a_connection_of_its_own(
    turns: list[tuple[int, int, list[bytes]]], fragments: int
) -> None:
    clients, own = [Client() for _ in range(3)], [Backend() for _ in range(3)]
    backends, held = [Backend(), Backend()], [BackendState(), BackendState()]
    for who, where, messages in turns:
        client = clients[who]
        client.attach(held[where])
        expected = own[who].take(b"".join(messages))
        answers = backends[where].take(client.send(messages, held[where]))
        heard = b"".join(client.hear(answers[at : at + fragments]) for at in range(0, len(answers), fragments))
        assert kinds(heard) == kinds(expected)
        assert client.replies.queue.is_idle
        there = {name for name in backends[where].statements if name}
        assert there.issuperset(held[where].prepared), "what is said to be there is there"


def test_who_makes_a_statement_again_is_refused_and_keeps_the_first() -> None:
    client, backend, held = Client(), Backend(), BackendState()
    client.attach(held)
    client.hear(backend.take(client.send([parse(b"a", b"select 1"), m.SYNC_MESSAGE], held)))
    for text in (b"select 1", b"select 2"):
        client.attach(held)
        (refused, _), *_ = kinds(client.hear(backend.take(client.send([parse(b"a", text), m.SYNC_MESSAGE], held))))
        assert refused == m.ERROR
    heard = client.hear(backend.take(client.send([bind(b"a"), EXECUTE, m.SYNC_MESSAGE], held)))
    assert (m.DATA_ROW, b"\0\1\0\0\0\x08select 1") in kinds(heard)


def test_a_statement_that_was_lost_with_its_server_may_be_made_again() -> None:
    client, backend, held = Client(), Backend(), BackendState()
    client.attach(BackendState())
    client.send([parse(b"a", b"select 1")], BackendState())
    client.attach(held)
    heard = client.hear(backend.take(client.send([parse(b"a", b"select 2"), m.SYNC_MESSAGE], held)))
    assert kinds(heard)[0][0] == m.PARSE_COMPLETE


def test_what_deallocate_all_takes_away_is_not_found_behind_it_in_the_same_batch() -> None:
    client, backend, held = Client(), Backend(), BackendState()
    client.attach(held)
    client.hear(backend.take(client.send([parse(b"a", b"select 1"), m.SYNC_MESSAGE], held)))
    drop = [parse(b"d", b"deallocate all"), bind(b"d"), EXECUTE]
    elsewhere, fresh = Backend(), BackendState()
    client.attach(fresh)
    heard = kinds(client.hear(elsewhere.take(client.send([*drop, bind(b"a"), m.SYNC_MESSAGE], fresh))))
    assert [kind for kind, _ in heard][-2:] == [m.ERROR, m.READY_FOR_QUERY]


def test_a_parse_that_fails_takes_the_unnamed_statement_away() -> None:
    client, own, backend, held = Client(), Backend(), Backend(), BackendState()
    for messages in (
        [parse(b"", b"select 1"), parse(b"", BAD), m.SYNC_MESSAGE],
        [bind(b""), EXECUTE, m.SYNC_MESSAGE],
    ):
        client.attach(held)
        heard = client.hear(backend.take(client.send(messages, held)))
        assert kinds(heard) == kinds(own.take(b"".join(messages)))


def test_a_statement_is_made_once_for_all_who_have_it() -> None:
    first, second, backend, held = Client(), Client(), Backend(), BackendState()
    for client in (first, second):
        client.attach(held)
        client.hear(backend.take(client.send([parse(b"mine", b"select 1"), m.SYNC_MESSAGE], held)))
    made = backend.parsed
    for client in (first, second, first, second):
        client.attach(held)
        client.hear(backend.take(client.send([bind(b"mine"), EXECUTE, m.SYNC_MESSAGE], held)))
    assert backend.parsed == made
    assert len(backend.statements) == 1


def test_statements_that_are_used_least_are_closed(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(shared_statements, "PREPARED_MAX", 3)
    owner, other, backend, held = Client(), Client(), Backend(), BackendState()
    names = [b"s%d" % n for n in range(6)]
    owner.attach(held)
    owner.hear(backend.take(owner.send([*(parse(n, b"select " + n) for n in names), m.SYNC_MESSAGE], held)))
    other.attach(fresh := BackendState())
    server = Backend()
    owner.attach(fresh)
    for name in (*names, *names[:2]):
        heard = owner.hear(server.take(owner.send([bind(name), EXECUTE, m.SYNC_MESSAGE], fresh)))
        assert (m.DATA_ROW, b"\0\1\0\0\0\x09select " + name) in kinds(heard)
        assert len(server.statements) <= 3
    assert set(fresh.prepared) == {n for n in server.statements if n}


def test_one_that_was_used_since_stays(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(shared_statements, "PREPARED_MAX", 2)
    monkeypatch.setattr(shared_statements, "LRU_THRESHOLD", 1)
    client, backend, held = Client(), Backend(), BackendState()
    client.attach(held)

    def use(*messages: bytes) -> None:
        client.hear(backend.take(client.send([*messages, EXECUTE, m.SYNC_MESSAGE], held)))

    use(parse(b"first", b"select 1"), bind(b"first"))
    (first,) = held.prepared
    use(parse(b"second", b"select 2"), bind(b"second"))
    use(bind(b"first"))
    use(parse(b"third", b"select 3"), bind(b"third"))
    assert len(held.prepared) == 2
    assert first in held.prepared


def test_one_that_is_closed_to_make_room_is_made_again_in_the_same_batch(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(shared_statements, "PREPARED_MAX", 3)
    client, backend, held = Client(), Backend(), BackendState()
    client.attach(held)
    names = [b"s%d" % n for n in range(3)]
    client.hear(backend.take(client.send([*(parse(n, b"select " + n) for n in names), m.SYNC_MESSAGE], held)))
    elsewhere, fresh = Backend(), BackendState()
    client.attach(fresh)
    client.hear(elsewhere.take(client.send([parse(b"new", b"select new"), m.SYNC_MESSAGE], fresh)))
    client.attach(held)
    batch = [bind(b"new"), EXECUTE, *(part for n in names for part in (bind(n), EXECUTE)), m.SYNC_MESSAGE]
    heard = kinds(client.hear(backend.take(client.send(batch, held))))
    assert [kind for kind, _ in heard].count(m.DATA_ROW) == 4
    assert m.ERROR not in [kind for kind, _ in heard]


def test_nobody_uses_or_closes_a_statement_by_its_shared_name() -> None:
    owner, thief, backend, held = Client(), Client(), Backend(), BackendState()
    owner.attach(held)
    owner.hear(backend.take(owner.send([parse(b"mine", b"select 1"), m.SYNC_MESSAGE], held)))
    (shared,) = held.prepared
    thief.attach(held)
    heard = thief.hear(backend.take(thief.send([close(shared), bind(shared), m.SYNC_MESSAGE], held)))
    assert [kind for kind, _ in kinds(heard)] == [m.CLOSE_COMPLETE, m.ERROR, m.READY_FOR_QUERY]
    assert shared in backend.statements


def test_nobody_meets_the_unnamed_statement_of_another() -> None:
    owner, other, backend, held = Client(), Client(), Backend(), BackendState()
    owner.attach(held)
    owner.hear(backend.take(owner.send([parse(b"", b"select 1"), m.SYNC_MESSAGE], held)))
    other.attach(held)
    heard = other.hear(backend.take(other.send([bind(b""), EXECUTE, m.SYNC_MESSAGE], held)))
    assert [kind for kind, _ in kinds(heard)] == [m.ERROR, m.READY_FOR_QUERY]
    owner.attach(held)
    heard = owner.hear(backend.take(owner.send([bind(b""), EXECUTE, m.SYNC_MESSAGE], held)))
    assert (m.DATA_ROW, b"\0\1\0\0\0\x08select 1") in kinds(heard)


def test_nobody_meets_the_unnamed_statement_of_another_in_place_of_one_that_was_not_made() -> None:
    owner, other, backend, held = Client(), Client(), Backend(), BackendState()
    owner.attach(held)
    owner.hear(backend.take(owner.send([parse(b"", b"select 1"), m.SYNC_MESSAGE], held)))
    other.attach(held)
    fails = [bind(b"nothing"), parse(b"", b"select 2"), m.SYNC_MESSAGE]
    heard = kinds(other.hear(backend.take(other.send([*fails, bind(b""), EXECUTE, m.SYNC_MESSAGE], held))))
    assert (m.DATA_ROW, b"\0\1\0\0\0\x08select 1") not in heard


def test_who_makes_a_statement_makes_room_for_it(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(shared_statements, "PREPARED_MAX", 3)
    backend, held = Backend(), BackendState()
    for number in range(9):
        client = Client()
        client.attach(held)
        batch = [parse(b"s", b"select %d" % number), bind(b"s"), EXECUTE, m.SYNC_MESSAGE]
        heard = kinds(client.hear(backend.take(client.send(batch, held))))
        assert m.ERROR not in [kind for kind, _ in heard]
        assert len(backend.statements) <= 3
        assert set(held.prepared) == {name for name in backend.statements if name}


def test_long_statements_are_not_remembered_for_ever() -> None:
    client, backend, held = Client(), Backend(), BackendState()
    tracemalloc.start()
    try:
        for number in range(500):
            client.attach(held)
            text = b"select %d" % number + b"," * 50_000
            client.hear(backend.take(client.send([parse(b"s", text), close(b"s"), m.SYNC_MESSAGE], held)))
        assert tracemalloc.get_traced_memory()[0] < 10_000_000
    finally:
        tracemalloc.stop()
