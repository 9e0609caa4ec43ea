"""Differential test: for the same events, the fast path and the general path produce the same bytes and state."""

import asyncio
import random
import re
from collections import Counter
from typing import Any

import pytest
from hypothesis import HealthCheck, example, given, settings
from hypothesis import strategies as st

from holdfast.core.model.quarantine import QuarantineState
from holdfast.core.pgwire import messages as m
from tests.support.proxy.fake_backend import SYNC_REP_WARNING
from tests.support.proxy.session_harness import SessionHarness

TEXTS = (
    b"select 1",
    b"select 3",
    b"SELECT 2000",
    b"select big",
    b"insert into t values (1)",
    b"insert unconfirmed",
    b"select 1/0",
    b"select late 1/0",
    b"begin",
    b"commit",
    b"rollback",
    b"savepoint a",
    b"rollback to a",
    b"set x = 1",
    b"set local x = 1",
    b"reset application_name",
    b"select set_config('a', 'b', false)",
    b"select pg_advisory_lock(1)",
    b"select pg_advisory_unlock_all()",
    b"create temp table t ()",
    b"create table t ()",
    b"listen a",
    b"unlisten *",
    b"deallocate s1",
    b"deallocate all",
    b"discard all",
    b"prepare s2 as select 1",
    b"notice",
    b"copy t from stdin",
    b"dump",
    b"die",
    b"",
    b"select 1; select 2",
    b"begin; insert into t values (1); commit",
    b"select 1; set y = 2",
    b"insert into t values (2); select 1/0",
)
COMMON = (*TEXTS[:5], b"begin", b"commit")
NAMES = (b"", b"", b"s1", b"s2")
PORTALS = (b"", b"", b"p")

texts = st.one_of(st.sampled_from(COMMON), st.sampled_from(TEXTS))
names = st.sampled_from(NAMES)
portals = st.sampled_from(PORTALS)
rows = st.sampled_from((bytes(4), bytes(4), b"\0\0\0\1"))

parse = st.builds(lambda name, sql: m.message(m.PARSE, name + b"\0" + sql + b"\0\0\0"), names, texts)
bind = st.builds(lambda portal, name: m.message(m.BIND, portal + b"\0" + name + b"\0" + bytes(6)), portals, names)
describe = st.builds(
    lambda kind, name: m.message(m.DESCRIBE, kind + name + b"\0"), st.sampled_from((b"P", b"P", b"S")), names
)
execute = st.builds(lambda portal, most: m.message(m.EXECUTE, portal + b"\0" + most), portals, rows)
close = st.builds(lambda kind, name: m.message(m.CLOSE, kind + name + b"\0"), st.sampled_from((b"P", b"S")), names)
odd = st.sampled_from(
    (
        m.message(m.FLUSH),
        m.message(m.COPY_DATA, b"x"),
        m.message(m.COPY_DONE),
        m.message(m.COPY_FAIL, b"no\0"),
        m.message(m.FUNCTION_CALL, bytes(10)),
        m.message(m.TERMINATE),
        m.message(ord("?")),
        m.message(m.PARSE, b"no end"),
        b"Q\0\0\0\1",
    )
)

syncs = st.just(m.SYNC_MESSAGE)


def _prepared(name: bytes, portal: bytes, most: bytes) -> bytes:
    bound = m.message(m.BIND, portal + b"\0" + name + b"\0" + bytes(6))
    shown = m.message(m.DESCRIBE, b"P" + portal + b"\0")
    return bound + shown + m.message(m.EXECUTE, portal + b"\0" + most) + m.SYNC_MESSAGE


def _parse_and_execute(name: bytes, sql: bytes, portal: bytes, most: bytes) -> bytes:
    return m.message(m.PARSE, name + b"\0" + sql + b"\0\0\0") + _prepared(name, portal, most)


common = st.one_of(
    st.builds(m.query, st.sampled_from(COMMON)),
    st.builds(_parse_and_execute, names, st.sampled_from(COMMON), portals, rows),
    st.builds(_prepared, names, portals, rows),
)
batches = st.one_of(
    common,
    common,
    st.builds(m.query, texts),
    st.builds(_parse_and_execute, names, texts, portals, rows),
    st.lists(st.one_of(parse, bind, describe, execute, close, execute), max_size=6).map(
        lambda parts: b"".join([*parts, m.SYNC_MESSAGE])
    ),
    st.lists(
        st.one_of(parse, bind, describe, execute, close, odd, st.just(m.SYNC_MESSAGE)), min_size=1, max_size=5
    ).map(b"".join),
)

Event = tuple[str, tuple[Any, ...]]


def _round(data: bytes) -> list[Event]:
    """Return the events for one request and its complete response."""
    return [("send", (data, 0)), ("answer", (100,))]


def _reset_and_lose(sql: bytes) -> list[Event]:
    """Return the events for a statement that resets application_name on a connection that never returns to the pool."""
    request = _parse_and_execute(b"", sql, b"", bytes(4))
    return [("send", (request, 0)), ("queue_server_output", (SYNC_REP_WARNING,)), ("answer", (100,))]


MADE_BESIDE: list[Event] = [
    *_round(_parse_and_execute(b"s2", b"select 3", b"p", bytes(4))),
    *_round(m.message(m.PARSE, b"s1\0select 1\0\0\0") + _prepared(b"s2", b"p", bytes(4))),
]
"""A batch that prepares one statement and executes another."""

MADE_TWICE: list[Event] = [
    *_round(m.message(m.PARSE, b"s1\0select 1\0\0\0") + m.SYNC_MESSAGE),
    *_round(m.message(m.BIND, bytes(8))),
    ("send", (m.query("select 1"), 0)),
    *_round(_prepared(b"", b"", bytes(4))),
    *_round(m.query("select 1")),
    *_round(_parse_and_execute(b"s1", b"select 1", b"", bytes(4))),
]
"""An existing statement is prepared again, after a batch that a lost server did not answer."""
REFUSED_IN_EITHER_LINE: list[Event] = [
    ("queue_server_output", (m.fatal("57P01", "bye").encode(),)),
    ("answer", (100,)),
    ("close_admission", ()),
    ("send", (m.query("select 1"), 0)),
    ("time_out_wait", ()),
    ("open_admission", ()),
    *_round(m.query("select 1")),
]
"""All server connections are lost, and admission is closed."""
RELEASED_BEFORE_ADMISSION: list[Event] = [
    ("queue_server_output", (m.fatal("57P01", "bye").encode(),)),
    ("answer", (100,)),
    ("close_admission", ()),
    ("send", (m.query("select 1"), 0)),
    ("exhaust_pool", ()),
    ("attach", ()),
    ("open_admission", ()),
    ("answer", (100,)),
]
"""The pool is full, and the two paths wait for a connection and for admission in different orders."""
ADMITTED_AFTER_LOST_RESET: list[Event] = [
    *_reset_and_lose(b"discard all"),
    ("close_admission", ()),
    ("send", (m.query("select 1"), 0)),
    ("open_admission", ()),
    ("answer", (100,)),
]
"""Only the general path acquires and releases a connection before it waits for admission."""
CLOSED_AGAIN_DURING_WAIT: list[Event] = [
    *_round(_parse_and_execute(b"", b"select 1", b"", bytes(4))),
    ("queue_server_output", (m.fatal("57P01", "bye").encode(),)),
    *_round(m.query("insert into t values (1)")),
    ("close_admission", ()),
    ("send", (m.query("select 1"), 0)),
    ("open_admission", ()),
    ("close_admission", ()),
    ("attach", ()),
]
"""The pool has no connection, and only the fast path is admitted before it gets one."""
LOST_AFTER_PIPELINED_ERROR: list[Event] = [
    ("send", (_parse_and_execute(b"", b"select late 1/0", b"", bytes(4)), 0)),
    ("send", (_parse_and_execute(b"s1", b"select 1", b"", bytes(4)), 0)),
    ("answer", (90,)),
    ("lose", ()),
    ("attach", ()),
    ("answer", (100,)),
    *_round(m.query("select 1")),
]
"""The server is lost before the pipeline ends, at which point the session would forget the skipped statements."""
_REFUSED = re.compile(rb"E....SERROR\0VERROR\0C53[34]00\0.*?\0\0", re.DOTALL)
_REFUSALS_COUNTED = ("statements_shed", "holds_failed")

some_time = st.sampled_from(
    (m.parameter_status("x", "z"), SYNC_REP_WARNING, m.fatal("57P01", "bye").encode(), m.ready_for_query(m.IDLE))
)
disturbance = st.one_of(
    st.sampled_from(
        [
            *[
                ("lose", ()),
                ("attach", ()),
                ("cancel", ()),
                ("finish_cancels", ()),
                ("close_unused_server", ()),
                ("fall_back", ()),
            ],
            *[
                ("set_lease_valid", (False,)),
                ("set_lease_valid", (True,)),
                ("set_client_backpressure", (True,)),
                ("set_client_backpressure", (False,)),
            ],
            *[
                ("set_server_buffer_full", (True,)),
                ("set_server_buffer_full", (False,)),
                ("disconnect_client", ()),
                ("exhaust_pool", ()),
                ("time_out_wait", ()),
            ],
            *[("close_admission", ()), ("open_admission", ())],
        ]
    ),
    st.tuples(st.just("queue_server_output"), st.tuples(some_time)),
    st.tuples(st.just("quarantine"), st.tuples(st.sampled_from(COMMON), st.sampled_from(list(QuarantineState)))),
)
waiting: st.SearchStrategy[list[Event]] = st.one_of(
    disturbance.map(lambda event: [event]), st.just([]), common.map(lambda data: [("send", (data, 0))])
)
steps = st.one_of(
    st.builds(
        lambda data, meanwhile: [
            ("exhaust_pool", ()),
            ("send", (data, 0)),
            *meanwhile,
            ("attach", ()),
            ("answer", (100,)),
        ],
        st.one_of(common, common, batches),
        waiting,
    ),
    st.builds(
        lambda data, meanwhile: [
            ("close_admission", ()),
            ("send", (data, 0)),
            *meanwhile,
            ("open_admission", ()),
            ("answer", (100,)),
        ],
        st.one_of(common, common, batches),
        waiting,
    ),
    common.map(_round),
    common.map(_round),
    batches.map(_round),
    st.builds(lambda data, kept: [("send", (data, kept))], batches, st.sampled_from((0, 0, 0, 1, 4, 7, 12))),
    st.builds(lambda percent: [("answer", (percent,))], st.sampled_from((1, 10, 50, 90, 99, 100, 100))),
    disturbance.map(lambda event: [event]),
    st.builds(
        lambda data, percent, event: [("send", (data, 0)), ("answer", (percent,)), event, ("answer", (100,))],
        st.one_of(common, batches),
        st.integers(0, 100),
        disturbance,
    ),
)
sessions = st.lists(steps, min_size=1, max_size=12).map(lambda parts: [event for part in parts for event in part])


def _play(
    pooling: str, events: list[Event], *, fast: bool, tracking: bool = False
) -> tuple[list[object], dict[str, object], Counter[str]]:
    harness = SessionHarness(pooling, fast=fast, tracking=tracking)
    try:
        observed: list[object] = []
        for number, (name, arguments) in enumerate(events):
            random.seed(number)  # both paths get the same jitter in retry hints
            getattr(harness, name)(*arguments)
            observed.append(harness.observe())
        return (
            observed,
            harness.dump_state(),
            Counter(
                fast_batches=harness.fast_batches,
                fallbacks=harness.fallbacks,
                waits=harness.waits,
                admission_waits=harness.admission_waits,
                admission_timeouts=harness.admission_timeouts,
            ),
        )
    finally:
        harness.close()


def _mask_rejection_reason(observed: list[Any], known: dict[str, Any]) -> tuple[list[object], dict[str, object]]:
    """Remove the reason for a wait timeout from the results.

    A session that lacks both admission and a connection may wait for either, and is rejected accordingly.
    """
    counters = {name: count for name, count in known["counters"].items() if name not in _REFUSALS_COUNTED}
    alike: list[object] = [(_REFUSED.sub(b"refused", told), *others) for told, *others in observed]
    return alike, {**known, "counters": counters}


async def _compare(pooling: str, events: list[Event], *, tracking: bool = False) -> Counter[str]:
    expected, known, none = _play(pooling, events, fast=False, tracking=tracking)
    observed, also_known, seen = _play(pooling, events, fast=True, tracking=tracking)
    if seen["admission_timeouts"] != none["admission_timeouts"]:
        expected, known = _mask_rejection_reason(expected, known)
        observed, also_known = _mask_rejection_reason(observed, also_known)
    for number, (event, one, other) in enumerate(zip(events, expected, observed, strict=True)):
        assert other == one, f"event {number}: {event}"
    assert also_known == known
    assert not none["fast_batches"]
    await asyncio.sleep(0)  # let canceled tasks finish
    return seen


@pytest.mark.parametrize(
    ("pooling", "tracking"),
    [
        pytest.param("session", False, id="session"),
        pytest.param("session", True, id="session-tracked"),
        pytest.param("transaction", False, id="transaction"),
        pytest.param("transaction", True, id="transaction-tracked", marks=pytest.mark.extended),
    ],
)
def test_fast_path_matches_general_path(pooling: str, tracking: bool) -> None:
    seen: Counter[str] = Counter()

    # About one session in thirty waits for a pooled connection; the thresholds below need this many examples.
    @settings(
        deadline=None, max_examples=600 if pooling == "session" else 2000, suppress_health_check=list(HealthCheck)
    )
    @given(sessions)
    @example(
        [
            ("set_client_backpressure", (True,)),
            *_round(m.query("select 1")),
            *_round(m.SYNC_MESSAGE),
            *_round(m.query("select 1")),
        ]
    )
    @example(_round(m.query("select 1")) + _round(_parse_and_execute(b"", b"select 1", b"", bytes(4))))
    @example(
        [
            *_round(_parse_and_execute(b"s1", b"select 1", b"", bytes(4))),
            *_round(_prepared(b"s1", b"", bytes(4))),
            *_round(m.query("begin")),
            *_round(_prepared(b"s1", b"p", b"\0\0\0\1")),
            *_round(m.query("commit")),
            ("send", (_prepared(b"s1", b"", bytes(4)), 0)),
            ("answer", (50,)),
            ("lose", ()),
            ("attach", ()),
            *_round(m.query("select 1")),
        ]
    )
    @example(
        [
            *_round(m.query("begin")),
            *_round(m.query("set x = 1")),
            *_round(m.query("rollback")),
            *_round(m.query("select 1")),
        ]
    )
    @example(
        [("send", (_parse_and_execute(b"s1", b"select 1", b"", bytes(4)), 0)), ("answer", (30,)), ("fall_back", ())]
    )
    @example(
        [
            *_round(_parse_and_execute(b"s1", b"select 3", b"", bytes(4))),
            ("quarantine", (b"select 1", QuarantineState.REFUSED)),
            *_round(_prepared(b"s1", b"", bytes(4))),
            *_round(m.query("select 4")),
            ("quarantine", (b"select 1", QuarantineState.PROBATION)),
            ("send", (_prepared(b"s1", b"", bytes(4)), 0)),
            ("answer", (50,)),
            ("lose", ()),
        ]
    )
    @example([("send", (m.query("select 1; set y = 2"), 0)), ("answer", (50,)), ("answer", (100,))])
    @example([("send", (m.query("insert into t values (1)"), 0))])
    @example(MADE_BESIDE)
    @example(MADE_TWICE)
    @example(LOST_AFTER_PIPELINED_ERROR)
    @example(RELEASED_BEFORE_ADMISSION)
    @example(ADMITTED_AFTER_LOST_RESET)
    @example(REFUSED_IN_EITHER_LINE)
    @example(CLOSED_AGAIN_DURING_WAIT)
    @example([("set_lease_valid", (False,)), ("send", (m.query("select 1"), 0)), ("answer", (100,)), ("cancel", ())])
    def play(events: list[Event]) -> None:
        seen.update(asyncio.run(_compare(pooling, events, tracking=tracking)))

    play()
    assert seen["fast_batches"] > 100
    assert seen["fallbacks"] > 20
    assert min(seen["waits"], seen["admission_waits"]) > 20 or pooling == "session"


@pytest.mark.parametrize(("event", "value"), [("set_client_backpressure", True), ("set_lease_valid", False)])
async def test_paths_agree_when_a_session_without_admission_and_connection_is_held_up(event: str, value: bool) -> None:
    events: list[Event] = [
        ("queue_server_output", (m.fatal("57P01", "bye").encode(),)),
        *_round(m.query("insert into t values (1)")),
        ("close_admission", ()),
        ("send", (m.query("select 1"), 0)),
        ("exhaust_pool", ()),
        (event, (value,)),
        ("attach", ()),
    ]
    await _compare("transaction", events)
    events += [(event, (not value,)), ("attach", ()), ("open_admission", ()), ("answer", (100,))]
    await _compare("transaction", events)


def _simple_and_extended(sql: bytes) -> tuple[list[bytes], ...]:
    """Return the requests that run ``sql`` in each protocol; the last one executes it."""
    prepare = m.message(m.PARSE, b"s1\0" + sql + b"\0\0\0") + m.SYNC_MESSAGE
    return [m.query(sql)], [_parse_and_execute(b"", sql, b"", bytes(4))], [prepare, _prepared(b"s1", b"", bytes(4))]


@pytest.mark.parametrize("pooling", ["session", "transaction"])
@pytest.mark.parametrize("in_block", [b"", b"select 1", b"select f()", b"insert into t values (1)"])
async def test_tracked_commit_stays_on_fast_path_and_can_leave_it_anywhere(pooling: str, in_block: bytes) -> None:
    block = [m.query("begin"), m.query(in_block)] if in_block else []
    for *earlier, commit in _simple_and_extended(b"commit" if in_block else b"insert into t values (1)"):
        before = [event for data in (*earlier, *block) for event in _round(data)]
        seen = await _compare(pooling, [*before, *_round(commit)], tracking=True)
        assert (seen["fast_batches"], seen["fallbacks"]) == (len(block) + 1, 0)
        for percent in range(0, 100, 13):
            for event in ("rest", "fall_back", "lose"):
                interrupted = [("send", (commit, 0)), ("answer", (percent,)), (event, ()), ("answer", (100,))]
                await _compare(pooling, [*before, *interrupted], tracking=True)


def test_both_paths_discard_leftovers_of_a_failed_batch() -> None:
    failed, parse = _parse_and_execute(b"s1", b"select 1", b"", bytes(4)), m.message(m.PARSE, b"s1\0select 1\0\0\0")
    begin, told = _round(m.query("begin")), _round(_parse_and_execute(b"", b"select 1", b"", bytes(4)))
    asyncio.run(_compare("transaction", [("queue_server_output", (SYNC_REP_WARNING,)), *_round(failed), *begin]))
    asyncio.run(_compare("transaction", [*begin, *_round(parse), *_round(m.query("select 1")), *told]))
    refused = [("close_admission", ()), ("send", (parse, 0)), ("time_out_wait", ())]
    asyncio.run(_compare("transaction", [*refused, ("send", (failed, 0)), ("send", (m.query("select 1"), 0))]))


@pytest.mark.parametrize("fast", [False, True], ids=["general-path", "fast-path"])
@pytest.mark.parametrize("sql", [b"discard all", b"reset all", b"reset application_name"])
async def test_reset_on_lost_connection_does_not_affect_the_next_one(sql: bytes, fast: bool) -> None:
    _, state, _ = _play("transaction", [*_reset_and_lose(sql), *_round(m.query("select 1"))], fast=fast)
    assert state["held"] == [("test", {}, [])] * 2
