"""The requests that the proxy processes of a cluster send to each other."""

from typing import Final

from pydantic import BaseModel, Field

PEER_PATH: Final = "/peer"
LOOKUP_KEYS_MAX: Final = 8192
"""Cancel keys per request. Even the longest then fit into aiohttp's default body limit of 1 MiB."""

CancelKey = tuple[int, bytes]
"""The process ID and the secret of a BackendKeyData message."""


class ConnectionShortage(BaseModel, frozen=True):
    """A server's refusal of a connection. ``user`` or ``database`` is set if its CONNECTION LIMIT was the reason.

    ``held`` is the number of connections of the refused pool, or null if no busy connection is to be given up.
    """

    host: str
    port: int
    user: str | None = None
    database: str | None = None
    held: int | None = None


class PeerRequest(BaseModel, frozen=True, ser_json_bytes="base64", val_json_bytes="base64"):
    """Cancel keys to look up, a cancel request to deliver, or a request to release server connections."""

    lookup: tuple[CancelKey, ...] = Field((), max_length=LOOKUP_KEYS_MAX, repr=False)
    cancel: CancelKey | None = Field(None, repr=False)
    shortage: ConnectionShortage | None = None


class PeerReply(BaseModel, frozen=True):
    """The positions in ``lookup`` of the keys that the process has issued, and whether it has closed connections."""

    found: frozenset[int] = frozenset()
    has_released: bool = False
