"""Entries of the event log and their timestamps."""

import json
from dataclasses import dataclass, field
from typing import Final

from pydantic import JsonValue

from holdfast.core.model.errors import StoredStateError
from holdfast.core.model.json_record import JsonRecord

MAX_TEXT_BYTES: Final = 4096
MAX_DETAIL_BYTES: Final = 512 * 1024
"""A third of what etcd accepts by default."""
OMITTED: Final = "(omitted: too large)"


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
    def is_audited(self) -> bool:
        """True for an operator's action."""
        return "author" in self.detail

    @property
    def sort_key(self) -> HlcTimestamp:
        """Key that orders causes before their effects across writers."""
        return self.timestamp or HlcTimestamp(int(self.at_ms * 1000))

    @property
    def time_ms(self) -> float:
        """Unix milliseconds on the hybrid logical clock."""
        return self.at_ms if self.timestamp is None else self.timestamp.ms


def limit_detail(detail: dict[str, JsonValue], max_bytes: int = MAX_DETAIL_BYTES) -> dict[str, JsonValue]:
    """Return ``detail`` with valid texts of at most `MAX_TEXT_BYTES`, and without its largest values if necessary."""
    limited = {name: _limit_texts(value) for name, value in detail.items()}
    sizes_bytes = {name: len(json.dumps(value, default=str)) for name, value in limited.items()}
    while sum(sizes_bytes.values()) > max_bytes:
        largest = max(sizes_bytes, key=sizes_bytes.__getitem__)
        limited[largest] = OMITTED
        del sizes_bytes[largest]
    return limited


def _limit_texts(value: JsonValue) -> JsonValue:
    if isinstance(value, list):
        return [_limit_texts(item) for item in value]
    if isinstance(value, dict):
        return {name: _limit_texts(item) for name, item in value.items()}
    if not isinstance(value, str):
        return value
    encoded = value[: MAX_TEXT_BYTES + 1].encode(errors="replace")  # JSON has no lone surrogates
    if len(encoded) <= MAX_TEXT_BYTES:
        return encoded.decode()
    return encoded[: MAX_TEXT_BYTES - 3].decode(errors="ignore") + "…"
