"""Filtering of the event log."""

from collections.abc import Iterable
from dataclasses import dataclass
from fnmatch import fnmatchcase

from holdfast.core.model.event import Event
from holdfast.dcs.hlc import sort_causally


@dataclass(frozen=True, slots=True)
class EventFilter:
    """Selection criteria. Times are Unix milliseconds; ``kinds`` and ``sources`` are patterns such as ``epoch.*``."""

    since_ms: float | None = None
    until_ms: float | None = None
    kinds: tuple[str, ...] = ()
    sources: tuple[str, ...] = ()
    operator_only: bool = False

    def matches(self, event: Event) -> bool:
        return (
            (self.since_ms is None or event.time_ms >= self.since_ms)
            and (self.until_ms is None or event.time_ms <= self.until_ms)
            and (not self.kinds or any(fnmatchcase(event.kind, kind) for kind in self.kinds))
            and (not self.sources or any(fnmatchcase(event.source, source) for source in self.sources))
            and (not self.operator_only or event.is_audited)
        )


def filter_events(events: Iterable[Event], event_filter: EventFilter, limit: int | None = None) -> list[Event]:
    """Return the matching events in causal order, keeping only the newest ``limit``."""
    matching = sort_causally(event for event in events if event_filter.matches(event))
    return matching if limit is None else matching[max(0, len(matching) - limit) :]
