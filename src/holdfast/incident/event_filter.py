"""The journal as people ask for it: which entries, in which order, in which words."""

from __future__ import annotations

from collections.abc import Iterable
from dataclasses import dataclass
from fnmatch import fnmatchcase

from holdfast.dcs.hlc import sort_causally
from holdfast.model.event import Event


@dataclass(frozen=True, slots=True)
class EventFilter:
    """What is asked for; times are Unix milliseconds, ``kinds`` and ``sources`` patterns such as ``epoch.*``.

    ``by_people``: only what a person ordered or did.
    """

    since_ms: float | None = None
    until_ms: float | None = None
    kinds: tuple[str, ...] = ()
    sources: tuple[str, ...] = ()
    operator_only: bool = False

    def matches(self, event: Event) -> bool:
        """Whether this entry is asked for."""
        return (
            (self.since_ms is None or event.time_ms >= self.since_ms)
            and (self.until_ms is None or event.time_ms <= self.until_ms)
            and (not self.kinds or any(fnmatchcase(event.kind, kind) for kind in self.kinds))
            and (not self.sources or any(fnmatchcase(event.source, source) for source in self.sources))
            and (not self.operator_only or "author" in event.detail)
        )


def filter_events(events: Iterable[Event], event_filter: EventFilter, limit: int | None = None) -> list[Event]:
    """The entries that are asked for, causes before what they led to; of them the ``newest`` so many."""
    matching = sort_causally(event for event in events if event_filter.matches(event))
    return matching if limit is None else matching[max(0, len(matching) - limit) :]
