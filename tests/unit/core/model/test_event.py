"""Timestamps of events, and the limits of their details."""

from dataclasses import replace

import pytest

from holdfast.core.model.errors import StoredStateError
from holdfast.core.model.event import OMITTED, Event, HlcTimestamp, limit_detail


@pytest.mark.parametrize("text", ["", "1", "1+", "+1", "-1+0", "1+x", "\u0661+0", "1+\u0661", "1" * 39 + "+0"])
def test_malformed_timestamp_is_rejected(text: str) -> None:
    with pytest.raises(StoredStateError):
        HlcTimestamp.parse(text)


def test_event_uses_the_hybrid_clock_if_it_has_one() -> None:
    plain = Event(2000, "n1", "kind", 1)
    stamped = replace(plain, timestamp=HlcTimestamp.parse("3000000+7"))
    assert (plain.time_ms, plain.sort_key) == (2000, HlcTimestamp(2_000_000))
    assert (stamped.time_ms, str(stamped.sort_key)) == (3000, "3000000+7")


@pytest.mark.parametrize(
    ("text", "limited"),
    [("a" * 4096, "a" * 4096), ("a" * 4097, "a" * 4093 + "…"), ("é" * 3000, "é" * 2046 + "…"), ("\ud800", "?")],
    ids=["at the limit", "beyond it", "within a character", "surrogate"],
)
def test_texts_are_cut_at_any_depth(text: str, limited: str) -> None:
    assert limit_detail({"a": [{"b": text}, 1]}) == {"a": [{"b": limited}, 1]}


def test_largest_values_are_omitted_first() -> None:
    assert limit_detail({"a": 123, "b": 12345}, 8) == {"a": 123, "b": 12345}
    assert limit_detail({"a": 123, "b": 12345}, 7) == {"a": 123, "b": OMITTED}
