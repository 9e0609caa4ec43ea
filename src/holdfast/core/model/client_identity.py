"""Identity of the client that issued a transaction."""

from dataclasses import dataclass
from enum import StrEnum


@dataclass(frozen=True, slots=True)
class ClientIdentity:
    """A client's login parameters and ``host:port`` address, as seen by the proxy."""

    user: str
    database: str
    application: str = ""
    address: str = ""

    @property
    def description(self) -> str:
        """Text such as ``alice@app (billing) from 10.0.0.7:51234``."""
        application_suffix = f" ({self.application})" if self.application else ""
        return f"{self.user}@{self.database}{application_suffix} from {self.address or 'an unknown address'}"


class InterruptedOutcome(StrEnum):
    """Outcome reported to a client whose server was lost during a transaction."""

    UNKNOWN = "unknown"
    ROLLED_BACK = "rolled_back"
