"""Runs of rows in the responses of a server."""

from hypothesis import given
from hypothesis import strategies as st

from holdfast.core.pgwire import messages as m
from holdfast.proxy.protocol.requests import RequestTracker
from holdfast.proxy.protocol.response_queue import PendingResponse, ResponseState
from holdfast.proxy.protocol.responses import ResponseTracker
from holdfast.proxy.protocol.session_state import SessionState
from tests.support.pgwire.streams import cut_at

RESULT = m.message(m.DATA_ROW, b"\0\1\0\0\0\1a") * 3 + m.message(m.COMMAND_COMPLETE, b"SELECT 3\0")


@given(st.lists(st.booleans(), min_size=1, max_size=4), st.lists(st.integers(0, 200)))
def test_client_receives_exactly_the_rows_of_its_own_statements(hidden: list[bool], cuts: list[int]) -> None:
    tracker = ResponseTracker(RequestTracker(), SessionState(), None)
    for is_hidden in hidden:
        tracker.queue.on_sent(m.EXECUTE, PendingResponse(ResponseState.EXECUTE, is_hidden=is_hidden))
    output = b"".join(tracker.feed(piece) for piece in cut_at(RESULT * len(hidden), cuts))
    assert output == RESULT * hidden.count(False)
    assert tracker.queue.head is None
