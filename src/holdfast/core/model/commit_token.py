"""Commit tokens: WAL messages that identify a client's transaction, used to resolve in-doubt commits."""

import json
from dataclasses import dataclass
from typing import Final

from pydantic import TypeAdapter, ValidationError

from holdfast.core.model.client_identity import ClientIdentity
from holdfast.core.model.errors import ConfigurationError, StoredStateError
from holdfast.core.model.lsn import Lsn
from holdfast.core.model.outcome import TransactionOutcome

MESSAGE_PREFIX: Final = "holdfast"
"""Prefix passed to ``pg_logical_emit_message``."""
MAX_TOKEN_QUERIES: Final = 1000
"""Limit per request to an agent."""
MAX_APP_TOKEN_LENGTH: Final = 200
_MAX_NAME_LENGTH: Final = 200
"""Limit for each client-supplied name in a message."""
MAX_MESSAGE_LENGTH: Final = 5 * 12 * _MAX_NAME_LENGTH
"""A character takes up to 12 in JSON."""


@dataclass(frozen=True, slots=True)
class TokenMessage:
    """Content of a token's WAL message."""

    token: str
    client: ClientIdentity

    def to_text(self) -> str:
        """Serialize the message as ASCII, which is valid in every encoding."""
        client = self.client
        names = (client.user, client.database, client.application, client.address)
        return json.dumps([self.token, *(name[:_MAX_NAME_LENGTH] for name in names)])

    @classmethod
    def from_text(cls, text: str) -> TokenMessage | None:
        """Parse a message; return None for other content with the same prefix, which every role can write."""
        if len(text) > MAX_MESSAGE_LENGTH:
            return None
        try:
            parsed = json.loads(text)
        except ValueError, RecursionError:
            return None
        if not isinstance(parsed, list) or len(parsed) != 5 or not all(isinstance(part, str) for part in parsed):
            return None
        names = (part[:_MAX_NAME_LENGTH].encode(errors="replace").decode() for part in parsed)  # no lone surrogates
        token, user, database, application, address = names
        return cls(token, ClientIdentity(user, database, application, address))


def parse_token(text: str) -> str:
    """Validate an application's token; raise `ConfigurationError` if it could never be found."""
    if not text:
        raise ConfigurationError(
            "TOKEN is empty: give the value that the application passed to pg_logical_emit_message"
        )
    if len(text) > MAX_APP_TOKEN_LENGTH:
        raise ConfigurationError(f"TOKEN has {len(text)} characters, but the maximum is {MAX_APP_TOKEN_LENGTH}")
    if not (text.isascii() and text.isprintable()):
        raise ConfigurationError(
            f"TOKEN {text!r} has characters that are not printable ASCII, whose encoding depends on the database"
        )
    return text


def is_app_token(text: str) -> bool:
    return 0 < len(text) <= MAX_APP_TOKEN_LENGTH and text.isascii() and text.isprintable()


@dataclass(frozen=True, slots=True)
class TokenQuery:
    """Request for the outcome of a tracked commit.

    The transaction was sent to backend ``pid`` of the primary of ``epoch`` when its WAL ended at ``after_lsn``. Zero
    means unknown for both. A token ends with ``-PID``, so that the agent can detect a wrong ``pid``.
    """

    token: str
    epoch: int
    after_lsn: Lsn
    pid: int = 0


@dataclass(frozen=True, slots=True)
class TokenResult:
    """Outcome of a tracked commit; never LOST, and IN_PROGRESS means retry. ``xid`` has 32 bits."""

    token: str
    outcome: TransactionOutcome
    rule: str
    reason: str
    xid: int | None = None


def parse_token_queries(raw: bytes) -> tuple[TokenQuery, ...]:
    """Parse a request body; raise `ConfigurationError` if it is malformed or too long."""
    try:
        parsed = _TOKEN_QUERIES.validate_json(raw)
    except ValidationError as error:
        where = ".".join(map(str, error.errors()[0]["loc"]))
        raise ConfigurationError(f"the token queries cannot be read: {where}: {error.errors()[0]['msg']}") from error
    if len(parsed) > MAX_TOKEN_QUERIES:
        raise ConfigurationError(f"{len(parsed)} token queries in one request: send at most {MAX_TOKEN_QUERIES}")
    return parsed


def serialize_token_queries(queries: tuple[TokenQuery, ...]) -> bytes:
    return _TOKEN_QUERIES.dump_json(queries)


def parse_token_results(raw: bytes) -> tuple[TokenResult, ...]:
    """Parse an agent's response; raise `StoredStateError` if it is malformed."""
    try:
        return _TOKEN_RESULTS.validate_json(raw)
    except ValidationError as error:
        raise StoredStateError(f"the token results cannot be read: {error.errors()[0]['msg']}") from error


def serialize_token_results(results: tuple[TokenResult, ...]) -> bytes:
    return _TOKEN_RESULTS.dump_json(results)


_TOKEN_QUERIES = TypeAdapter(tuple[TokenQuery, ...])
_TOKEN_RESULTS = TypeAdapter(tuple[TokenResult, ...])
