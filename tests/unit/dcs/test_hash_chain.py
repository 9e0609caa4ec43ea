"""Whatever is done to a journal is seen, and named."""

from __future__ import annotations

import json
from collections.abc import Sequence
from dataclasses import replace
from typing import Any

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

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
from holdfast.model.errors import StoredStateError
from holdfast.model.event import ChainHead, Event, HlcTimestamp


def written(count: int, source: str = "n1", head: ChainHead | None = None) -> list[Event]:
    events: list[Event] = []
    for i in range(count):
        event = Event(
            1000.0 + i, source, f"test.{i}", 1, "rule", {"i": i, "π": [1.5, None]}, HlcTimestamp(1_000_000 + i)
        )
        events.append(seal(event, head))
        head = get_head(events[-1])
    return events


def ends(events: Sequence[Event], base: ChainHead | None = None) -> ChainBounds:
    source = events[0].source
    return ChainBounds({source: get_head(events[-1])}, {} if base is None else {source: base})


def entries(events: Sequence[Event]) -> list[ChainEntry]:
    return [ChainEntry.parse(event.to_json()) for event in events]


def breaks(
    events: Sequence[Event], known: ChainBounds | None, remembered: Sequence[Event] = ()
) -> list[tuple[TamperKind, int, int]]:
    return [
        (b.kind, b.first_number, b.last_number)
        for chain in verify_chains(entries(events), known, remembered)
        for b in chain.breaks
    ]


def the_break(events: Sequence[Event], known: ChainBounds | None, remembered: Sequence[Event] = ()) -> ChainBreak:
    (chain,) = verify_chains(entries(events), known, remembered)
    (found,) = chain.breaks
    return found


def relinked(events: Sequence[Event], at: int, **changes: object) -> list[Event]:
    """What somebody writes who changes an entry and makes its digest, and no other, anew."""
    changed = replace(events[at], **changes, link=None)  # type: ignore[arg-type]
    before = get_head(events[at - 1]) if at else None
    return [*events[:at], seal(changed, before), *events[at + 1 :]]


def test_what_nobody_touched_is_intact() -> None:
    events = written(5)
    for known in (ends(events), None):
        (chain,) = verify_chains(entries(list(reversed(events))), known, events)
        assert (chain.first, chain.last, chain.entries, chain.unlinked, chain.is_intact) == (1, 5, 5, 0, True)


def test_the_chain_goes_on_after_what_was_dropped() -> None:
    events = written(8)
    assert breaks(events[3:], ends(events, get_head(events[2]))) == []
    assert breaks(events[3:], ends(events)) == [(TamperKind.REMOVED, 1, 3)]
    assert breaks(events[4:], ends(events, get_head(events[2]))) == [(TamperKind.REMOVED, 4, 4)]
    assert breaks(events[3:], ends(events, ChainHead(3, "0" * 64))) == [(TamperKind.CHANGED, 4, 4)]
    assert breaks([], ChainBounds({"n1": get_head(events[7])}, {"n1": get_head(events[7])})) == []


@settings(deadline=None)
@given(st.data())
def test_every_change_of_one_entry_is_found_at_it(data: st.DataObject) -> None:
    events = written(6)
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
    assert breaks(edited, ends(events)) == [(TamperKind.CHANGED, at + 1, at + 1)]
    assert breaks(edited, None) == [(TamperKind.CHANGED, at + 1, at + 1)]
    sealed_again = relinked(events, at, **change)
    assert breaks(sealed_again, ends(events)) == [(TamperKind.CHANGED, at + 1, at + 1)]


@settings(deadline=None)
@given(st.sets(st.integers(1, 9), min_size=1, max_size=8))
def test_whatever_is_removed_is_missed(numbers: set[int]) -> None:
    events = written(9)
    left = [event for event in events if event.link and event.link.number not in numbers]
    found = breaks(left, ends(events))
    assert {n for harm, first, last in found for n in range(first, last + 1) if harm is TamperKind.REMOVED} == numbers
    assert {harm for harm, _, _ in found} == {TamperKind.REMOVED}


def test_what_is_put_in_between_is_named_and_what_was_there_is_not() -> None:
    events = written(5)
    forged = seal(Event(1002.5, "n1", "forged", 1), get_head(events[1]))
    found = the_break([*events, forged], ends(events))
    assert (found.kind, found.first_number, found.event and found.event.kind) == (TamperKind.INSERTED, 3, "forged")
    loose = Event(1002.5, "n1", "forged", 1, timestamp=HlcTimestamp(1_000_002, 5))
    found = the_break([*events, loose], ends(events))
    assert (found.kind, found.first_number, found.event and found.event.kind) == (TamperKind.INSERTED, 3, "forged")
    after = seal(Event(1009.0, "n1", "forged", 1), get_head(events[4]))
    assert breaks([*events, after], ends(events)) == [(TamperKind.INSERTED, 6, 6)]


def test_a_chain_made_anew_from_an_entry_on_differs_from_what_its_writer_remembers() -> None:
    events = written(5)
    anew = events[:2]
    head = get_head(events[1])
    for event in (replace(events[2], detail={"i": 99}), *events[3:]):
        anew.append(seal(replace(event, link=None), head))
        head = get_head(anew[-1])
    assert breaks(anew, ends(anew)) == []  # whoever may write everything can make everything anew
    first = verify_chains(entries(anew), ends(anew), events[2:])[0].breaks[0]
    assert (first.kind, first.first_number) == (TamperKind.CHANGED, 3)
    assert "detail.i was 2, is 99" in first.message
    assert "detail.π was [1.5, null], is missing" in first.message


def test_what_was_removed_is_told_by_who_remembers_it() -> None:
    events = written(5)
    found = the_break([*events[:2], *events[3:]], ends(events), events)
    assert (found.kind, found.event and found.event.kind) == (TamperKind.REMOVED, "test.2")
    assert found.message == "is missing, after test.1 (2) and before test.3 (4); n1 has a cached copy of test.2 (3)"
    assert breaks(events[:3], ends(events[:3]), events) == [(TamperKind.REMOVED, 4, 5)]
    assert breaks([], ChainBounds({}, {}), events) == [(TamperKind.REMOVED, 1, 5)]


def test_a_head_that_is_gone_is_missed() -> None:
    events = written(3)
    assert breaks(events, ChainBounds({}, {})) == [(TamperKind.REMOVED, 3, 3)]


def test_entries_from_before_there_were_chains_are_read_and_counted() -> None:
    old = b'{"at_ms":1.0,"source":"n1","kind":"epoch.opened","epoch":2,"rule":null,"detail":{"reason":"x"}}'
    events = written(2)
    (chain,) = verify_chains([ChainEntry.parse(old), *entries(events)], ends(events))
    assert (chain.unlinked, chain.is_intact) == (1, True)
    (alone,) = verify_chains([ChainEntry.parse(old)], ChainBounds({}, {}))
    assert (alone.first, alone.unlinked, alone.is_intact) == (None, 1, True)


def test_members_that_a_newer_agent_writes_are_part_of_what_is_checked() -> None:
    plain = json.loads(written(1)[0].to_json())
    with_more = {**plain, "severity": "high"}
    raw = json.dumps(with_more)
    assert verify_chains([ChainEntry.parse(raw)])[0].breaks[0].kind is TamperKind.CHANGED
    assert ChainEntry.parse(json.dumps({**plain, "note": None})).digest == plain["link"]["digest"]


def test_each_writer_has_its_own_chain() -> None:
    one, other = written(3, "n1"), written(3, "n2")
    known = ChainBounds({"n1": get_head(one[2]), "n2": get_head(other[2])}, {})
    first, second = verify_chains(entries([*one, other[0], other[2]]), known)
    assert (first.source, first.is_intact) == ("n1", True)
    assert (second.source, [b.first_number for b in second.breaks]) == ("n2", [2])


@settings(deadline=None)
@given(st.sets(st.integers(0, 11)), st.randoms(use_true_random=False))
def test_a_part_is_exported_without_gaps(chosen: set[int], random: object) -> None:
    journal = sort_causally([*written(6, "n1"), *written(6, "n2")])
    part = [event for i, event in enumerate(journal) if i in chosen]
    whole = fill_gaps(part, journal)
    assert set(map(id, part)) <= set(map(id, whole))
    assert breaks(whole, None) == []


def test_what_is_no_entry_is_refused() -> None:
    for wrong in (b"", b"[]", b"not json", b'{"at_ms":"x"}'):
        with pytest.raises(StoredStateError):
            ChainEntry.parse(wrong)
