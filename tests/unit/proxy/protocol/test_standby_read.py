"""Requests and responses of reads that are routed to a standby."""

from __future__ import annotations

import itertools

import pytest
from hypothesis import given
from hypothesis import strategies as st

from holdfast.pgwire import messages as m
from holdfast.proxy.protocol.fast_batch import FastBatch
from holdfast.proxy.protocol.session_state import SessionState
from holdfast.proxy.protocol.standby_read import (
    BUFFERED_BYTES_MAX,
    StandbyRequest,
    StandbyResponse,
    are_parameters_compatible,
    build_standby_request,
    update_backend_state,
)
from holdfast.proxy.protocol.state_base import BackendState

READY = m.ready_for_query(m.IDLE)
ROW = m.message(m.DATA_ROW, b"\0\1\0\0\0\1x")
DONE = m.message(m.COMMAND_COMPLETE, b"SELECT 1\0")
RESPONSE = m.message(m.ROW_DESCRIPTION, b"\0\0") + ROW + DONE + READY


def error(sqlstate: str) -> bytes:
    return m.error(sqlstate, "no").encode()


def feed_fragments(response: StandbyResponse, data: bytes, cuts: list[int]) -> list[bytes]:
    """Feed `data` in fragments and return the output for each."""
    edges = sorted({0, len(data), *(cut % (len(data) + 1) for cut in cuts)})
    return [response.feed(data[begin:end]) for begin, end in itertools.pairwise(edges)]


def make_batch(data: bytes, texts: dict[bytes, bytes] | None = None) -> FastBatch:
    fast_batch = FastBatch()
    assert fast_batch.try_begin(data, texts or {})
    return fast_batch


@given(st.lists(st.integers(0, 10_000)), st.integers(0, 3), st.integers(0, 2))
def test_response_is_released_when_complete_without_hidden_messages(
    cuts: list[int], readies: int, completions: int
) -> None:
    before = (m.message(m.COMMAND_COMPLETE, b"SET\0") + m.parameter_status("DateStyle", "German") + READY) * readies
    before += m.message(m.CLOSE_COMPLETE) * (completions > 1) + m.message(m.PARSE_COMPLETE) * (completions > 0)
    response = StandbyResponse(StandbyRequest(b"", readies, completions))
    output = feed_fragments(response, before + RESPONSE, cuts)
    assert b"".join(output) == RESPONSE
    assert not any(output[:-1])
    assert response.is_complete
    assert (response.has_failed, response.is_connection_dirty) == (False, False)
    assert response.parameters == ({"DateStyle": "German"} if readies else {})


@given(st.lists(st.integers(0, 10_000)), st.sampled_from(["42P01", "25006", "40001"]))
def test_error_is_withheld_and_connection_stays_clean(cuts: list[int], sqlstate: str) -> None:
    response = StandbyResponse(StandbyRequest(b"", 0, 0))
    assert not any(feed_fragments(response, ROW + error(sqlstate) + READY, cuts))
    assert (response.has_failed, response.is_complete, response.is_connection_dirty) == (True, True, False)
    assert response.sqlstate == sqlstate


def test_query_cancellation_is_forwarded_to_client() -> None:
    response = StandbyResponse(StandbyRequest(b"", 0, 0))
    data = error("57014") + READY
    assert response.feed(data) == data
    assert not response.has_failed


def test_rejected_setting_marks_connection_dirty() -> None:
    response = StandbyResponse(StandbyRequest(b"", 1, 0))
    assert response.feed(error("22023") + READY + RESPONSE) == b""
    assert (response.setting_sqlstate, response.sqlstate) == ("22023", "")
    assert (response.has_failed, response.is_connection_dirty) == (True, True)


@pytest.mark.parametrize("data", [m.message(m.COPY_OUT, b"\0\0\0"), m.parameter_status("a", "b"), b"A\0\0\0\x06\0\0"])
def test_unexpected_message_fails_read_and_marks_connection_dirty(data: bytes) -> None:
    response = StandbyResponse(StandbyRequest(b"", 0, 0))
    assert response.feed(ROW + data) == b""
    assert (response.has_failed, response.is_connection_dirty) == (True, True)


def test_large_response_and_its_error_are_streamed() -> None:
    response = StandbyResponse(StandbyRequest(b"", 0, 0))
    large = m.message(m.DATA_ROW, bytes(BUFFERED_BYTES_MAX)) * 2
    assert response.feed(large) == large
    response.is_partly_forwarded = True
    assert response.feed(ROW) == ROW
    assert response.feed(error("22012") + READY) == error("22012") + READY
    assert not response.has_failed


def test_settings_and_statements_are_sent_before_read() -> None:
    state, backend = SessionState(), BackendState(application_name="a")
    parse = m.message(m.PARSE, b"s1\0select $1::int\0\0\0")
    state.add_prepared(b"s1", parse)
    state.on_command_complete(b"set search_path = own", 0, b"SET")
    state.on_ready(m.IDLE, failed=False)
    bind = m.message(m.BIND, b"\0s1\0\0\0\0\1\0\0\0\1" + b"1\0\0")
    batch = bind + m.message(m.EXECUTE, bytes(5)) + m.SYNC_MESSAGE
    fast_batch = make_batch(batch, {b"s1": b"select $1::int"})
    first = build_standby_request(fast_batch, state, backend, "a")
    assert first is not None
    assert first.data.startswith(m.query("SET application_name = 'a'") + m.query("set search_path = own"))
    assert (first.hidden_ready_count, first.hidden_completion_count) == (2, 2)
    assert first.created_name is not None
    assert first.data.count(first.created_name) == 3  # in Close, Parse and Bind
    update_backend_state(backend, state, "a", first.created_name)
    again = build_standby_request(fast_batch, state, backend, "a")
    assert again is not None
    assert (again.hidden_ready_count, again.hidden_completion_count) == (0, 0)
    assert again.data == batch.replace(bind, m.message(m.BIND, b"\0" + first.created_name + bind[5 + 3 :]))


def test_named_parse_or_unknown_statement_is_not_routed_to_standby() -> None:
    state = SessionState()
    named = m.message(m.PARSE, b"s1\0select 1\0\0\0") + m.message(m.BIND, b"\0s1\0" + bytes(6))
    named += m.message(m.EXECUTE, bytes(5)) + m.SYNC_MESSAGE
    assert build_standby_request(make_batch(named), state, BackendState(), "") is None
    unknown = m.message(m.BIND, b"\0s2\0" + bytes(6)) + m.message(m.EXECUTE, bytes(5)) + m.SYNC_MESSAGE
    assert build_standby_request(make_batch(unknown, {b"s2": b"select 1"}), state, BackendState(), "") is None


def test_parameters_that_affect_result_format_must_match() -> None:
    parameters = {"DateStyle": "ISO, MDY", "in_hot_standby": "off", "application_name": "a"}
    assert are_parameters_compatible({**parameters, "in_hot_standby": "on", "application_name": "b"}, parameters)
    assert not are_parameters_compatible({**parameters, "DateStyle": "German"}, parameters)
    assert not are_parameters_compatible({}, parameters)
