"""State machine that tracks the responses expected from a backend."""

from collections import deque

import pytest
from hypothesis import given
from hypothesis import strategies as st

from holdfast.core.model.errors import ProtocolViolationError
from holdfast.core.pgwire import messages as m
from holdfast.proxy.protocol.response_queue import (
    ASYNC_MESSAGES,
    TRANSITIONS,
    PendingResponse,
    ResponseQueue,
    ResponseState,
    ResponseStep,
)

CLIENT = dict(zip("QPBDECHSFdcfX", map(ord, "QPBDECHSFdcfX"), strict=True))


def run_script(queue: ResponseQueue, script: str) -> None:
    """Run a script of message types: `>QPB` sends, `<12Z` receives, and `Z` has the idle status."""
    for step in script.split():
        side, kinds = step[0], step[1:]
        for kind in kinds:
            if side == ">":
                queue.on_sent(ord(kind))
            elif kind == "Z":
                assert queue.on_received(ord("Z")) is ResponseStep.READY
                queue.on_ready(m.IDLE)
            else:
                queue.on_received(ord(kind))


@pytest.mark.parametrize("state", list(ResponseState))
def test_every_state_and_message_type_follows_transition_table(state: ResponseState) -> None:
    for kind in range(256):
        queue = ResponseQueue()
        queue._queue = deque([PendingResponse(state)])
        if kind in ASYNC_MESSAGES:
            assert queue.on_received(kind) is ResponseStep.ASYNC
        elif kind in TRANSITIONS[state]:
            assert queue.on_received(kind) is TRANSITIONS[state][kind][0]
        else:
            with pytest.raises(ProtocolViolationError):
                queue.on_received(kind)


@pytest.mark.parametrize(
    "script",
    [
        ">Q <TDDCZ",
        ">Q <IZ",
        ">Q <CTDCEZ",
        ">QQQ <CZEZCZ",
        ">PBDES <12TDDCZ",
        ">PDS <1tTZ >BES <2CZ",
        ">PDH <1tn >BES <2sZ",
        ">PBES <E <Z",
        ">PBESPBES <EZ12CZ",
        ">PB <1E >DEES <Z",
        ">PBEBES <12CEZ",
        ">F <VZ >F <EZ",
        ">S <Z",
        ">PBES <12CEZ",  # a deferred constraint fails at Sync
        ">CS <3Z",
        ">Q <G >ddc <CZ",
        ">Q <G >d <E >dc <Z",
        ">Q <G >df <EZ",
        ">Qddc <GCZ",
        ">Qdcdc <GCGCZ",
        ">QddcQ <EZTDCZ",  # COPY never started, so its data is ignored
        ">Q <HddcCZ",
        ">Q <HdEZ",
        ">PBES <12G >ddcS <CZ",  # the server ignores the first Sync during COPY
        ">PBESddcS <12GCZ",
        ">PBESddcS <E <Z <Z",
        ">PBES <12G >dd <E >dcS <Z",
        ">PBEScS <12GCZ",
        ">d >c >f >H",
        ">Q <NSACNZ",
    ],
)
def test_valid_exchange_leaves_queue_idle(script: str) -> None:
    queue = ResponseQueue()
    run_script(queue, script)
    assert queue.is_idle
    run_script(queue, ">Q <CZ")
    assert queue.is_idle


@pytest.mark.parametrize(
    "script",
    [
        "<Z",
        "<C",
        ">Q <1",
        ">Q <W",
        ">Q <EC",
        ">P <2",
        ">B <C",
        ">S <C",
        ">Q <G >Q",
        ">QQ <G",
        ">Q <GD",
        ">p",
        ">\x01",
        ">Q <\x01",
    ],
)
def test_invalid_exchange_is_protocol_violation(script: str) -> None:
    with pytest.raises(ProtocolViolationError):
        run_script(ResponseQueue(), script)


def test_unknown_transaction_status_is_protocol_violation() -> None:
    queue = ResponseQueue()
    queue.on_sent(m.QUERY)
    with pytest.raises(ProtocolViolationError, match="status"):
        queue.on_ready(ord("?"))


def test_batch_is_open_until_sync() -> None:
    queue = ResponseQueue()
    run_script(queue, ">PBEH <12C")
    assert not queue.is_between_statements
    run_script(queue, ">S")
    assert not queue.is_idle
    run_script(queue, "<Z")
    assert queue.is_idle


def test_error_without_request_is_unsolicited() -> None:
    assert ResponseQueue().on_received(m.ERROR) is ResponseStep.UNSOLICITED


class ServerModel:
    """Model of a PostgreSQL backend. `choices` decides which messages fail or start a COPY."""

    def __init__(self, choices: st.DataObject) -> None:
        self.choices = choices
        self.inbox: deque[int] = deque()
        self.skipping = False
        self.copying: int | None = None
        self.may_copy = True

    def _fails(self) -> bool:
        return self.choices.draw(st.integers(0, 5)) == 0

    def step(self) -> list[int]:
        """Process one message and return the types of the responses."""
        kind = self.inbox.popleft()
        if self.copying is not None:
            return self._copy(kind)
        if kind in (m.COPY_DATA, m.COPY_DONE, m.COPY_FAIL, m.FLUSH):
            return []
        if kind == m.SYNC:
            self.skipping = False
            return [m.READY_FOR_QUERY]
        if self.skipping:
            return []
        if kind == m.QUERY:
            if self.may_copy and self.choices.draw(st.booleans()):
                self.copying = m.QUERY
                return [m.COPY_IN]
            return [m.ERROR, m.READY_FOR_QUERY] if self._fails() else list(b"TDDCZ")
        if self._fails():
            self.skipping = True
            return [m.ERROR]
        if kind == m.EXECUTE and self.may_copy and self.choices.draw(st.booleans()):
            self.copying = m.EXECUTE
            return [m.COPY_IN]
        return {m.PARSE: [ord("1")], m.BIND: [ord("2")], m.DESCRIBE: list(b"tn"), m.EXECUTE: list(b"DC")}[kind]

    def _copy(self, kind: int) -> list[int]:
        if kind in (m.SYNC, m.FLUSH):
            return []
        failed = kind == m.COPY_FAIL or self._fails()
        if kind == m.COPY_DATA and not failed:
            return []
        simple, self.copying = self.copying == m.QUERY, None
        self.skipping = failed and not simple
        return [m.ERROR if failed else m.COMMAND_COMPLETE] + ([m.READY_FOR_QUERY] if simple else [])


BATCHES = ["Q", "QddHc", "Qdf", "PBDES", "PBEddcS", "PBESddcS", "PBEBES", "PS", "S"]


@given(st.lists(st.sampled_from(BATCHES), max_size=5), st.data())
def test_queue_stays_in_step_with_server_model(batches: list[str], data: st.DataObject) -> None:
    """Batches run in sequence. Within a batch, the client may be ahead of the server."""
    queue, server = ResponseQueue(), ServerModel(data)
    for batch in batches:
        sent = deque(batch)
        server.may_copy = batch != "PBEBES"  # pipelining into a COPY would be a client error
        while sent or server.inbox:
            if sent and (not server.inbox or data.draw(st.booleans())):
                kind = ord(sent.popleft())
                queue.on_sent(kind)
                server.inbox.append(kind)
            else:
                for kind in server.step():
                    if queue.on_received(kind) is ResponseStep.READY:
                        queue.on_ready(m.IDLE)
        if server.copying is not None:  # the batch started a COPY without ending it
            finish = "c" if server.copying == m.QUERY else "cS"
            for kind in finish.encode():
                queue.on_sent(kind)
                server.inbox.append(kind)
            while server.inbox:
                for kind in server.step():
                    if queue.on_received(kind) is ResponseStep.READY:
                        queue.on_ready(m.IDLE)
        assert queue.is_idle, batch


@given(st.lists(st.tuples(st.booleans(), st.integers(0, 255)), max_size=30))
def test_random_messages_raise_only_protocol_violation(events: list[tuple[bool, int]]) -> None:
    queue = ResponseQueue()
    for sent, kind in events:
        try:
            if sent:
                queue.on_sent(kind)
            elif queue.on_received(kind) is ResponseStep.READY:
                queue.on_ready(m.IDLE)
        except ProtocolViolationError:
            return


def test_simple_query_closes_open_batch() -> None:
    """No Sync is needed, unless the server skipped the Query after an error."""
    queue = ResponseQueue()
    run_script(queue, ">PHQ <1CZ")
    assert queue.is_idle
    run_script(queue, ">PQ <E")
    assert not queue.is_between_statements
    run_script(queue, ">Q >S <Z")
    assert queue.is_idle
