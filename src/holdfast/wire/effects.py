"""What a completed statement leaves behind in its session: the rules, one function each."""

from __future__ import annotations

import re
from collections.abc import Callable, Iterator, Sequence
from dataclasses import dataclass, replace
from enum import StrEnum
from typing import Final

from holdfast.wire.script import code_of
from holdfast.wire.sql import LONG_BYTES, Kind, Statement, Token


class Pin(StrEnum):
    """What a session can hold that cannot be moved to another server; the value is what its owner is told."""

    LISTEN = "it listens for notifications (LISTEN)"
    TEMPORARY = "it has temporary tables"
    CURSOR = "it has cursors WITH HOLD"
    ADVISORY_LOCK = "it took session-level advisory locks"
    SETTING = "it changed a setting in a DO block, or by set_config() with values that are not known"
    UNNAMED_SETTING = "it ran code that may have changed the random seed or a setting whose name is computed"
    PRIVILEGED_SETTING = "a function changed a setting that requires privileges"
    PREPARED = "it has statements that a function prepared"
    UNVERIFIED = "it ran code that may have changed its role, settings or locks, and the server could not be asked"


class Verb(StrEnum):
    """What happens to the session's state."""

    SET = "set"
    RESET = "reset"
    RESET_ALL = "reset all"
    PIN = "pin"
    UNPIN = "unpin"
    PREPARE = "prepare"
    DEALLOCATE = "deallocate"
    DEALLOCATE_ALL = "deallocate all"
    DISCARD_ALL = "discard all"


TRANSACTIONAL: Final = frozenset((Verb.SET, Verb.RESET, Verb.RESET_ALL, Verb.PIN, Verb.UNPIN))
"""Undone by a rollback. (Advisory locks and prepared statements are not.)"""


@dataclass(frozen=True, slots=True)
class Effect:
    """One change. ``key`` is a setting's, statement's or cursor's name, ``sql`` what brings it about again."""

    verb: Verb
    key: str = ""
    sql: str = ""
    pin: Pin | None = None

    @property
    def is_transactional(self) -> bool:
        """Whether a rollback undoes it."""
        return self.verb in TRANSACTIONAL and self.pin is not Pin.ADVISORY_LOCK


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


def _set(statement: Statement) -> list[Effect]:
    first = 2 if _get_keyword(statement, 1) == "session" else 1
    word = _get_keyword(statement, first)
    if word in ("local", "transaction", "constraints"):
        return []
    if word == "characteristics":
        return list(_set_characteristics(statement))
    if word == "session" and statement.word(first + 1) == "authorization":
        word = "authorization"
    special = {"authorization": "session authorization", "schema": "search_path", "names": "client_encoding"}
    key = special.get(word) or _KEYS_BY_KEYWORD.get((word, statement.word(first + 1))) or _dotted_name(statement, first)
    if key == "seed":  # to replay it would restart the sequence of random numbers
        return [Effect(Verb.PIN, pin=Pin.UNNAMED_SETTING)]
    if statement.has_word("from") or _depends_on_settings(key, statement.text):
        # The pin makes the proxy ask the server for the value.
        return [Effect(Verb.SET, key, statement.text), Effect(Verb.PIN, pin=Pin.SETTING)]
    is_default = statement.word(len(statement.tokens) - 1) == "default" and word not in ("role", "authorization")
    return [Effect(Verb.RESET, key) if is_default else Effect(Verb.SET, key, statement.text)]


def _depends_on_settings(key: str, text: str) -> bool:
    """Return whether a SET command may yield another value when it is replayed with other settings.

    ``DateStyle`` keeps the part that is not given. Literals depend on ``standard_conforming_strings`` and
    ``client_encoding``.
    """
    return key == "datestyle" or "\\" in text or not text.isascii()


def _set_characteristics(statement: Statement) -> Iterator[Effect]:
    """Translate SET SESSION CHARACTERISTICS to the parameters that it sets, so that RESET finds them."""
    for index in range(1, len(statement.tokens)):
        before, word = statement.word(index - 1), statement.word(index)
        mode = _TRANSACTION_MODES.get((before, word))
        if word == "deferrable":
            mode = ("default_transaction_deferrable", "off" if before == "not" else "on")
        if mode is not None:
            yield Effect(Verb.SET, mode[0], f"SET {mode[0]} = '{mode[1]}'")


def _get_keyword(statement: Statement, index: int) -> str:
    """Return the word at ``index``, or an empty string if it is the prefix of a name such as ``session.user_id``."""
    is_prefix = index + 1 < len(statement.tokens) and statement.tokens[index + 1] == (Kind.SIGN, ".")
    return "" if is_prefix else statement.word(index)


def _dotted_name(statement: Statement, index: int) -> str:
    name = statement.name(index).lower()
    while index + 1 < len(statement.tokens) and statement.tokens[index + 1] == (Kind.SIGN, "."):
        index += 2
        name += "." + statement.name(index).lower()
    return _KEYS.get(name, name)


def _reset(statement: Statement) -> list[Effect]:
    word = _get_keyword(statement, 1)
    if word == "all":
        return [Effect(Verb.RESET_ALL)]
    if word == "session":
        return [Effect(Verb.RESET, "session authorization"), Effect(Verb.RESET, "role")]
    return [Effect(Verb.RESET, "timezone" if word == "time" else _dotted_name(statement, 1))]


def _listen(statement: Statement) -> list[Effect]:
    return [Effect(Verb.PIN, pin=Pin.LISTEN)]


def _unlisten(statement: Statement) -> list[Effect]:
    everything = statement.tokens[-1] == (Kind.SIGN, "*")
    return [Effect(Verb.UNPIN, pin=Pin.LISTEN)] if everything else []


def _create(statement: Statement) -> list[Effect]:
    words = [statement.word(i) for i in range(1, 6)]
    temporary = "temp" in words or "temporary" in words or any(map(_names_temporary, statement.tokens))
    ends = [token.text for token in statement.tokens if token.kind is Kind.WORD]
    dropped = any(ends[i : i + 3] == ["on", "commit", "drop"] for i in range(len(ends)))
    return [Effect(Verb.PIN, pin=Pin.TEMPORARY)] if temporary and not dropped else []


def _names_temporary(token: Token) -> bool:
    return token.kind in (Kind.WORD, Kind.QUOTED) and token.text.startswith("pg_temp")


def _makes_temporary(into: Sequence[Token]) -> bool:
    """Whether what follows INTO or CREATE is a temporary table to be made: ``LOCAL TEMP TABLE t``, ``pg_temp.t``."""
    words = [token.text for token in into[:3] if token.kind is Kind.WORD]
    return "temp" in words[:2] or "temporary" in words[:2] or any(map(_names_temporary, into[:3]))


_TEMPORARY: Final = re.compile(rb"(?<![a-z0-9_$])temp(?:orary)?(?![a-z0-9_$])|pg_temp")


def names_temporary(lowered: bytes) -> bool:
    """Whether a text in lower case has the word TEMP or TEMPORARY in it, or the schema of temporary things."""
    return b"temp" in lowered and _TEMPORARY.search(lowered) is not None


_EXECUTE: Final = re.compile(rb"(?<![a-z0-9_$])execute(?![a-z0-9_$])")


def executes(lowered: bytes) -> bool:
    """Whether a text in lower case has the word EXECUTE in it: what it does is not there to be read."""
    return b"execute" in lowered and _EXECUTE.search(lowered) is not None


_SESSION_LOCK: Final = re.compile(r"pg_(?:try_)?advisory_lock", re.IGNORECASE)

_SETS: Final = re.compile(
    r"(?:\A|[;']|\b(?:begin|then|else|loop)\b)\s*set\s(?!\s*(?:local|transaction|constraints)\b)|set_config",
    re.IGNORECASE,
)
"""A SET where a statement begins, also one that is executed as a text: that of an UPDATE is elsewhere."""


def _do(statement: Statement) -> list[Effect]:
    """What the text of the block shows; what functions do that it calls is not seen."""
    texts = [token.text for token in statement.tokens if token.kind is Kind.STRING]
    effects: list[Effect] = []
    if any(_SESSION_LOCK.search(text) for text in texts):
        effects.append(Effect(Verb.PIN, pin=Pin.ADVISORY_LOCK))
    if any(names_temporary(text.lower().encode("latin-1")) for text in texts):
        effects.append(Effect(Verb.PIN, pin=Pin.TEMPORARY))
    if any(_SETS.search(text) for text in texts):
        effects.append(Effect(Verb.PIN, pin=Pin.SETTING))
    return effects


def _select(statement: Statement, values: Sequence[bytes | None] = ()) -> list[Effect]:
    effects: list[Effect] = []
    explains = statement.word(0) == "explain" and statement.has_word("analyze", "analyse")
    for index, token in enumerate(statement.tokens[:-1]):
        if token.kind not in (Kind.WORD, Kind.QUOTED) or statement.tokens[index + 1] != (Kind.SIGN, "("):
            is_made = token == (Kind.WORD, "into") or (token == (Kind.WORD, "create") and explains)
            if is_made and _makes_temporary(statement.tokens[index + 1 : index + 4]):
                effects.append(Effect(Verb.PIN, pin=Pin.TEMPORARY))
            continue
        if token.text == "set_config":
            effects.append(_set_config(statement.tokens[index + 2 :], values))
            if not effects[-1].sql.isascii():  # the replayed value would depend on client_encoding
                effects.append(Effect(Verb.PIN, pin=Pin.SETTING))
        elif token.text == "pg_advisory_unlock_all":
            effects.append(Effect(Verb.UNPIN, pin=Pin.ADVISORY_LOCK))
        elif token.text.startswith(("pg_advisory_lock", "pg_try_advisory_lock")):
            effects.append(Effect(Verb.PIN, pin=Pin.ADVISORY_LOCK))
    return [effect for effect in effects if effect.key or effect.pin]


def _set_config(tokens: Sequence[Token], values: Sequence[bytes | None]) -> Effect:
    """``set_config('name', 'value' or $n, false)``; anything less plain cannot be replayed."""
    arguments: list[list[Token]] = [[]]
    for token in tokens:
        if token == (Kind.SIGN, ")"):
            break
        if token == (Kind.SIGN, ","):
            arguments.append([])
        else:
            arguments[-1].append(token)
    unknown = Effect(Verb.PIN, pin=Pin.SETTING)
    if len(arguments) != 3:
        return unknown
    is_local = arguments[2][0].text if len(arguments[2]) == 1 else "?"
    if is_local in ("true", "t", "on", "1"):
        return Effect(Verb.RESET)
    name, value = (_literal(argument, values) for argument in arguments[:2])
    if name is None or value is None or is_local not in ("false", "f", "off", "0"):
        return unknown
    quoted = [part.replace("\\", "\\\\").replace("'", "''") for part in (name, value)]
    text = f"select pg_catalog.set_config(E'{quoted[0]}', E'{quoted[1]}', false)"
    return Effect(Verb.SET, _KEYS.get(name.lower(), name.lower()), text)


def _literal(argument: Sequence[Token], values: Sequence[bytes | None]) -> str | None:
    plain = [token for token in argument if token.kind in (Kind.STRING, Kind.PARAMETER)]
    casts = {token.text for token in argument if token not in plain}
    if len(plain) != 1 or not casts <= {":", "text"}:
        return None
    if plain[0].kind is Kind.STRING:
        return plain[0].text
    index = int(plain[0].text[1:]) - 1
    value = values[index] if 0 <= index < len(values) else None
    return None if value is None else value.decode("latin-1")


def _declare(statement: Statement) -> list[Effect]:
    words = [token.text for token in statement.tokens if token.kind is Kind.WORD]
    held = any(words[i : i + 2] == ["with", "hold"] for i in range(len(words)))
    return [Effect(Verb.PIN, statement.name(1), pin=Pin.CURSOR)] if held else []


def _close(statement: Statement) -> list[Effect]:
    everything = statement.word(1) == "all"
    return [Effect(Verb.UNPIN, "" if everything else statement.name(1), pin=Pin.CURSOR)]


def _prepare(statement: Statement) -> list[Effect]:
    if statement.word(1) == "transaction":
        return []
    return [Effect(Verb.PREPARE, statement.name(1), statement.text)]


def body_of(statement: Statement) -> Statement:
    """What a PREPARE prepares; any other statement is itself."""
    if statement.word(0) != "prepare":
        return statement
    begin = next((i for i, token in enumerate(statement.tokens) if token == (Kind.WORD, "as")), len(statement.tokens))
    return replace(statement, tokens=statement.tokens[begin + 1 :])


def _deallocate(statement: Statement) -> list[Effect]:
    index = 2 if statement.word(1) == "prepare" else 1
    if statement.word(index) == "all":
        return [Effect(Verb.DEALLOCATE_ALL)]
    return [Effect(Verb.DEALLOCATE, statement.name(index))]


def _discard(statement: Statement) -> list[Effect]:
    word = statement.word(1)
    if word == "all":
        return [Effect(Verb.DISCARD_ALL)]
    return [Effect(Verb.UNPIN, pin=Pin.TEMPORARY)] if word in ("temp", "temporary") else []


def _load(statement: Statement) -> list[Effect]:
    return [Effect(Verb.SET, statement.text, statement.text)]


_RULES: Final[dict[str, Callable[[Statement], list[Effect]]]] = {
    "set": _set,
    "reset": _reset,
    "listen": _listen,
    "unlisten": _unlisten,
    "create": _create,
    "declare": _declare,
    "close": _close,
    "prepare": _prepare,
    "deallocate": _deallocate,
    "discard": _discard,
    "do": _do,
    "load": _load,
}
PLAIN_TAGS: Final = (b"SELECT", b"INSERT", b"UPDATE", b"DELETE", b"MERGE", b"COPY", b"BEGIN", b"EXPLAIN", b"CALL")


def may_have_effect(tag: bytes, sql: bytes) -> bool:
    """A quick look at a CommandComplete's tag and the statement's text that rules out nearly everything."""
    if not tag.startswith(PLAIN_TAGS):
        return True
    return _may_leave_something(sql.lower()) and (len(sql) <= LONG_BYTES or _may_leave_something(code_of(sql)))


def _may_leave_something(lowered: bytes) -> bool:
    return b"set_config" in lowered or b"advisory" in lowered or executes(lowered) or names_temporary(lowered)


def effects_of(statement: Statement, values: Sequence[bytes | None] = ()) -> list[Effect]:
    """What the statement, completed, leaves behind; ``values`` are the parameters that were bound to it."""
    rule = _RULES.get(statement.word(0))
    return rule(statement) if rule is not None else _select(statement, values)
