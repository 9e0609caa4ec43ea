"""Tamper evidence for the event log: the events of each writer form a hash chain.

A digest is the SHA-256 of the event as ASCII JSON with sorted keys, without spaces, null members or the digest itself.
"""

from __future__ import annotations

import hashlib
import json
from collections import defaultdict
from collections.abc import Iterable, Iterator, Mapping, Sequence
from dataclasses import dataclass, replace
from enum import StrEnum

from pydantic import JsonValue

from holdfast.core.model.errors import StoredStateError
from holdfast.core.model.event import VERIFIABLE_CHAIN_FORMATS, ChainHead, ChainLink, Event
from holdfast.dcs.hlc import sort_causally


def compute_digest(fields: Mapping[str, JsonValue]) -> str:
    present = {name: value for name, value in fields.items() if value is not None}
    link = present.get("link")
    if isinstance(link, dict):
        present["link"] = {name: value for name, value in link.items() if name != "digest"}
    canonical = json.dumps(present, sort_keys=True, separators=(",", ":"), ensure_ascii=True)
    return hashlib.sha256(canonical.encode()).hexdigest()


def seal(event: Event, head: ChainHead | None) -> Event:
    """Return the event linked after ``head``, or as the first of its chain."""
    number, previous = (1, "") if head is None else (head.number + 1, head.digest)
    open_link = replace(event, link=ChainLink(number, previous, ""))
    return replace(event, link=ChainLink(number, previous, compute_digest(json.loads(open_link.to_json()))))


def get_head(event: Event) -> ChainHead:
    """Return the chain head after a sealed event; raise ValueError if it is not sealed."""
    if event.link is None:
        raise ValueError("the event is not sealed")
    return ChainHead(event.link.number, event.link.digest)


@dataclass(frozen=True, slots=True)
class ChainEntry:
    """A stored event and the digest computed from its stored fields."""

    event: Event
    digest: str

    @classmethod
    def parse(cls, raw: bytes | str) -> ChainEntry:
        """Parse a stored event; raise `StoredStateError` if it is malformed."""
        try:
            fields = json.loads(raw)
        except ValueError as error:
            raise StoredStateError(f"the event is not valid JSON: {error}") from error
        if not isinstance(fields, dict):
            raise StoredStateError("the event is not a JSON object")
        return cls(Event.from_mapping(fields), compute_digest(fields))


class TamperKind(StrEnum):
    """Kind of damage to a chain."""

    CHANGED = "changed"
    REMOVED = "removed"
    INSERTED = "inserted"


@dataclass(frozen=True, slots=True)
class ChainBreak:
    """Damage to a range of events; ``event`` is one of them, if known."""

    kind: TamperKind
    first_number: int
    last_number: int
    message: str
    event: Event | None = None


@dataclass(frozen=True, slots=True)
class ChainReport:
    """Result of verifying one writer's chain. ``unlinked`` counts events without a link of a known format."""

    source: str
    first: int | None
    last: int | None
    entries: int
    unlinked: int
    breaks: tuple[ChainBreak, ...] = ()

    @property
    def is_intact(self) -> bool:
        return not self.breaks


@dataclass(frozen=True, slots=True)
class ChainBounds:
    """The newest link and the last trimmed link of each source."""

    heads: Mapping[str, ChainHead]
    bases: Mapping[str, ChainHead]


def verify_chains(
    entries: Iterable[ChainEntry], bounds: ChainBounds | None = None, cached_events: Iterable[Event] = ()
) -> tuple[ChainReport, ...]:
    """Verify every writer's chain. Pass no ``bounds`` for an excerpt of the event log.

    ``cached_events`` are the writers' in-memory copies, and must have been read before ``entries``.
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
        """Return the entry that its neighbors link to, and report others with the same number as inserted."""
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
            self._report(TamperKind.INSERTED, number, number, "duplicates the number of another entry", other.event)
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
                message = "is not linked: it was inserted, or written by a version without hash chains"
                self._report(TamperKind.INSERTED, near, near, message, event)

    def _check_start(self, genuine: Sequence[ChainEntry]) -> None:
        if not self._has_bounds or not genuine:
            return
        base = self._base or ChainHead(0, "")
        first = genuine[0].event
        if _get_link(first).number > base.number + 1:
            self._report_missing(base.number + 1, _get_link(first).number - 1, None, first)
        elif _get_link(first).number == base.number + 1 and _get_link(first).previous != base.digest:
            message = f"does not follow entry {base.number}, the last one trimmed from the event log"
            self._report(TamperKind.CHANGED, base.number + 1, base.number + 1, message, first)

    def _check_entry(self, entry: ChainEntry) -> None:
        link = _get_link(entry.event)
        cached = self._cached.get(link.number)
        if cached is not None and (_get_link(cached).digest != link.digest or entry.digest != link.digest):
            differences = "; ".join(describe_differences(cached, entry.event))
            message = f"differs from the copy cached by {self._source}: {differences}"
            self._report(TamperKind.CHANGED, link.number, link.number, message, entry.event)
        elif entry.digest != link.digest:
            message = "does not match its digest: the content or the digest was changed"
            self._report(TamperKind.CHANGED, link.number, link.number, message, entry.event)

    def _check_link(self, before: ChainEntry, entry: ChainEntry) -> None:
        left = _get_link(before.event)
        other = _get_link(entry.event)
        if other.number > left.number + 1:
            self._report_missing(left.number + 1, other.number - 1, before.event, entry.event)
        elif other.previous != left.digest and not self._is_reported(left.number):
            message = f"is not the entry that entry {other.number} links to: it was replaced"
            self._report(TamperKind.CHANGED, left.number, left.number, message, before.event)

    def _check_end(self, genuine: Sequence[ChainEntry]) -> None:
        reached = _get_link(genuine[-1].event).number if genuine else (self._base.number if self._base else 0)
        last = genuine[-1].event if genuine else None
        known = max(self._cached, default=0)
        if self._head is not None:
            if reached == self._head.number and last is not None and _get_link(last).digest != self._head.digest:
                if not self._is_reported(reached):
                    self._report(TamperKind.CHANGED, reached, reached, "does not match the chain head", last)
            elif reached > self._head.number:
                message = f"was not written by {self._source}: its last entry is {self._head.number}"
                self._report(TamperKind.INSERTED, self._head.number + 1, reached, message, last)
            known = max(known, self._head.number)
        elif self._has_bounds and genuine:
            reason = "cannot be confirmed as the last entry: the chain head is missing"
            self._report(TamperKind.REMOVED, reached, reached, reason, last)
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
            message += f"; {self._source} has a cached copy of {known.kind} ({_get_link(known).number})"
        self._report(TamperKind.REMOVED, number, last_number, message, known)

    def _is_reported(self, number: int) -> bool:
        return any(b.first_number <= number <= b.last_number and b.kind is TamperKind.CHANGED for b in self._breaks)

    def _report(self, kind: TamperKind, number: int, last_number: int, message: str, event: Event | None) -> None:
        self._breaks.append(ChainBreak(kind, number, last_number, message, event))


_NO_LINK = ChainLink(0, "", "", format=0)


def _get_link(event: Event) -> ChainLink:
    return event.link if event.link is not None else _NO_LINK


def describe_differences(left: Event, other: Event) -> Iterator[str]:
    """Yield a description of each field that differs."""
    before = _flatten(left)
    after = _flatten(other)
    for name in sorted({*before, *after}):
        if before.get(name) != after.get(name):
            yield f"{name} was {before.get(name, 'missing')}, is {after.get(name, 'missing')}"


def _flatten(event: Event) -> dict[str, str]:
    fields = json.loads(event.to_json())
    detail = {f"detail.{name}": value for name, value in (fields.pop("detail") or {}).items()}
    fields.pop("link")
    return {name: json.dumps(value, sort_keys=True) for name, value in {**fields, **detail}.items()}


def fill_gaps(subset: Sequence[Event], event_log: Iterable[Event]) -> list[Event]:
    """Add the events that lie between those of ``subset`` in their chains, so that the result can be verified."""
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
