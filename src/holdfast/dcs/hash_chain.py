"""Tamper evidence: each writer's entries of the journal are a chain, and what was done to one is seen.

Every entry has the digest of the one before it, so that none can be changed, taken out or put in between without all
that follow being made anew. The digest is SHA-256 of the entry as JSON: keys sorted, no spaces, ASCII only, members
that are null left out, and without the digest itself.
"""

from __future__ import annotations

import hashlib
import json
from collections import defaultdict
from collections.abc import Iterable, Iterator, Mapping, Sequence
from dataclasses import dataclass, replace
from enum import StrEnum

from pydantic import JsonValue

from holdfast.dcs.hlc import sort_causally
from holdfast.model.errors import StoredStateError
from holdfast.model.event import VERIFIABLE_CHAIN_FORMATS, ChainHead, ChainLink, Event


def compute_digest(fields: Mapping[str, JsonValue]) -> str:
    """The digest that an entry with these members must have."""
    present = {name: value for name, value in fields.items() if value is not None}
    link = present.get("link")
    if isinstance(link, dict):
        present["link"] = {name: value for name, value in link.items() if name != "digest"}
    canonical = json.dumps(present, sort_keys=True, separators=(",", ":"), ensure_ascii=True)
    return hashlib.sha256(canonical.encode()).hexdigest()


def seal(event: Event, head: ChainHead | None) -> Event:
    """The event as the next link after ``head`` (None: as the first)."""
    number, previous = (1, "") if head is None else (head.number + 1, head.digest)
    open_link = replace(event, link=ChainLink(number, previous, ""))
    return replace(event, link=ChainLink(number, previous, compute_digest(json.loads(open_link.to_json()))))


def get_head(event: Event) -> ChainHead:
    """Where the chain goes on after a sealed event; raises ValueError for one that is not sealed."""
    if event.link is None:
        raise ValueError("an event that is no link of a chain has no head")
    return ChainHead(event.link.number, event.link.digest)


@dataclass(frozen=True, slots=True)
class ChainEntry:
    """An entry as it was found, and the digest that what was found gives."""

    event: Event
    digest: str

    @classmethod
    def parse(cls, raw: bytes | str) -> ChainEntry:
        """From its stored form; raises RegisterError."""
        try:
            fields = json.loads(raw)
        except ValueError as error:
            raise StoredStateError(f"a journal entry is no JSON: {error}") from error
        if not isinstance(fields, dict):
            raise StoredStateError("a journal entry is no JSON object")
        return cls(Event.from_mapping(fields), compute_digest(fields))


class TamperKind(StrEnum):
    """What was done to a chain."""

    CHANGED = "changed"
    REMOVED = "removed"
    INSERTED = "inserted"


@dataclass(frozen=True, slots=True)
class ChainBreak:
    """One place where a chain is broken: entries ``number`` to ``until``; ``event`` is one of them, if it is known."""

    kind: TamperKind
    first_number: int
    last_number: int
    message: str
    event: Event | None = None


@dataclass(frozen=True, slots=True)
class ChainReport:
    """What became of one writer's chain; ``unlinked`` entries are older than the chain, or of another form."""

    source: str
    first: int | None
    last: int | None
    entries: int
    unlinked: int
    breaks: tuple[ChainBreak, ...] = ()

    @property
    def is_intact(self) -> bool:
        """Whether nothing speaks against it."""
        return not self.breaks


@dataclass(frozen=True, slots=True)
class ChainBounds:
    """What the store knows of the ends of all chains, by source: the newest entries, and the last that were dropped."""

    heads: Mapping[str, ChainHead]
    bases: Mapping[str, ChainHead]


def verify_chains(
    entries: Iterable[ChainEntry], bounds: ChainBounds | None = None, cached_events: Iterable[Event] = ()
) -> tuple[ChainReport, ...]:
    """Every writer's chain. ``ends`` None: of a part of the journal, whose ends are not known.

    ``remembered`` is what the writers themselves still have in memory, read before the entries were.
    """
    by_source: dict[str, list[ChainEntry]] = defaultdict(list)
    for entry in entries:
        by_source[entry.event.source].append(entry)
    cached_by_source: dict[str, dict[int, Event]] = defaultdict(dict)
    for event in cached_events:
        if event.link is not None and event.link.format in VERIFIABLE_CHAIN_FORMATS:
            cached_by_source[event.source][event.link.number] = event
    sources = {*by_source, *cached_by_source, *(bounds.heads if bounds is not None else ())}
    return tuple(
        _ChainVerifier(source, by_source[source], bounds, cached_by_source[source]).verify()
        for source in sorted(sources)
    )


class _ChainVerifier:
    """One writer's chain while it is looked at."""

    def __init__(
        self, source: str, entries: Sequence[ChainEntry], bounds: ChainBounds | None, cached: Mapping[int, Event]
    ) -> None:
        self._source = source
        self._head = None if bounds is None else bounds.heads.get(source)
        self._base = None if bounds is None else bounds.bases.get(source)
        self._has_bounds = bounds is not None
        self._cached = cached
        self._linked = [e for e in entries if _get_link(e.event).format in VERIFIABLE_CHAIN_FORMATS]
        self._unlinked = [e.event for e in entries if _get_link(e.event).format not in VERIFIABLE_CHAIN_FORMATS]
        self._breaks: list[ChainBreak] = []

    def verify(self) -> ChainReport:
        by_number: dict[int, list[ChainEntry]] = defaultdict(list)
        for entry in self._linked:
            by_number[_get_link(entry.event).number].append(entry)
        genuine = [self._select_genuine(by_number, number) for number in sorted(by_number)]
        self._check_unlinked(genuine)
        self._check_start(genuine)
        for before, entry in zip([None, *genuine], genuine, strict=False):
            if before is not None:
                self._check_link(before, entry)
            self._check_entry(entry)
        self._check_end(genuine)
        numbers = sorted(by_number)
        first, last = (numbers[0], numbers[-1]) if numbers else (None, None)
        ordered = tuple(sorted(self._breaks, key=lambda b: (b.first_number, b.kind.value)))
        return ChainReport(self._source, first, last, len(self._linked), len(self._unlinked), ordered)

    def _select_genuine(self, by_number: Mapping[int, Sequence[ChainEntry]], number: int) -> ChainEntry:
        """The entry that its neighbours are chained to; others of the same number were put beside it."""
        expected_digests = {_get_link(after.event).previous for after in by_number.get(number + 1, ())}
        if self._head is not None and self._head.number == number:
            expected_digests.add(self._head.digest)
        if number in self._cached:
            expected_digests = {_get_link(self._cached[number]).digest}
        former = {_get_link(before.event).digest for before in by_number.get(number - 1, ())}

        def rank(entry: ChainEntry) -> tuple[bool, bool, bool]:
            link = _get_link(entry.event)
            return link.digest in expected_digests, entry.digest == link.digest, link.previous in former

        best, *others = sorted(by_number[number], key=rank, reverse=True)
        for other in others:
            self._report(TamperKind.INSERTED, number, number, "was put beside the entry of this number", other.event)
        return best

    def _check_unlinked(self, genuine: Sequence[ChainEntry]) -> None:
        if not genuine:
            return
        first_event = genuine[0].event
        for event in self._unlinked:
            if event.link is None and event.sort_key > first_event.sort_key:
                near = max(
                    (_get_link(e.event).number for e in genuine if e.event.sort_key <= event.sort_key), default=0
                )
                message = "has no place in the chain: put in, or written by an agent older than the chain"
                self._report(TamperKind.INSERTED, near, near, message, event)

    def _check_start(self, genuine: Sequence[ChainEntry]) -> None:
        if not self._has_bounds or not genuine:
            return
        base = self._base or ChainHead(0, "")
        first = genuine[0].event
        if _get_link(first).number > base.number + 1:
            self._report_missing(base.number + 1, _get_link(first).number - 1, None, first)
        elif _get_link(first).number == base.number + 1 and _get_link(first).previous != base.digest:
            self._report(
                TamperKind.CHANGED,
                _get_link(first).number,
                _get_link(first).number,
                _BASE_MISMATCH_MESSAGE.format(base.number),
                first,
            )

    def _check_entry(self, entry: ChainEntry) -> None:
        link = _get_link(entry.event)
        cached = self._cached.get(link.number)
        if cached is not None and (_get_link(cached).digest != link.digest or entry.digest != link.digest):
            message = (
                f"differs from what {self._source} remembers: {'; '.join(describe_differences(cached, entry.event))}"
            )
            self._report(TamperKind.CHANGED, link.number, link.number, message, entry.event)
        elif entry.digest != link.digest:
            message = "is not what it was sealed as: its content, or its digest, was changed"
            self._report(TamperKind.CHANGED, link.number, link.number, message, entry.event)

    def _check_link(self, before: ChainEntry, entry: ChainEntry) -> None:
        left, other = _get_link(before.event), _get_link(entry.event)
        if other.number > left.number + 1:
            self._report_missing(left.number + 1, other.number - 1, before.event, entry.event)
        elif other.previous != left.digest and not self._is_reported(left.number):
            message = f"is another than the one that entry {other.number} follows: it was replaced"
            self._report(TamperKind.CHANGED, left.number, left.number, message, before.event)

    def _check_end(self, genuine: Sequence[ChainEntry]) -> None:
        reached = _get_link(genuine[-1].event).number if genuine else (self._base.number if self._base else 0)
        last = genuine[-1].event if genuine else None
        known = max(self._cached, default=0)
        if self._head is not None:
            if reached == self._head.number and last is not None and _get_link(last).digest != self._head.digest:
                if not self._is_reported(reached):
                    self._report(
                        TamperKind.CHANGED, reached, reached, "is another than the one that was written last", last
                    )
            elif reached > self._head.number:
                message = f"was not written by {self._source}: its last entry is {self._head.number}"
                self._report(TamperKind.INSERTED, self._head.number + 1, reached, message, last)
            known = max(known, self._head.number)
        elif self._has_bounds and genuine:
            self._report(
                TamperKind.REMOVED, reached, reached, "is no longer known as the last one: the head is gone", last
            )
        if known > reached:
            self._report_missing(reached + 1, known, last, None)

    def _report_missing(self, number: int, last_number: int, before: Event | None, after: Event | None) -> None:
        known = next((self._cached[n] for n in range(number, last_number + 1) if n in self._cached), None)
        which = "is missing" if number == last_number else "are missing"
        around = " and ".join(
            f"{side} {event.kind} ({_get_link(event).number})"
            for side, event in (("after", before), ("before", after))
            if event is not None
        )
        message = f"{which}, {around}" if around else which
        if known is not None:
            message += f"; {self._source} remembers {known.kind} ({_get_link(known).number})"
        self._report(TamperKind.REMOVED, number, last_number, message, known)

    def _is_reported(self, number: int) -> bool:
        return any(b.first_number <= number <= b.last_number and b.kind is TamperKind.CHANGED for b in self._breaks)

    def _report(self, kind: TamperKind, number: int, last_number: int, message: str, event: Event | None) -> None:
        self._breaks.append(ChainBreak(kind, number, last_number, message, event))


_BASE_MISMATCH_MESSAGE = "does not follow entry {}, the last one that has left the journal"
_NO_LINK = ChainLink(0, "", "", format=0)


def _get_link(event: Event) -> ChainLink:
    return event.link if event.link is not None else _NO_LINK


def describe_differences(left: Event, other: Event) -> Iterator[str]:
    """What is different in ``other``, member by member."""
    before, after = _flatten(left), _flatten(other)
    for name in sorted({*before, *after}):
        if before.get(name) != after.get(name):
            yield f"{name} was {before.get(name, 'missing')}, is {after.get(name, 'missing')}"


def _flatten(event: Event) -> dict[str, str]:
    fields = json.loads(event.to_json())
    detail = {f"detail.{name}": value for name, value in (fields.pop("detail") or {}).items()}
    fields.pop("link")
    return {name: json.dumps(value, sort_keys=True) for name, value in {**fields, **detail}.items()}


def fill_gaps(subset: Sequence[Event], event_log: Iterable[Event]) -> list[Event]:
    """A part of the journal, with what of its writers' chains lies between: it can be checked by itself."""
    spans: dict[str, tuple[int, int]] = {}
    for event in subset:
        if event.link is not None:
            low, high = spans.get(event.source, (event.link.number, event.link.number))
            spans[event.source] = min(low, event.link.number), max(high, event.link.number)
    subset_ids = {id(event) for event in subset}
    between = [
        event
        for event in event_log
        if id(event) not in subset_ids
        and event.link is not None
        and event.source in spans
        and spans[event.source][0] < event.link.number < spans[event.source][1]
    ]
    return sort_causally([*subset, *between]) if between else list(subset)
