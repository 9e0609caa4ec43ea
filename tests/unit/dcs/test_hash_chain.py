"""Detection and classification of tampering with the event log."""

from __future__ import annotations

import json
from collections.abc import Sequence
from dataclasses import replace
from typing import Any

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from holdfast.core.model.errors import StoredStateError
from holdfast.core.model.event import ChainHead, Event, HlcTimestamp
from holdfast.dcs.hash_chain import (
    ChainBounds,
    ChainBreak,
    ChainEntry,
    TamperKind,
    fill_gaps,
    get_head,
    seal,
    verify_chains,
)
from holdfast.dcs.hlc import sort_causally


def make_chain(count: int, source: str = "n1", head: ChainHead | None = None) -> list[Event]:
    events: list[Event] = []
    for i in range(count):
        event = Event(
            1000.0 + i, source, f"test.{i}", 1, "rule", {"i": i, "π": [1.5, None]}, HlcTimestamp(1_000_000 + i)
        )
        events.append(seal(event, head))
        head = get_head(events[-1])
    return events


def bounds(events: Sequence[Event], base: ChainHead | None = None) -> ChainBounds:
    source = events[0].source
    return ChainBounds({source: get_head(events[-1])}, {} if base is None else {source: base})


def entries(events: Sequence[Event]) -> list[ChainEntry]:
    return [ChainEntry.parse(event.to_json()) for event in events]


def breaks(
    events: Sequence[Event], known: ChainBounds | None, cached: Sequence[Event] = ()
) -> list[tuple[TamperKind, int, int]]:
    return [
        (b.kind, b.first_number, b.last_number)
        for chain in verify_chains(entries(events), known, cached)
        for b in chain.breaks
    ]


def single_break(events: Sequence[Event], known: ChainBounds | None, cached: Sequence[Event] = ()) -> ChainBreak:
    (chain,) = verify_chains(entries(events), known, cached)
    (result,) = chain.breaks
    return result


def relinked(events: Sequence[Event], at: int, **changes: object) -> list[Event]:
    """Change one event and recompute only its own digest."""
    changed = replace(events[at], **changes, link=None)  # type: ignore[arg-type]
    before = get_head(events[at - 1]) if at else None
    return [*events[:at], seal(changed, before), *events[at + 1 :]]


def test_unmodified_chain_is_intact() -> None:
    events = make_chain(5)
    for known in (bounds(events), None):
        (chain,) = verify_chains(entries(list(reversed(events))), known, events)
        assert (chain.first, chain.last, chain.entries, chain.unlinked, chain.is_intact) == (1, 5, 5, 0, True)


def test_pruned_chain_is_verified_from_its_base() -> None:
    events = make_chain(8)
    assert breaks(events[3:], bounds(events, get_head(events[2]))) == []
    assert breaks(events[3:], bounds(events)) == [(TamperKind.REMOVED, 1, 3)]
    assert breaks(events[4:], bounds(events, get_head(events[2]))) == [(TamperKind.REMOVED, 4, 4)]
    assert breaks(events[3:], bounds(events, ChainHead(3, "0" * 64))) == [(TamperKind.CHANGED, 4, 4)]
    assert breaks([], ChainBounds({"n1": get_head(events[7])}, {"n1": get_head(events[7])})) == []


@settings(deadline=None)
@given(st.data())
def test_changed_event_is_detected_at_its_position(data: st.DataObject) -> None:
    events = make_chain(6)
    at = data.draw(st.integers(0, 5))
    change: dict[str, Any] = data.draw(
        st.sampled_from(
            [
                {"at_ms": 1.0},
                {"kind": "other"},
                {"epoch": 2},
                {"rule": None},
                {"detail": {"i": at}},
                {"detail": {**events[at].detail, "more": 1}},
                {"timestamp": HlcTimestamp(5)},
                {"timestamp": None},
            ]
        )
    )
    edited = [*events[:at], replace(events[at], **change), *events[at + 1 :]]
    assert breaks(edited, bounds(events)) == [(TamperKind.CHANGED, at + 1, at + 1)]
    assert breaks(edited, None) == [(TamperKind.CHANGED, at + 1, at + 1)]
    sealed_again = relinked(events, at, **change)
    assert breaks(sealed_again, bounds(events)) == [(TamperKind.CHANGED, at + 1, at + 1)]


@settings(deadline=None)
@given(st.sets(st.integers(1, 9), min_size=1, max_size=8))
def test_every_removed_event_is_detected(numbers: set[int]) -> None:
    events = make_chain(9)
    left = [event for event in events if event.link and event.link.number not in numbers]
    result = breaks(left, bounds(events))
    assert {n for kind, first, last in result for n in range(first, last + 1) if kind is TamperKind.REMOVED} == numbers
    assert {kind for kind, _, _ in result} == {TamperKind.REMOVED}


def test_inserted_event_is_identified() -> None:
    events = make_chain(5)
    forged = seal(Event(1002.5, "n1", "forged", 1), get_head(events[1]))
    result = single_break([*events, forged], bounds(events))
    assert (result.kind, result.first_number, result.event and result.event.kind) == (TamperKind.INSERTED, 3, "forged")
    loose = Event(1002.5, "n1", "forged", 1, timestamp=HlcTimestamp(1_000_002, 5))
    result = single_break([*events, loose], bounds(events))
    assert (result.kind, result.first_number, result.event and result.event.kind) == (TamperKind.INSERTED, 3, "forged")
    after = seal(Event(1009.0, "n1", "forged", 1), get_head(events[4]))
    assert breaks([*events, after], bounds(events)) == [(TamperKind.INSERTED, 6, 6)]


def test_rewritten_chain_is_detected_by_cached_events() -> None:
    events = make_chain(5)
    rewritten = events[:2]
    head = get_head(events[1])
    for event in (replace(events[2], detail={"i": 99}), *events[3:]):
        rewritten.append(seal(replace(event, link=None), head))
        head = get_head(rewritten[-1])
    assert breaks(rewritten, bounds(rewritten)) == []  # full write access is enough to forge a consistent chain
    first = verify_chains(entries(rewritten), bounds(rewritten), events[2:])[0].breaks[0]
    assert (first.kind, first.first_number) == (TamperKind.CHANGED, 3)
    assert "detail.i was 2, is 99" in first.message
    assert "detail.π was [1.5, null], is missing" in first.message


def test_removed_event_is_described_from_cached_copy() -> None:
    events = make_chain(5)
    result = single_break([*events[:2], *events[3:]], bounds(events), events)
    assert (result.kind, result.event and result.event.kind) == (TamperKind.REMOVED, "test.2")
    assert result.message == "is missing, after test.1 (2) and before test.3 (4); n1 has a cached copy of test.2 (3)"
    assert breaks(events[:3], bounds(events[:3]), events) == [(TamperKind.REMOVED, 4, 5)]
    assert breaks([], ChainBounds({}, {}), events) == [(TamperKind.REMOVED, 1, 5)]


def test_missing_head_is_detected() -> None:
    events = make_chain(3)
    assert breaks(events, ChainBounds({}, {})) == [(TamperKind.REMOVED, 3, 3)]


def test_unlinked_legacy_events_are_counted() -> None:
    old = b'{"at_ms":1.0,"source":"n1","kind":"epoch.opened","epoch":2,"rule":null,"detail":{"reason":"x"}}'
    events = make_chain(2)
    (chain,) = verify_chains([ChainEntry.parse(old), *entries(events)], bounds(events))
    assert (chain.unlinked, chain.is_intact) == (1, True)
    (alone,) = verify_chains([ChainEntry.parse(old)], ChainBounds({}, {}))
    assert (alone.first, alone.unlinked, alone.is_intact) == (None, 1, True)


def test_unknown_fields_are_covered_by_digest() -> None:
    plain = json.loads(make_chain(1)[0].to_json())
    with_more = {**plain, "severity": "high"}
    raw = json.dumps(with_more)
    assert verify_chains([ChainEntry.parse(raw)])[0].breaks[0].kind is TamperKind.CHANGED
    assert ChainEntry.parse(json.dumps({**plain, "note": None})).digest == plain["link"]["digest"]


def test_each_source_has_its_own_chain() -> None:
    one, other = make_chain(3, "n1"), make_chain(3, "n2")
    known = ChainBounds({"n1": get_head(one[2]), "n2": get_head(other[2])}, {})
    first, second = verify_chains(entries([*one, other[0], other[2]]), known)
    assert (first.source, first.is_intact) == ("n1", True)
    assert (second.source, [b.first_number for b in second.breaks]) == ("n2", [2])


@settings(deadline=None)
@given(st.sets(st.integers(0, 11)), st.randoms(use_true_random=False))
def test_partial_export_has_no_gaps(chosen: set[int], random: object) -> None:
    event_log = sort_causally([*make_chain(6, "n1"), *make_chain(6, "n2")])
    part = [event for i, event in enumerate(event_log) if i in chosen]
    filled = fill_gaps(part, event_log)
    assert set(map(id, part)) <= set(map(id, filled))
    assert breaks(filled, None) == []


def test_malformed_entry_is_rejected() -> None:
    for wrong in (b"", b"[]", b"not json", b'{"at_ms":"x"}'):
        with pytest.raises(StoredStateError):
            ChainEntry.parse(wrong)
