"""Evidence that ties a server crash to a backend. The agent publishes it in the DCS for the proxies."""

from dataclasses import dataclass

from holdfast.core.model.json_record import JsonRecord


@dataclass(frozen=True, slots=True)
class BackendEvidence:
    """The reason to attribute a crash to one backend."""

    pid: int
    rule: str
    """A key of `holdfast.core.quarantine_rules.RULES`."""
    detail: str
    """The observation, for the operator. It contains no statement text."""
    memory_bytes: int | None = None
    """If memory caused the crash, the private memory of this backend and of the others that were still growing."""
    is_sudden: bool = False
    """Whether this backend alone exhausted the memory, too fast for an agent to terminate another execution."""


@dataclass(frozen=True, slots=True)
class CrashReport(JsonRecord):
    """One crash of the server on ``node``. ``id`` lets several proxies count the crash once."""

    id: str
    node: str
    backend: BackendEvidence
