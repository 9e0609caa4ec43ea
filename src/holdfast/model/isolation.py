"""What is kept about nodes that are cut off: by their own agent on its disk, by the leader in the store."""

from __future__ import annotations

from dataclasses import dataclass

from holdfast.model.json_record import JsonRecord


@dataclass(frozen=True, slots=True)
class NetworkFenceRecord(JsonRecord):
    """A node for which a leader runs its command. ``epoch``: the one in which it was lost; ``ran``: the command has."""

    node: str
    epoch: int
    command_ran: bool = False


@dataclass(frozen=True, slots=True)
class IsolationRecord(JsonRecord):
    """What an agent writes down before it cuts its own node off, for whoever is the agent later.

    ``measures``: what it may have done, by name, so that it is undone also if the settings say otherwise by then.
    """

    epoch: int
    measures: tuple[str, ...]
