"""Forwarding of the repeated executions of one statement in a batch, as ``executemany`` sends them.

The first execution passes through the stages of the session. Those that have arrived with it and differ only in their
values would meet the same decisions, because nothing else runs in between, and are forwarded as one run.
"""

from __future__ import annotations

from collections.abc import Sequence
from typing import Final

from holdfast.core.pgwire import headers
from holdfast.core.pgwire import messages as m
from holdfast.core.pgwire.frames import HEADER_BYTES, Frame
from holdfast.proxy.protocol.commit_tracking import StatementKind, classify_statement
from holdfast.proxy.protocol.fast_batch import is_plain
from holdfast.proxy.protocol.response_queue import EXPECTED_RESPONSES, PendingResponse, ResponseQueue

_EXECUTIONS: Final = ((m.BIND, m.EXECUTE), (m.BIND, m.DESCRIBE, m.EXECUTE))


def forward_repeats(buffer: bytes, frames: Sequence[Frame], index: int, queue: ResponseQueue) -> tuple[int, bytes]:
    """Register the executions from ``frames[index]`` on that repeat the one before it, which has just been sent.

    Return the number of their frames, and the messages for the server.
    """
    kinds = _EXECUTIONS[frames[index - 2][0] == m.DESCRIBE]
    size = len(kinds)
    models = queue.list_last(size)
    if index < size or not _is_repeatable(frames[index - size : index], models, queue):
        return 0, b""
    _, bind_start, bind_end = frames[index - size]
    (portal, name), values_start = m.read_strings(buffer, 2, bind_start + HEADER_BYTES)
    if not buffer.startswith(portal + b"\0", frames[index - 1][1] + HEADER_BYTES):
        return 0, b""
    names = buffer[bind_start + HEADER_BYTES : values_start]
    name_start = HEADER_BYTES + len(portal) + 1
    execution = buffer[bind_end : frames[index - 1][2]]
    shared_name = models[0].used_name
    messages = []
    for kind, start, end in frames[index::size]:
        is_same = kind == m.BIND and buffer.startswith(names, start + HEADER_BYTES, end)
        if not (is_same and buffer.startswith(execution, end)):
            break
        data = buffer[start : end + len(execution)]
        if shared_name is not None:
            data = headers.replace_name(data, 0, name_start, name_start + len(name), shared_name)
        messages.append(data)
    queue.repeat(models, len(messages))
    return len(messages) * size, b"".join(messages)


def _is_repeatable(frames: Sequence[Frame], responses: Sequence[PendingResponse], queue: ResponseQueue) -> bool:
    """Return whether the frames execute a statement that changes no session state, and were sent as they are."""
    kinds = tuple(kind for kind, _, _ in frames)
    if kinds not in _EXECUTIONS or queue.is_skipping or queue.is_copying_in:
        return False
    if [response.state for response in responses] != [EXPECTED_RESPONSES[kind] for kind in kinds]:
        return False
    if any(response.is_hidden or response.shape_targets or response.token for response in responses):
        return False
    sql = responses[-1].sql or b""
    return classify_statement(sql) in (StatementKind.READ, StatementKind.WRITE) and is_plain(sql)
