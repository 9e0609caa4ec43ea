"""The values of currval() and lastval() that a session takes along from a backend."""

import json

import pytest

from holdfast.core.pgwire import messages as m
from holdfast.proxy.protocol.sequence_queries import NO_SEQUENCES, UNKNOWN_SEQUENCES, SavedSequences, fetch_sequences

ERROR = m.error("55P03", "lock timeout")
LAST = {"1": 7, "last": 7, "checksum": 3}
ONLY_A = frozenset([b"a"])


def fetch(
    earlier: SavedSequences, count: int | m.ErrorReport, values: dict[str, int] | m.ErrorReport
) -> tuple[SavedSequences, bytes]:
    """Return the result with a limit of two, and the requests, if the database has ``count`` sequences."""
    listed = count if isinstance(count, m.ErrorReport) else [[b"1", b"a"], [b"2", b"b"], [b"3", b"c"]][:count]
    merged = values if isinstance(values, m.ErrorReport) else [[json.dumps({"0": values}).encode()]]
    steps, requests = fetch_sequences(earlier, 2), b""
    error: m.ErrorReport | None = None
    try:
        for response in (listed, merged, ERROR):
            request, receive = steps.send(error)
            requests += request
            if isinstance(response, m.ErrorReport):
                error = response
            else:
                for row in response:
                    receive(row)
    except StopIteration as end:
        return end.value, requests
    raise AssertionError("too many requests")


@pytest.mark.parametrize(
    ("earlier", "count", "values", "expected"),
    [
        (NO_SEQUENCES, ERROR, LAST, UNKNOWN_SEQUENCES),
        (NO_SEQUENCES, 2, ERROR, UNKNOWN_SEQUENCES),
        (UNKNOWN_SEQUENCES, 0, LAST, NO_SEQUENCES),
        (NO_SEQUENCES, 2, LAST, (LAST, ONLY_A)),
        (SavedSequences({}, frozenset([b"x"])), 2, {"2": 5, "checksum": 3}, ({"2": 5}, {b"x", b"b"})),
        (NO_SEQUENCES, 2, LAST | {"last": 8}, (LAST | {"last": 8, "partial": 1}, ONLY_A)),
        (NO_SEQUENCES, 3, LAST, (LAST | {"partial": 1}, None)),
        (NO_SEQUENCES, 2, LAST | {"failed": 1}, (LAST, None)),
        (UNKNOWN_SEQUENCES, 2, LAST, (LAST, None)),
        (SavedSequences(LAST, ONLY_A), 2, LAST, (LAST, ONLY_A)),
        (SavedSequences(LAST, ONLY_A), 2, {"1": 7, "checksum": 4}, ({"1": 7}, None)),
    ],
)
def test_names_are_known_only_if_no_value_may_be_missing(
    earlier: SavedSequences, count: int | m.ErrorReport, values: dict[str, int] | m.ErrorReport, expected: object
) -> None:
    assert fetch(earlier, count, values)[0] == expected


@pytest.mark.parametrize("is_partial", [False, True])
def test_reading_is_bounded(is_partial: bool) -> None:
    _, requests = fetch(SavedSequences(LAST | {"partial": 1} if is_partial else LAST), 3, LAST)
    assert b"LIMIT 3\0" in requests
    assert b"'{1,2}'" in requests
    assert (b'"last": 7' in requests) != is_partial
