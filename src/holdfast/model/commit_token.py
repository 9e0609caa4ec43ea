"""Tokens in the log: which transaction of a client a commit in the log belongs to, whatever the client still knows."""

from __future__ import annotations

import json
from dataclasses import dataclass
from typing import Final

from pydantic import TypeAdapter, ValidationError

from holdfast.model.client_identity import ClientIdentity
from holdfast.model.errors import ConfigurationError, StoredStateError
from holdfast.model.lsn import Lsn
from holdfast.model.outcome import TransactionOutcome

MESSAGE_PREFIX: Final = "holdfast"
"""Of the logical messages (PostgreSQL manual, ``pg_logical_emit_message``)."""
MAX_TOKEN_QUERIES: Final = 1000
"""That an agent takes at once."""
MAX_APP_TOKEN_LENGTH: Final = 200
"""Characters of a token that an application gives."""
_MAX_NAME_LENGTH: Final = 200
"""Of each name in a mark: a client may call itself anything."""


@dataclass(frozen=True, slots=True)
class TokenMessage:
    """What a transaction has in its log: the token, and whose the transaction is."""

    token: str
    client: ClientIdentity

    def to_text(self) -> str:
        """The content of the message: ASCII, whatever encoding the session has."""
        client = self.client
        names = (client.user, client.database, client.application, client.address)
        return json.dumps([self.token, *(name[:_MAX_NAME_LENGTH] for name in names)])

    @classmethod
    def from_text(cls, text: str) -> TokenMessage | None:
        """Read that; None for what somebody else has written under the same prefix."""
        try:
            parsed = json.loads(text)
        except ValueError:
            return None
        if not isinstance(parsed, list) or len(parsed) != 5 or not all(isinstance(part, str) for part in parsed):
            return None
        token, user, database, application, address = parsed
        return cls(token, ClientIdentity(user, database, application, address))


def parse_token(text: str) -> str:
    """A token that an application gives; raises ConfigurationError, which names the fix."""
    if not text:
        raise ConfigurationError("TOKEN is empty: give what the application passed to pg_logical_emit_message")
    if len(text) > MAX_APP_TOKEN_LENGTH:
        raise ConfigurationError(
            f"TOKEN has {len(text)} characters, and a token at most {MAX_APP_TOKEN_LENGTH}: a longer one is never found"
        )
    if not (text.isascii() and text.isprintable()):
        raise ConfigurationError(
            f"TOKEN {text!r} has characters that are not printable ASCII, which is never found: databases differ in "
            "how they encode them"
        )
    return text


def is_app_token(text: str) -> bool:
    """Whether the content of a message can be a token that an application gave."""
    return 0 < len(text) <= MAX_APP_TOKEN_LENGTH and text.isascii() and text.isprintable()


@dataclass(frozen=True, slots=True)
class TokenQuery:
    """What became of the transaction that was to carry a token.

    It was sent to the primary of ``epoch`` when that had written its log up to ``after`` (0/0: not known), in the
    session of server process ``pid`` (0: not known).
    """

    token: str
    epoch: int
    after_lsn: Lsn
    pid: int = 0


@dataclass(frozen=True, slots=True)
class TokenResult:
    """``outcome`` is COMMITTED, ABORTED, IN_PROGRESS (ask again) or UNKNOWN; ``xid`` (32 bits) if the log has it."""

    token: str
    outcome: TransactionOutcome
    rule: str
    reason: str
    xid: int | None = None


def parse_token_queries(raw: bytes) -> tuple[TokenQuery, ...]:
    """Read a list of questions; raises ConfigurationError."""
    try:
        parsed = _TOKEN_QUERIES.validate_json(raw)
    except ValidationError as error:
        where = ".".join(map(str, error.errors()[0]["loc"]))
        raise ConfigurationError(f"the questions cannot be read: {where}: {error.errors()[0]['msg']}") from error
    if len(parsed) > MAX_TOKEN_QUERIES:
        raise ConfigurationError(f"{len(parsed)} questions at once: ask at most {MAX_TOKEN_QUERIES}")
    return parsed


def serialize_token_queries(queries: tuple[TokenQuery, ...]) -> bytes:
    """Their form as JSON."""
    return _TOKEN_QUERIES.dump_json(queries)


def parse_token_results(raw: bytes) -> tuple[TokenResult, ...]:
    """Read the answers of an agent; raises RegisterError."""
    try:
        return _TOKEN_RESULTS.validate_json(raw)
    except ValidationError as error:
        raise StoredStateError(f"answers about tokens cannot be read: {error.errors()[0]['msg']}") from error


def serialize_token_results(results: tuple[TokenResult, ...]) -> bytes:
    """Their form as JSON."""
    return _TOKEN_RESULTS.dump_json(results)


_TOKEN_QUERIES = TypeAdapter(tuple[TokenQuery, ...])
_TOKEN_RESULTS = TypeAdapter(tuple[TokenResult, ...])
