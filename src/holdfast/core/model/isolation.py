"""Records of isolated nodes."""

from dataclasses import dataclass

from holdfast.core.model.json_record import JsonRecord


@dataclass(frozen=True, slots=True)
class NetworkFenceRecord(JsonRecord):
    """DCS record of a node that the primary isolates with ``isolation.command``, last written in ``epoch``.

    It is kept after the isolation has been ``lifted``, so that the same failover does not cause another one.
    """

    node: str
    epoch: int
    command_ran: bool = False
    lifted: bool = False


@dataclass(frozen=True, slots=True)
class IsolationRecord(JsonRecord):
    """File that an agent writes before it isolates its own node.

    ``measures`` lists what may have been applied, so that it is undone even after a restart with other settings.
    """

    epoch: int
    measures: tuple[str, ...]


@dataclass(frozen=True, slots=True)
class FencingRecord(JsonRecord):
    """DCS record of ``fencing.command`` against one node, for the failovers up to ``epoch``."""

    epoch: int
    runner: str | None = None
    """The voter that started the failover, while it runs the command."""
    is_settled: bool = False
    """True if the command has succeeded or is not needed."""
