"""Removal of the values of ``currval()`` and ``lastval()`` that another client has left on a pooled connection.

``DISCARD SEQUENCES`` also removes the client's own values, so it is sent only while the client cannot have called
``nextval()`` in its transaction. It is not sent for every transaction, because it wastes cached sequence values.
"""

from __future__ import annotations

from typing import Final

from holdfast.pgwire import messages as m
from holdfast.proxy.protocol.commit_tracking import build_hidden_command
from holdfast.proxy.protocol.prerequisites import runs_no_user_code
from holdfast.proxy.protocol.response_queue import PendingResponse, ResponseState
from holdfast.proxy.session.injected_messages import register_injected
from holdfast.proxy.session.view import SessionView

_DISCARD_SQL: Final = b"DISCARD SEQUENCES"


def must_discard_sequences(session: SessionView, kind: int, buffer: bytes, start: int, end: int) -> bool:
    """Return whether the message at ``start`` may read sequence values, which can only be those of other clients."""
    pool_handle, response_queue, activity = session.pool_handle, session.response_queue, session.activity
    if pool_handle is None or kind == m.EXECUTE or not pool_handle.may_release(session.state):
        return False
    lowered = (session.requests.get_sql(kind, buffer, start, end) or b"").lower()
    if b"currval" not in lowered and b"lastval" not in lowered:
        return False
    if response_queue.is_idle:
        return True
    if response_queue.is_skipping or response_queue.status == m.IN_FAILED_TRANSACTION:
        return False
    texts = activity.list_all_texts()
    return texts is not None and _DISCARD_SQL not in texts and all(map(runs_no_user_code, texts))


def discard_sequences(session: SessionView) -> bytes:
    """Register a hidden ``DISCARD SEQUENCES``, and return the bytes that the caller must send."""
    messages = build_hidden_command(_DISCARD_SQL)
    if not session.response_queue.in_batch:  # otherwise the Sync would end the client's batch
        messages.append((m.SYNC_MESSAGE, PendingResponse(ResponseState.SYNC, is_hidden=True)))
    session.activity.add(_DISCARD_SQL)
    return register_injected(session.response_queue, messages)
