"""Whose a notification is, as a client sees it."""

from __future__ import annotations

import pytest

from holdfast.model.errors import ProtocolViolationError
from holdfast.pgwire import messages as m
from holdfast.pgwire.parameters import ServerParameters
from holdfast.proxy.protocol.requests import RequestTracker
from holdfast.proxy.protocol.responses import ResponseTracker
from holdfast.proxy.protocol.session_state import SessionState
from holdfast.proxy.protocol.state_base import BackendState

CLIENTS, SERVERS, OTHERS = 17, 4711, 4712


def replies() -> ResponseTracker:
    made = ResponseTracker(RequestTracker(), SessionState(), None)
    made.process_id = CLIENTS
    held = BackendState()
    held.process_id = SERVERS
    made.attach(m.IDLE, ServerParameters(), held)
    return made


def notification(process_id: int) -> bytes:
    return m.message(m.NOTIFICATION, process_id.to_bytes(4, "big") + b"news\0fresh\0")


@pytest.mark.parametrize(
    ("sender", "told"),
    [
        pytest.param(SERVERS, CLIENTS, id="its own"),
        pytest.param(OTHERS, OTHERS, id="another's"),
    ],
)
def test_the_sender_is_one_that_the_client_knows(sender: int, told: int) -> None:
    notice = m.message(m.NOTICE, b"\0")
    assert replies().feed(notice + notification(sender) + notice) == notice + notification(told) + notice


def test_one_without_a_sender_is_a_violation() -> None:
    with pytest.raises(ProtocolViolationError):
        replies().feed(m.message(m.NOTIFICATION, b"\0"))
