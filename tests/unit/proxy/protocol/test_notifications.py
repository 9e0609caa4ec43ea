"""Translation of the process ID in NotificationResponse."""

import pytest

from holdfast.core.model.errors import ProtocolViolationError
from holdfast.core.pgwire import messages as m
from holdfast.core.pgwire.parameters import ServerParameters
from holdfast.proxy.protocol.requests import RequestTracker
from holdfast.proxy.protocol.responses import ResponseTracker
from holdfast.proxy.protocol.session_state import SessionState
from holdfast.proxy.protocol.state_base import BackendState

CLIENT_PID, BACKEND_PID, OTHER_PID = 17, 4711, 4712


def make_tracker() -> ResponseTracker:
    tracker = ResponseTracker(RequestTracker(), SessionState(), None)
    tracker.process_id = CLIENT_PID
    backend = BackendState()
    backend.process_id = BACKEND_PID
    tracker.attach(m.IDLE, ServerParameters(), backend)
    return tracker


def notification(process_id: int) -> bytes:
    return m.message(m.NOTIFICATION, process_id.to_bytes(4, "big") + b"news\0fresh\0")


@pytest.mark.parametrize(
    ("sender", "expected"),
    [
        pytest.param(BACKEND_PID, CLIENT_PID, id="own-backend"),
        pytest.param(OTHER_PID, OTHER_PID, id="other-backend"),
        pytest.param(CLIENT_PID, CLIENT_PID + (1 << 30), id="other-backend-with-the-pid-of-the-login"),
    ],
)
def test_own_backend_pid_is_replaced_by_client_pid(sender: int, expected: int) -> None:
    notice = m.message(m.NOTICE, b"\0")
    assert make_tracker().feed(notice + notification(sender) + notice) == notice + notification(expected) + notice


def test_truncated_notification_is_protocol_violation() -> None:
    with pytest.raises(ProtocolViolationError):
        make_tracker().feed(m.message(m.NOTIFICATION, b"\0"))
