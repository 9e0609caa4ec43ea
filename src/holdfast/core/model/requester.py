"""Identity of the sender of an operator request, and related HTTP headers."""

from dataclasses import dataclass
from typing import Final

USER_HEADER: Final = "X-Holdfast-User"

ORIGIN_HEADER: Final = "X-Holdfast-From"
"""Origin of the operator's SSH session."""

EPOCH_HEADER: Final = "X-Holdfast-Epoch"
"""The epoch for which the operator has confirmed a request. In any other epoch, the request is refused."""

CLOCK_HEADER: Final = "X-Holdfast-Clock"
"""The agent's hybrid logical clock, in responses."""


@dataclass(frozen=True, slots=True)
class Requester:
    """Sender of a request. ``user`` and ``origin`` are self-reported; the token only authorizes the request."""

    user: str
    address: str
    origin: str | None = None
    certificate_name: str | None = None
    """The common name of the sender's verified client certificate."""

    @property
    def author(self) -> str:
        return self.user if self.certificate_name is None else f"{self.certificate_name} (certificate; {self.user})"

    @property
    def detail(self) -> dict[str, str]:
        """Fields for the audit event."""
        origin_detail = {} if self.origin is None else {"origin": self.origin}
        return {"author": self.author, "address": self.address, **origin_detail}
