"""Entries of the event log, with their timestamps and hash chain links."""

from __future__ import annotations

import json
from collections.abc import Mapping
from dataclasses import dataclass, field
from typing import Final

from pydantic import JsonValue, ValidationError

from holdfast.core.model.errors import StoredStateError
from holdfast.core.model.json_record import JsonRecord, get_adapter

CHAIN_FORMAT: Final = 2
VERIFIABLE_CHAIN_FORMATS: Final = (1, CHAIN_FORMAT)
_FORMAT_1_NAMES: Final = {"stamp": "timestamp", "count": "counter", "form": "format"}
"""Field names of format 1. Digests cover the names, so these events are always serialized as they were stored."""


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
class ChainLink:
    """Position of an event in its writer's hash chain.

    ``number`` starts at 1. ``digest`` is the hexadecimal SHA-256 of the event, ``previous`` that of its predecessor (""
    for the first).
    """

    number: int
    previous: str
    digest: str
    format: int = CHAIN_FORMAT


@dataclass(frozen=True, slots=True)
class ChainHead(JsonRecord):
    """Last link of a writer's chain, or of the part that was trimmed."""

    number: int
    digest: str


@dataclass(frozen=True, slots=True)
class Event(JsonRecord):
    """One entry of the event log.

    ``at_ms`` is the writer's wall clock in Unix milliseconds, ``kind`` a stable id such as ``epoch.opened``, and
    ``rule`` the id of the rule that caused the event. ``link`` is set when the event is stored.
    """

    at_ms: float
    source: str
    kind: str
    epoch: int
    rule: str | None = None
    detail: dict[str, JsonValue] = field(default_factory=dict)
    timestamp: HlcTimestamp | None = None
    link: ChainLink | None = None

    @property
    def sort_key(self) -> HlcTimestamp:
        """Key that orders causes before their effects across writers."""
        return self.timestamp or HlcTimestamp(int(self.at_ms * 1000))

    @property
    def time_ms(self) -> float:
        """Unix milliseconds on the hybrid logical clock."""
        return self.at_ms if self.timestamp is None else self.timestamp.ms

    def to_json(self) -> bytes:
        """Serialize the event in the format in which it was sealed."""
        raw = get_adapter(Event).dump_json(self)
        if self.link is None or self.link.format != 1:
            return raw
        return json.dumps(_rename(json.loads(raw), {new: old for old, new in _FORMAT_1_NAMES.items()})).encode()

    @classmethod
    def from_json(cls, raw: bytes) -> Event:
        """Parse an event of format 1 or 2; raise `StoredStateError` if it is malformed."""
        event = super(Event, cls).from_json(raw)  # slots=True breaks super() without arguments
        return cls.from_mapping(json.loads(raw)) if event.timestamp is None else event

    @classmethod
    def from_mapping(cls, fields: Mapping[str, JsonValue]) -> Event:
        """Convert decoded JSON like `from_json`."""
        try:
            event: Event = get_adapter(Event).validate_python(_rename(fields, _FORMAT_1_NAMES))
        except ValidationError as error:
            raise StoredStateError(f"the event cannot be read: {error.errors()[0]['msg']}") from error
        return event


def _rename(fields: Mapping[str, JsonValue], names: Mapping[str, str]) -> dict[str, JsonValue]:
    return {
        names.get(name, name): _rename(value, names) if isinstance(value, dict) and name != "detail" else value
        for name, value in fields.items()
    }
