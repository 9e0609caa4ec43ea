"""What is kept about nodes that are cut off: by their own agent on its disk, by the leader in the store."""

from __future__ import annotations

from dataclasses import dataclass

from pydantic import TypeAdapter, ValidationError

from holdfast.model.errors import StoredStateError


@dataclass(frozen=True, slots=True)
class NetworkFenceRecord:
    """A node for which a leader runs its command. ``epoch``: the one in which it was lost; ``ran``: the command has."""

    node: str
    epoch: int
    command_ran: bool = False

    def to_json(self) -> bytes:
        """The stored form."""
        return _NETWORK_FENCE_RECORD.dump_json(self)

    @classmethod
    def from_json(cls, raw: bytes) -> NetworkFenceRecord:
        """Read the stored form; raises RegisterError."""
        try:
            return _NETWORK_FENCE_RECORD.validate_json(raw)
        except ValidationError as error:
            raise StoredStateError(f"the record of a node that is cut off cannot be read: {error}") from error


@dataclass(frozen=True, slots=True)
class IsolationRecord:
    """What an agent writes down before it cuts its own node off, for whoever is the agent later.

    ``measures``: what it may have done, by name, so that it is undone also if the settings say otherwise by then.
    """

    epoch: int
    measures: tuple[str, ...]

    def to_json(self) -> bytes:
        """The stored form."""
        return _ISOLATION_RECORD.dump_json(self)

    @classmethod
    def from_json(cls, raw: bytes) -> IsolationRecord:
        """Read the stored form; raises RegisterError."""
        try:
            return _ISOLATION_RECORD.validate_json(raw)
        except ValidationError as error:
            raise StoredStateError(f"the note of an isolation cannot be read: {error}") from error


_NETWORK_FENCE_RECORD = TypeAdapter(NetworkFenceRecord)
_ISOLATION_RECORD = TypeAdapter(IsolationRecord)
