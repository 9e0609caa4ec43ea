"""Evidence that ties a server crash to a backend. The agent publishes it in the DCS for the proxies."""

from __future__ import annotations

from dataclasses import dataclass

from pydantic import TypeAdapter, ValidationError

from holdfast.model.errors import StoredStateError


@dataclass(frozen=True, slots=True)
class BackendEvidence:
    """The reason to attribute a crash to one backend."""

    pid: int
    rule: str
    """A key of `holdfast.admission.quarantine.RULES`."""
    detail: str
    """The observation, for the operator. It contains no statement text."""
    fingerprint: str | None = None
    """The statement of a crashed parallel worker, whose process ID no proxy knows."""


@dataclass(frozen=True, slots=True)
class CrashReport:
    """One crash of the server on ``node``. ``id`` lets several proxies count the crash once."""

    id: str
    node: str
    backend: BackendEvidence

    def to_json(self) -> bytes:
        """Serialize the report for the DCS."""
        return _ADAPTER.dump_json(self)

    @classmethod
    def from_json(cls, raw: bytes) -> CrashReport:
        """Parse a stored report; raise RegisterError if it is malformed."""
        try:
            return _ADAPTER.validate_json(raw)
        except ValidationError as error:
            raise StoredStateError(f"could not read crash report: {error.errors()[0]['msg']}") from error


_ADAPTER = TypeAdapter(CrashReport)
