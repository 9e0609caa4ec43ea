"""WAL positions and timeline histories."""

import re
from dataclasses import dataclass
from typing import Any

from pydantic import GetCoreSchemaHandler
from pydantic_core import CoreSchema, core_schema

_LSN = re.compile(r"\A([0-9A-Fa-f]{1,8})/([0-9A-Fa-f]{1,8})\Z")


class Lsn(int):
    """A WAL byte position (PostgreSQL manual, "pg_lsn Type")."""

    __slots__ = ()

    @classmethod
    def parse(cls, text: str) -> Lsn:
        """Parse text such as ``16/B374D848``; raise ValueError if it is malformed."""
        match = _LSN.match(text)
        if match is None:
            raise ValueError(f"invalid LSN: {text!r} (expected two hexadecimal numbers, such as 16/B374D848)")
        return cls((int(match[1], 16) << 32) | int(match[2], 16))

    def __str__(self) -> str:
        return f"{int(self) >> 32:X}/{int(self) & 0xFFFFFFFF:X}"

    def __repr__(self) -> str:
        return f"Lsn({self})"

    @classmethod
    def __get_pydantic_core_schema__(cls, source: Any, handler: GetCoreSchemaHandler) -> CoreSchema:
        def read(value: Any) -> Lsn:
            if isinstance(value, Lsn):
                return value
            if isinstance(value, str):
                return cls.parse(value)
            raise ValueError("an LSN must be a string, such as 16/B374D848")

        return core_schema.no_info_plain_validator_function(
            read, serialization=core_schema.plain_serializer_function_ser_schema(str)
        )


@dataclass(frozen=True, slots=True, order=True)
class WalPosition:
    """End of a node's WAL, ordered by timeline and then by LSN."""

    timeline: int
    lsn: Lsn


@dataclass(frozen=True, slots=True)
class TimelineSwitch:
    """One line of a timeline history file: ``timeline`` ended at ``switch_lsn``."""

    timeline: int
    switch_lsn: Lsn


TimelineHistory = tuple[TimelineSwitch, ...]


def find_timeline_starts(timeline: int, history: TimelineHistory) -> dict[int, Lsn]:
    """Return the LSN at which ``timeline`` and each of its ancestors in ``history`` began."""
    timelines = [*(switch.timeline for switch in history), timeline]
    return dict(zip(timelines, [Lsn(0), *(switch.switch_lsn for switch in history)], strict=True))


def is_on_history(position: WalPosition, timeline: int, history: TimelineHistory) -> bool:
    """Return whether WAL that ends at ``position`` has not diverged from ``timeline`` with its ``history``."""
    if position.timeline == timeline:
        return True
    return any(s.timeline == position.timeline and position.lsn <= s.switch_lsn for s in history)
