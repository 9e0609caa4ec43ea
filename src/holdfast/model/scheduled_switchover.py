"""A planned switchover: kept in the store beside the register, begun by the agent of whoever leads then."""

from __future__ import annotations

from dataclasses import dataclass

from pydantic import ConfigDict

from holdfast.model.cluster_state import NodeName
from holdfast.model.json_record import JsonRecord


@dataclass(frozen=True, slots=True)
class PlannedSwitchover(JsonRecord):
    """To whom (None: the most suitable standby of then), and when (Unix time, milliseconds)."""

    target: NodeName | None
    at_ms: int

    __pydantic_config__ = ConfigDict(extra="forbid")
