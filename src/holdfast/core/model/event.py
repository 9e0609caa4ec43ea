"""Entries of the event log and their timestamps."""

from __future__ import annotations

import json
from collections.abc import Mapping
from dataclasses import dataclass, field
from typing import Final

from pydantic import JsonValue, ValidationError

from holdfast.core.model.errors import StoredStateError
from holdfast.core.model.json_record import JsonRecord, get_adapter

_FORMAT_1_NAMES: Final = {"stamp": "timestamp", "count": "counter"}
"""Current field names by those of format 1. Stored events are never rewritten."""


@dataclass(frozen=True, slots=True, order=True)
class HlcTimestamp:
    """Value of a hybrid logical clock: Unix microseconds, and a counter that orders events at the same time."""

    us: int
    counter: int = 0

    def __str__(self) -> str:
        return f"{self.us}+{self.counter}"

    @property
    def ms(self) -> float:
        return self.us / 1000

    @classmethod
    def parse(cls, text: str) -> HlcTimestamp:
        """Parse the result of `str`; raise `StoredStateError` if it is malformed."""
        us, plus, count = text.partition("+")
        if not plus or not (us.isascii() and us.isdigit() and count.isascii() and count.isdigit()) or len(text) > 40:
            raise StoredStateError(f"{text[:60]!r} is not a hybrid logical clock value, such as 1795260000000000+0")
        return cls(int(us), int(count))


@dataclass(frozen=True, slots=True)
class Event(JsonRecord):
    """One entry of the event log.

    ``at_ms`` is the writer's wall clock in Unix milliseconds, ``kind`` a stable id such as ``epoch.opened``, and
    ``rule`` the id of the rule that caused the event.
    """

    at_ms: float
    source: str
    kind: str
    epoch: int
    rule: str | None = None
    detail: dict[str, JsonValue] = field(default_factory=dict)
    timestamp: HlcTimestamp | None = None

    @property
    def sort_key(self) -> HlcTimestamp:
        """Key that orders causes before their effects across writers."""
        return self.timestamp or HlcTimestamp(int(self.at_ms * 1000))

    @property
    def time_ms(self) -> float:
        """Unix milliseconds on the hybrid logical clock."""
        return self.at_ms if self.timestamp is None else self.timestamp.ms

    @classmethod
    def from_json(cls, raw: bytes) -> Event:
        """Parse an event of format 1 or 2; raise `StoredStateError` if it is malformed."""
        event = super(Event, cls).from_json(raw)  # slots=True breaks super() without arguments
        if event.timestamp is not None:
            return event
        try:
            renamed: Event = get_adapter(Event).validate_python(_rename(json.loads(raw), _FORMAT_1_NAMES))
        except ValidationError as error:
            raise StoredStateError(f"the event cannot be read: {error.errors()[0]['msg']}") from error
        return renamed


def _rename(fields: Mapping[str, JsonValue], names: Mapping[str, str]) -> dict[str, JsonValue]:
    return {
        names.get(name, name): _rename(value, names) if isinstance(value, dict) and name != "detail" else value
        for name, value in fields.items()
    }
