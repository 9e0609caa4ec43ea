"""What the journal keeps: everything that happened, who saw it, which rule fired, and what cannot be changed unseen."""

from __future__ import annotations

import json
from collections.abc import Mapping
from dataclasses import dataclass, field
from typing import Final

from pydantic import JsonValue, ValidationError

from holdfast.model.errors import StoredStateError
from holdfast.model.json_record import JsonRecord, get_adapter

CHAIN_FORMAT: Final = 2
VERIFIABLE_CHAIN_FORMATS: Final = (1, CHAIN_FORMAT)
_FORMAT_1_NAMES: Final = {"stamp": "timestamp", "count": "counter", "form": "format"}
"""Field names of format 1. Digests cover the names, so these events are always serialized as they were stored."""


@dataclass(frozen=True, slots=True, order=True)
class HlcTimestamp:
    """A time of a hybrid logical clock: later than every stamp its writer had seen, and close to the wall clock.

    ``us`` is Unix time in microseconds, ``count`` tells apart what happened at the same one.
    """

    us: int
    counter: int = 0

    def __str__(self) -> str:
        return f"{self.us}+{self.counter}"

    @property
    def ms(self) -> float:
        """Unix time, milliseconds."""
        return self.us / 1000

    @classmethod
    def parse(cls, text: str) -> HlcTimestamp:
        """Read what `str` gave; raises RegisterError."""
        us, plus, count = text.partition("+")
        if not plus or not (us.isascii() and us.isdigit() and count.isascii() and count.isdigit()) or len(text) > 40:
            raise StoredStateError(f"{text[:60]!r} is no time of a hybrid clock, such as 1795260000000000+0")
        return cls(int(us), int(count))


@dataclass(frozen=True, slots=True)
class ChainLink:
    """Where an entry stands among those of its writer. Digests are SHA-256 in hexadecimal digits.

    ``number`` counts from 1; ``previous`` is the digest of the entry before it ("" for the first), ``digest`` that of
    this entry, with all but this field.
    """

    number: int
    previous: str
    digest: str
    format: int = CHAIN_FORMAT


@dataclass(frozen=True, slots=True)
class ChainHead(JsonRecord):
    """The last entry of one writer's chain, or of the part of it that has left the journal."""

    number: int
    digest: str


@dataclass(frozen=True, slots=True)
class Event(JsonRecord):
    """One entry of the journal.

    ``at_ms`` is the writer's wall clock (Unix time, milliseconds); ``kind`` is a stable dotted id such as
    ``epoch.opened``; ``rule`` is the id of the rule that led to it, if one did. ``stamp`` and ``link`` are missing in
    entries that were written before there were any.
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
        """What entries of all writers are sorted by: a cause before what it led to."""
        return self.timestamp or HlcTimestamp(int(self.at_ms * 1000))

    @property
    def time_ms(self) -> float:
        """When it happened (Unix time, milliseconds), on a clock that never runs backwards from cause to effect."""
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
