"""Analysis of the changes that a completed statement makes to session state."""

from __future__ import annotations

import re
from collections.abc import Callable, Iterator, Sequence
from dataclasses import dataclass
from enum import StrEnum
from typing import Final

from holdfast.core.sql.lexer import SqlToken, Statement, TokenKind, TransactionControl, classify_control
from holdfast.core.sql.script import strip_comments


class PinReason(StrEnum):
    """Session state that cannot be moved to another connection. The values appear in client errors."""

    LISTEN = "it is listening for notifications (LISTEN)"
    TEMPORARY = "it has temporary tables"
    CURSOR = "it has WITH HOLD cursors"
    ADVISORY_LOCK = "it took session-level advisory locks"
    SETTING = "it changed a setting in a DO block, or by set_config() with unknown values"
    DATE_STYLE = "it changed DateStyle, and the server has not reported the result"
    UNNAMED_SETTING = "it may have changed the random seed, or a setting that is computed or too long to restore"
    PRIVILEGED_SETTING = "a function changed a setting that requires privileges"
    PREPARED = "it has statements that were prepared by a function"
    UNVERIFIED = "it ran code that may have changed its role, settings or locks, and this could not be verified"


class EffectKind(StrEnum):
    """The type of a change to session state."""

    SET = "set"
    RESET = "reset"
    RESET_ALL = "reset all"
    PIN = "pin"
    UNPIN = "unpin"
    PREPARE = "prepare"
    DEALLOCATE = "deallocate"
    DEALLOCATE_ALL = "deallocate all"
    DISCARD_ALL = "discard all"


TRANSACTIONAL: Final = frozenset(
    (EffectKind.SET, EffectKind.RESET, EffectKind.RESET_ALL, EffectKind.PIN, EffectKind.UNPIN)
)
"""Effects that a rollback undoes, except for advisory locks."""


@dataclass(frozen=True, slots=True)
class SessionEffect:
    """A change of session state. `key` names the setting, statement, cursor or channel; `sql` replays it."""

    kind: EffectKind
    key: str = ""
    sql: str = ""
    pin: PinReason | None = None

    @property
    def is_transactional(self) -> bool:
        return self.kind in TRANSACTIONAL and self.pin is not PinReason.ADVISORY_LOCK


_KEYS: Final = {
    "session_authorization": "session authorization",
    "sort_mem": "work_mem",
    "vacuum_mem": "maintenance_work_mem",
}
"""Keys of the parameters that have a second name."""
_KEYS_BY_KEYWORD: Final = {
    ("time", "zone"): "timezone",
    ("xml", "option"): "xmloption",
}
_TRANSACTION_MODES: Final = {
    ("level", "serializable"): ("default_transaction_isolation", "serializable"),
    ("repeatable", "read"): ("default_transaction_isolation", "repeatable read"),
    ("read", "committed"): ("default_transaction_isolation", "read committed"),
    ("read", "uncommitted"): ("default_transaction_isolation", "read uncommitted"),
    ("read", "only"): ("default_transaction_read_only", "on"),
    ("read", "write"): ("default_transaction_read_only", "off"),
}


def _analyze_set(statement: Statement) -> list[SessionEffect]:
    first = 2 if _get_keyword(statement, 1) == "session" else 1
    word = _get_keyword(statement, first)
    if word in ("local", "transaction", "constraints"):
        return []
    if word == "characteristics":
        return list(_set_characteristics(statement))
    if word == "session" and statement.word(first + 1) == "authorization":
        word = "authorization"
    special = {"authorization": "session authorization", "schema": "search_path", "names": "client_encoding"}
    key = (
        special.get(word)
        or _KEYS_BY_KEYWORD.get((word, statement.word(first + 1)))
        or _read_dotted_name(statement, first)
    )
    if key == "seed":  # replaying it would restart the random sequence
        return [SessionEffect(EffectKind.PIN, pin=PinReason.UNNAMED_SETTING)]
    if statement.has_word("from") or _depends_on_settings(statement.text):
        # The pin makes the proxy ask the server for the value.
        return [
            SessionEffect(EffectKind.SET, key, statement.text),
            SessionEffect(EffectKind.PIN, pin=PinReason.SETTING),
        ]
    is_default = statement.word(len(statement.tokens) - 1) == "default" and word not in ("role", "authorization")
    return [SessionEffect(EffectKind.RESET, key) if is_default else SessionEffect(EffectKind.SET, key, statement.text)]


def _depends_on_settings(text: str) -> bool:
    """Return whether a SET command may yield another value when it is replayed with other settings.

    Literals depend on ``standard_conforming_strings`` and ``client_encoding``.
    """
    return "\\" in text or not text.isascii()


def _set_characteristics(statement: Statement) -> Iterator[SessionEffect]:
    """Translate SET SESSION CHARACTERISTICS to the parameters that it sets, so that RESET finds them."""
    for index in range(1, len(statement.tokens)):
        before = statement.word(index - 1)
        word = statement.word(index)
        mode = _TRANSACTION_MODES.get((before, word))
        if word == "deferrable":
            mode = ("default_transaction_deferrable", "off" if before == "not" else "on")
        if mode is not None:
            yield SessionEffect(EffectKind.SET, mode[0], f"SET {mode[0]} = '{mode[1]}'")


def _get_keyword(statement: Statement, index: int) -> str:
    """Return the word at ``index``, or an empty string if it is the prefix of a name such as ``session.user_id``."""
    is_prefix = index + 1 < len(statement.tokens) and statement.tokens[index + 1] == (TokenKind.SYMBOL, ".")
    return "" if is_prefix else statement.word(index)


def _read_dotted_name(statement: Statement, index: int) -> str:
    name = statement.name(index).lower()
    while index + 1 < len(statement.tokens) and statement.tokens[index + 1] == (TokenKind.SYMBOL, "."):
        index += 2
        name += "." + statement.name(index).lower()
    return _KEYS.get(name, name)


def _analyze_reset(statement: Statement) -> list[SessionEffect]:
    word = _get_keyword(statement, 1)
    if word == "all":
        return [SessionEffect(EffectKind.RESET_ALL)]
    if word == "session":
        return [SessionEffect(EffectKind.RESET, "session authorization"), SessionEffect(EffectKind.RESET, "role")]
    return [SessionEffect(EffectKind.RESET, "timezone" if word == "time" else _read_dotted_name(statement, 1))]


def _analyze_listen(statement: Statement) -> list[SessionEffect]:
    return [SessionEffect(EffectKind.PIN, pin=PinReason.LISTEN)]


def _analyze_unlisten(statement: Statement) -> list[SessionEffect]:
    is_all = statement.tokens[-1] == (TokenKind.SYMBOL, "*")
    return [SessionEffect(EffectKind.UNPIN, "" if is_all else statement.name(1), pin=PinReason.LISTEN)]


def _analyze_create(statement: Statement) -> list[SessionEffect]:
    words = [statement.word(i) for i in range(1, 6)]
    temporary = "temp" in words or "temporary" in words or any(map(_is_temp_schema, statement.tokens))
    keywords = [token.text for token in statement.tokens if token.kind is TokenKind.WORD]
    drops_on_commit = any(keywords[i : i + 3] == ["on", "commit", "drop"] for i in range(len(keywords)))
    return [SessionEffect(EffectKind.PIN, pin=PinReason.TEMPORARY)] if temporary and not drops_on_commit else []


def _is_temp_schema(token: SqlToken) -> bool:
    return token.kind in (TokenKind.WORD, TokenKind.QUOTED) and token.text.startswith("pg_temp")


def _creates_temp_table(into: Sequence[SqlToken]) -> bool:
    """Return whether the tokens after INTO or CREATE name a temporary table: `LOCAL TEMP TABLE t`, `pg_temp.t`."""
    words = [token.text for token in into[:3] if token.kind is TokenKind.WORD]
    return "temp" in words[:2] or "temporary" in words[:2] or any(map(_is_temp_schema, into[:3]))


_TEMPORARY: Final = re.compile(rb"(?<![a-z0-9_$])temp(?:orary)?(?![a-z0-9_$])|pg_temp")


def mentions_temp(lowered: bytes) -> bool:
    """Return whether lower-case SQL contains TEMP, TEMPORARY or `pg_temp`."""
    return b"temp" in lowered and _TEMPORARY.search(lowered) is not None


_EXECUTE: Final = re.compile(rb"(?<![a-z0-9_$])execute(?![a-z0-9_$])")


def mentions_execute(lowered: bytes) -> bool:
    """Return whether lower-case SQL contains EXECUTE, whose effects are not visible in the text."""
    return b"execute" in lowered and _EXECUTE.search(lowered) is not None


_OPEN_PARENTHESIS: Final = SqlToken(TokenKind.SYMBOL, "(")
_SESSION_LOCK: Final = re.compile(r"pg_(?:try_)?advisory_lock", re.IGNORECASE)

_SET_COMMAND: Final = re.compile(
    r"(?:\A|[;']|\b(?:begin|then|else|loop)\b)\s*set\s(?!\s*(?:local|transaction|constraints)\b)|set_config",
    re.IGNORECASE,
)
"""A SET command, including in dynamic SQL, but not the SET clause of an UPDATE."""


def _analyze_do(statement: Statement) -> list[SessionEffect]:
    """Analyze the text of a DO block. Functions that it calls are not considered."""
    bodies = (token.text.encode("latin-1") for token in statement.tokens if token.kind is TokenKind.STRING)
    texts = [strip_comments(body).decode("latin-1") for body in bodies]
    effects: list[SessionEffect] = []
    if any(_SESSION_LOCK.search(text) for text in texts):
        effects.append(SessionEffect(EffectKind.PIN, pin=PinReason.ADVISORY_LOCK))
    if any(mentions_temp(text.lower().encode("latin-1")) for text in texts):
        effects.append(SessionEffect(EffectKind.PIN, pin=PinReason.TEMPORARY))
    if any(_SET_COMMAND.search(text) for text in texts):
        effects.append(SessionEffect(EffectKind.PIN, pin=PinReason.SETTING))
    return effects


def _analyze_select(statement: Statement, values: Sequence[bytes | None] = ()) -> list[SessionEffect]:
    effects: list[SessionEffect] = []
    is_explain_analyze = statement.word(0) == "explain" and statement.has_word("analyze", "analyse")
    for index, token in enumerate(statement.tokens[:-1]):
        if token.kind not in (TokenKind.WORD, TokenKind.QUOTED) or statement.tokens[index + 1] != _OPEN_PARENTHESIS:
            is_create = is_explain_analyze and token == (TokenKind.WORD, "create")
            creates_table = is_create or token == (TokenKind.WORD, "into")
            if creates_table and _creates_temp_table(statement.tokens[index + 1 : index + 4]):
                effects.append(SessionEffect(EffectKind.PIN, pin=PinReason.TEMPORARY))
            continue
        if token.text == "set_config":
            effect = _analyze_set_config(statement.tokens[index + 2 :], values)
            if effect.sql and statement.has_uncertain_strings:
                effect = SessionEffect(EffectKind.PIN, pin=PinReason.SETTING)
            effects.append(effect)
            if not effects[-1].sql.isascii():  # the replayed value would depend on client_encoding
                effects.append(SessionEffect(EffectKind.PIN, pin=PinReason.SETTING))
        elif token.text == "pg_advisory_unlock_all":
            effects.append(SessionEffect(EffectKind.UNPIN, pin=PinReason.ADVISORY_LOCK))
        elif token.text.startswith(("pg_advisory_lock", "pg_try_advisory_lock")):
            effects.append(SessionEffect(EffectKind.PIN, pin=PinReason.ADVISORY_LOCK))
    return [effect for effect in effects if effect.key or effect.pin]


def _analyze_set_config(tokens: Sequence[SqlToken], values: Sequence[bytes | None]) -> SessionEffect:
    """Analyze a `set_config()` call. Only `set_config('name', 'value' or $n, false)` can be replayed."""
    arguments: list[list[SqlToken]] = [[]]
    depth = 0
    for token in tokens:
        if token.kind is TokenKind.SYMBOL:
            depth += (token.text in ("(", "[")) - (token.text in (")", "]"))
        if depth < 0:
            break
        if not depth and token == (TokenKind.SYMBOL, ","):
            arguments.append([])
        else:
            arguments[-1].append(token)
    unknown = SessionEffect(EffectKind.PIN, pin=PinReason.SETTING)
    if len(arguments) != 3:
        return unknown
    is_local = arguments[2][0].text if len(arguments[2]) == 1 else "?"
    if is_local in ("true", "t", "on", "1"):
        return SessionEffect(EffectKind.RESET)
    name, value = (_read_literal(argument, values) for argument in arguments[:2])
    if name is None or value is None or is_local not in ("false", "f", "off", "0"):
        return unknown
    quoted = [part.replace("\\", "\\\\").replace("'", "''") for part in (name, value)]
    text = f"select pg_catalog.set_config(E'{quoted[0]}', E'{quoted[1]}', false)"
    return SessionEffect(EffectKind.SET, _KEYS.get(name.lower(), name.lower()), text)


def _read_literal(argument: Sequence[SqlToken], values: Sequence[bytes | None]) -> str | None:
    literals = [token for token in argument if token.kind in (TokenKind.STRING, TokenKind.PARAMETER)]
    casts = {token.text for token in argument if token not in literals}
    if len(literals) != 1 or not casts <= {":", "text"}:
        return None
    if literals[0].kind is TokenKind.STRING:
        return literals[0].text
    index = int(literals[0].text[1:]) - 1
    value = values[index] if 0 <= index < len(values) else None
    return None if value is None else value.decode("latin-1")


def _analyze_declare(statement: Statement) -> list[SessionEffect]:
    words = [token.text for token in statement.tokens if token.kind is TokenKind.WORD]
    is_holdable = any(words[i : i + 2] == ["with", "hold"] for i in range(len(words)))
    return [SessionEffect(EffectKind.PIN, statement.name(1), pin=PinReason.CURSOR)] if is_holdable else []


def _analyze_close(statement: Statement) -> list[SessionEffect]:
    is_all = statement.word(1) == "all"
    return [SessionEffect(EffectKind.UNPIN, "" if is_all else statement.name(1), pin=PinReason.CURSOR)]


def _analyze_prepare(statement: Statement) -> list[SessionEffect]:
    if classify_control(statement) is TransactionControl.COMMIT:
        return []
    return [SessionEffect(EffectKind.PREPARE, statement.name(1), statement.text)]


def get_prepared_body(statement: Statement) -> Statement:
    """Return the statement inside a PREPARE. Any other statement is returned unchanged."""
    if statement.word(0) != "prepare":
        return statement
    return statement.get_part_after(b"as")


def _analyze_deallocate(statement: Statement) -> list[SessionEffect]:
    index = 2 if statement.word(1) == "prepare" else 1
    if statement.word(index) == "all":
        return [SessionEffect(EffectKind.DEALLOCATE_ALL)]
    return [SessionEffect(EffectKind.DEALLOCATE, statement.name(index))]


def _analyze_discard(statement: Statement) -> list[SessionEffect]:
    word = statement.word(1)
    if word == "all":
        return [SessionEffect(EffectKind.DISCARD_ALL)]
    return [SessionEffect(EffectKind.UNPIN, pin=PinReason.TEMPORARY)] if word in ("temp", "temporary") else []


def _analyze_load(statement: Statement) -> list[SessionEffect]:
    return [SessionEffect(EffectKind.SET, statement.text, statement.text)]


_ANALYZERS: Final[dict[str, Callable[[Statement], list[SessionEffect]]]] = {
    "set": _analyze_set,
    "reset": _analyze_reset,
    "listen": _analyze_listen,
    "unlisten": _analyze_unlisten,
    "create": _analyze_create,
    "declare": _analyze_declare,
    "close": _analyze_close,
    "prepare": _analyze_prepare,
    "deallocate": _analyze_deallocate,
    "discard": _analyze_discard,
    "do": _analyze_do,
    "load": _analyze_load,
}
_NEEDS_TOKENS: Final = re.compile(rb"temp|set_config|advisory|u&")
"""Text without which `_analyze_select` and `_analyze_create` find nothing."""
PLAIN_TAGS: Final = (b"SELECT", b"INSERT", b"UPDATE", b"DELETE", b"MERGE", b"COPY", b"BEGIN", b"EXPLAIN", b"CALL")


def may_have_effect(tag: bytes, sql: bytes) -> bool:
    """Return False for most statements that change no session state, using only the command tag and keywords."""
    if not tag.startswith(PLAIN_TAGS):
        return True
    lowered = sql.lower()
    if b'u&"' in lowered:
        return True
    return b"set_config" in lowered or b"advisory" in lowered or mentions_execute(lowered) or mentions_temp(lowered)


def find_effects(statement: Statement, values: Sequence[bytes | None] = ()) -> list[SessionEffect]:
    """Return the effects of a completed statement. `values` are its bound parameters."""
    analyzer = _ANALYZERS.get(statement.head[0].decode("latin-1"))
    if analyzer in (None, _analyze_create) and not _NEEDS_TOKENS.search(statement.sql.lower()):
        return []
    return analyzer(statement) if analyzer is not None else _analyze_select(statement, values)
