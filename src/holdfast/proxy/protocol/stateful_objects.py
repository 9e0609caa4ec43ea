"""Database objects whose use may change session state, and the statements that can reach them.

The analysis only decides when the proxy asks the server for a session's state (`inspection`). It therefore
overestimates: objects are identified by name, regardless of schema, signature and case.

An object's key is ``name(`` for a call, ``name=`` for a write to a relation, and ``name`` for any mention.
"""

from __future__ import annotations

import re
import string
from collections.abc import Iterable, Iterator, Sequence
from dataclasses import dataclass, field
from enum import IntEnum
from functools import lru_cache
from typing import Final

from holdfast.sql.commit_settings import HIDES_WARNINGS, scan_settings
from holdfast.sql.lexer import LONG_SQL_BYTES, TokenKind, find_comment_end, split_statements
from holdfast.sql.read_only_transactions import rate_code
from holdfast.sql.script import extract_code, split_statement_texts
from holdfast.sql.sqlcommenter import strip_tags


class StateChangeRisk(IntEnum):
    """The effect that a piece of code may have on session state."""

    NONE = 0
    POSSIBLE = 1
    """The server must be asked, for example after dynamic SQL."""
    LIKELY = 2
    """The code has a command that changes session state. The session ends if the server cannot be asked."""
    OPAQUE = 3
    """It may set the random seed or a parameter of unknown name. PostgreSQL can report neither."""


NOTIFIES: Final = StateChangeRisk.POSSIBLE
WRITES_REMOTELY: Final = StateChangeRisk.LIKELY
"""The ratings in `Hazards.untracked`."""

_NOTIFY: Final = re.compile(rb"\b(?:pg_)?notify\b")
_LETTERS: Final = (string.ascii_letters + string.digits + "_").encode()
_TO_WORDS: Final = bytes(byte if byte in _LETTERS else 32 for byte in range(256)).lower()
_WRITES: Final = frozenset((b"insert", b"update", b"delete", b"merge", b"copy", b"truncate", b"alter"))
_CALL: Final = re.compile(rb'\b(\w++)"?\s*+\(|\.\s*+"?(\w++)')  # t.f is a call of f(t)
_COMMENT_OR_QUOTE: Final = re.compile(
    r"""--[^\n\r]*+|/\*|\be'(?>(?:[^'\\]++|\\.|'')*)'|'[^']*+'|"[^"\n]*+"|(?<![\w$])\$(?:[a-z_]\w*+)?\$""", re.DOTALL
)
_QUOTE_DEPTH_MAX: Final = 8
_STRING: Final = re.compile(rb"'[^']*+'")
_DYNAMIC: Final = re.compile(
    rb"\b(?:execute\b(?!\s++(?:on|function|procedure)\s)|spi_(?:exec|query|prepare)|query_to_xml|ts_stat\b)"
)
_EXECUTED_VARIABLE: Final = re.compile(rb"\bexecute\s++(\w++|\$\d++)\s*+(?:;|(?:into|using|loop)\b)")
_QUOTED_COMMAND: Final = re.compile(
    rb"""['"$][\s(]*+(?:select|insert|update|delete|merge|with|values|table|create|alter|drop|truncate|grant|revoke"""
    rb"|comment|analyze|refresh|reindex|cluster|lock|copy|call|explain|show|notify|(?:re)?set|(?:un)?listen|declare"
    rb"|fetch|close|prepare|execute|deallocate|discard)\b"
)
_COMMAND: Final = re.compile(
    rb"""(?:\A|;|\b(?:begin|then|else|loop)\b|(?P<joined>\|\|\s*+e?)?(?P<quoted>['$]|\("++))\s*+"""
    rb"(?P<verb>set|reset|listen|unlisten|prepare|deallocate|discard)\b\s*+(?>(?:session\s++)?)"
    rb"""(?=(?P<name>(?>(?:[\w"\x80-\xff]++|\s*+\.\s*+)*))(?P<next>.?))"""
)
_SESSION_LEVEL_EFFECT: Final = re.compile(
    rb"pg_(?:try_)?advisory_(?:un)?lock|\bwith\s++hold\b|\bupdate\s[\s\w.\"]{0,20}pg_settings"
)
_TEMPORARY: Final = re.compile(rb"\b(?:create|replace|local|global|into)\s++temp(?:orary)?\s|\bpg_temp\"?\s*+\.")
_QUERY_FUNCTIONS: Final = (
    b"ts_rewrite",
    *(b"%b_to_xml%b" % (of, end) for of in (b"table", b"schema", b"database") for end in (b"", b"_and_xmlschema")),
)
"""Built-in functions that read relations which the statement names in a string, or not at all."""
_RUNS_QUERY: Final = re.compile(rb'\b(?:%b)"?\s*+\(' % b"|".join(_QUERY_FUNCTIONS))
_SETS_SEED: Final = re.compile(rb'\bsetseed"?\s*+\(')
_SET_CONFIG: Final = re.compile(rb'\bset_config"?\s*+\(')
_SET_LISTED: Final = re.compile(  # as pg_dump does; the server can list these parameters
    rb"\s*+name\s*+,\s*+'[^']*+'\s*+,\s*+false\s*+\)\s*+from\s++(?:pg_catalog\.)?pg_settings\s++where\s"
)
_ARGUMENT_DELIMITER: Final = re.compile(rb"'[^']*+'|[][(),]")
_NAME: Final = re.compile(rb"\s*+e?'++([\w.$]++)'++(?:\s*+:\s*+:\s*+\w++)?\s*+")
_TRUE: Final = re.compile(rb"\s*+'*+(?:true|t|on|1)'*+(?:\s*+:\s*+:\s*+bool\w*+)?\s*+")
_READ_SETTING: Final = re.compile(rb"current_setting\s*+\(\s*+'++(\w++\.[\w.]++)'")
_PLAIN_SET_CONFIG: Final = re.compile(
    rb"select (?:pg_catalog\.)?set_config \( '[\w.]++' , '[\w.]*+' , false \)(?: as \w++)?"
)
_SHORT_STRING: Final = re.compile(r"[\w.$]{1,200}", re.ASCII)
_RISKY_WORDS: Final = frozenset(
    (
        *(b"do", b"set_config", b"pg_settings", b"query_to_xml", b"query_to_xml_and_xmlschema", b"ts_stat"),
        *(b"pg_advisory_lock", b"pg_try_advisory_lock", b"pg_advisory_lock_shared", b"pg_try_advisory_lock_shared"),
        *(b"pg_advisory_unlock", b"pg_advisory_unlock_shared", b"pg_advisory_unlock_all", b"function", b"procedure"),
        b"setseed",
        *_QUERY_FUNCTIONS,
    )
)
_UNICODE_NAME: Final = re.compile(rb'[uU]&"')
_DEFINITIONS: Final = frozenset(("create", "alter", "drop", "grant", "revoke", "comment"))
_WORDS_MAX: Final = 20_000


def split_words(text: bytes) -> list[bytes]:
    """Return the ASCII words of a text, in lower case."""
    return text.translate(_TO_WORDS).split()


def _find_keys(code: bytes) -> set[bytes]:
    words = set(split_words(code))
    written = () if _WRITES.isdisjoint(words) else [word + b"=" for word in words]
    return words.union(written, ((called or member) + b"(" for called, member in _CALL.findall(code)))


def _normalize_key(key: bytes) -> bytes:
    """Reduce an unusual name to its longest word; without one, to the empty key, which matches every statement."""
    name = key[:-1] if key.endswith((b"(", b"=")) else key
    if key.startswith(b" "):  # an operator
        return key
    words = split_words(name)
    return key.lower() if words == [name.lower()] else max(words, key=len, default=b"")


def _split_arguments(code: bytes, start: int) -> Iterator[bytes]:
    depth = 0
    for edge in _ARGUMENT_DELIMITER.finditer(code, start, start + LONG_SQL_BYTES):
        symbol = edge.group()
        if not depth and symbol in (b",", b")"):
            yield code[start : edge.start()]
            if symbol == b")":
                return
            start = edge.end()
        depth += (symbol in (b"(", b"[")) - (symbol in (b")", b"]"))


def _scan_calls(code: bytes, settings: set[bytes]) -> StateChangeRisk:
    """Rate the use of built-in functions in lower-case code, and add the parameters it sets to ``settings``."""
    if _SETS_SEED.search(code):
        return StateChangeRisk.OPAQUE
    risk = StateChangeRisk.POSSIBLE if _RUNS_QUERY.search(code) else StateChangeRisk.NONE
    if _SESSION_LEVEL_EFFECT.search(code):
        risk = StateChangeRisk.LIKELY
    for call in _SET_CONFIG.finditer(code):
        arguments = list(_split_arguments(code, call.end()))
        if len(arguments) == 3 and _TRUE.fullmatch(arguments[2]):
            continue
        name = _NAME.fullmatch(arguments[0]) if arguments else None
        if name is not None:
            settings.add(name[1])
        elif not _SET_LISTED.match(code, call.end()):
            return StateChangeRisk.OPAQUE
        risk = StateChangeRisk.LIKELY
    return risk


def _scan_body(code: bytes, settings: set[bytes]) -> StateChangeRisk:
    """Rate the lower-case body of a routine, and add the parameters it names to ``settings``."""
    risks = [_scan_calls(code, settings)]
    settings.update(_READ_SETTING.findall(code))
    is_dynamic = _DYNAMIC.search(code) is not None
    if is_dynamic:  # without a command in a string, the caller decides what runs
        is_known = _QUOTED_COMMAND.search(code) or not _DYNAMIC.search(_STRING.sub(b" ", code))
        risks.append(StateChangeRisk.POSSIBLE if is_known and not _executes_argument(code) else StateChangeRisk.OPAQUE)
    if _TEMPORARY.search(code):
        risks.append(StateChangeRisk.POSSIBLE if b"on commit drop" in code else StateChangeRisk.LIKELY)
    has_set_clause = b"update" in code or b"alter" in code
    for command in _COMMAND.finditer(code):
        name = command["name"].translate(None, b'" \t\n\r')
        if command["quoted"] and (not is_dynamic or (command["joined"] and has_set_clause)):
            continue
        if command["verb"] != b"set":
            risks.append(StateChangeRisk.LIKELY)
        elif name in (b"", b"seed") or not name.isascii() or command["next"] in (b"'", b"%", b"$", b"{"):
            risks.append(StateChangeRisk.OPAQUE)
        elif name not in (b"local", b"transaction", b"constraints"):
            settings.add(name)
            risks.append(StateChangeRisk.LIKELY)
    return max(risks)


def _strip_comments(body: bytes) -> bytes:
    return "".join(_split_at_comments(body.lower().decode("latin-1"), 0)).encode("latin-1")


def _split_at_comments(text: str, depth: int) -> Iterator[str]:
    """Yield the text with a space for each comment. A dollar-quoted string may be code; its comments end with it."""
    position = 0
    while (match := _COMMENT_OR_QUOTE.search(text, position)) is not None:
        yield text[position : match.start()]
        delimiter, position = match.group(), match.end()
        if delimiter == "/*":
            position = find_comment_end(text, position)
        yield " " if delimiter.startswith(("--", "/*")) else delimiter
        if delimiter.startswith("$") and depth < _QUOTE_DEPTH_MAX and (end := text.find(delimiter, position)) >= 0:
            yield from _split_at_comments(text[position:end], depth + 1)
            yield delimiter
            position = end + len(delimiter)
    yield text[position:]


def _executes_argument(code: bytes) -> bool:
    """Return whether a PL/pgSQL body executes a variable that it never assigns, which is therefore an argument."""
    assignment = rb"\b%b\b(?:\s*+=|[^;]{0,80}?(?::=|\sdefault\s))|\b(?:into|for|foreach)\s[\w\s,]{0,200}?\b%b\b"
    names = set(_EXECUTED_VARIABLE.findall(_STRING.sub(b"''", code)))
    return any(name.startswith(b"$") or not re.search(assignment % (name, name), code) for name in names)


@dataclass(slots=True)
class ObjectUsage:
    """The objects that a client's statements name, and the risk of the statements themselves."""

    risk: StateChangeRisk = StateChangeRisk.NONE
    words: set[bytes] = field(default_factory=set)
    settings: set[bytes] = field(default_factory=set)

    def add(self, sql: bytes, hazards: Hazards) -> None:
        """Add the statements of one text."""
        words = set(split_words(sql if len(sql) <= LONG_SQL_BYTES else extract_code(sql)))
        if b"conflict" in words and sql[:7].lower() == b"insert " and b";" not in sql[:-1]:
            words.discard(b"do")
        if b"u" in words and _UNICODE_NAME.search(sql):
            self.risk = max(self.risk, StateChangeRisk.POSSIBLE)
        if _RISKY_WORDS.isdisjoint(words) and not hazards.is_named_in(sql, words):
            if len(self.words) < _WORDS_MAX:  # the catalog may be read again before the transaction is rated
                self.words |= words
            return
        for text in split_statement_texts(sql):
            risk, settings = (_rate_cached if len(text) <= LONG_SQL_BYTES else _rate_statement)(
                strip_tags(text), hazards
            )
            self.risk = max(self.risk, risk)
            self.settings |= settings

    def rate(self, hazards: Hazards) -> StateChangeRisk:
        """Return the highest risk; ``hazards`` may be newer than those that the statements were added with."""
        named = self.words & hazards.words
        return max(
            (self.risk, *(hazards.risks.get(word + end, StateChangeRisk.NONE) for word in named for end in (b"", b"(")))
        )


def _shorten(literal: str) -> str:
    """Quote a string constant, emptied unless it can be a parameter name or a Boolean."""
    return f"'{literal}'" if _SHORT_STRING.fullmatch(literal) else "''"


def _rate_statement(text: bytes, hazards: Hazards) -> tuple[StateChangeRisk, set[bytes]]:
    settings: set[bytes] = set()
    code = extract_code(text)
    if len(text) > LONG_SQL_BYTES and b"set_config" not in code and not code.lstrip().startswith((b"do", b"create")):
        return max(_scan_calls(code, settings), hazards.rate(code, text)), settings  # mostly data: not tokenized
    risk = StateChangeRisk.NONE
    for statement in split_statements(text):
        strings = [token.text for token in statement.tokens if token.kind is TokenKind.STRING]
        body = _strip_comments(";".join(strings).encode("latin-1"))
        parts = (_shorten(token.text) if token.kind is TokenKind.STRING else token.text for token in statement.tokens)
        code = " ".join(parts).replace(" . ", ".").encode("latin-1").lower()
        if _PLAIN_SET_CONFIG.fullmatch(code):  # fully handled by `sql.effects`
            continue
        call_risk = _scan_calls(code, settings)
        risk = hazards.rate(_STRING.sub(b"", code), text)
        if call_risk:  # `effects` pins the session for these calls
            risk = max(risk, call_risk if call_risk is StateChangeRisk.OPAQUE else StateChangeRisk.POSSIBLE)
        # A routine that is created, called and dropped in one transaction never appears in the catalog.
        if statement.word(0) == "create" and statement.has_word("function", "procedure"):
            risk = max(risk, min(StateChangeRisk.POSSIBLE, _scan_body(body, settings)))
        if statement.word(0) == "do" or b"query_to_xml" in code or b"ts_stat" in code:
            risk = max(risk, StateChangeRisk.POSSIBLE, _scan_body(body, settings), hazards.rate(body, body))
        elif risk:  # an argument may become part of dynamic SQL
            _scan_body(body, settings)
        head = {statement.word(index) for index in range(1, 4)}
        runs_query = not head.isdisjoint(("table", "materialized")) and statement.has_word("select")
        if statement.word(0) in _DEFINITIONS and not (statement.word(0) == "create" and runs_query):
            risk = min(risk, StateChangeRisk.POSSIBLE)
    return risk, settings


_rate_cached = lru_cache(maxsize=1024)(_rate_statement)


class Hazards:
    """The objects of one database that may change session state, directly or through other objects."""

    def __init__(
        self,
        risks: dict[bytes, StateChangeRisk],
        settings: Iterable[bytes] = (),
        warning_suppressors: Hazards | None = None,
        primary_only: Hazards | None = None,
        untracked: Hazards | None = None,
    ) -> None:
        self.risks = risks
        self.warning_suppressors = warning_suppressors
        """The subset that may suppress the warning about a cancelled commit; None if it is empty."""
        self.primary_only = primary_only
        """The objects that depend on the primary, with the value of their `PrimaryNeed` as the risk; None if none."""
        self.untracked = untracked
        """The objects whose effects a commit token may not cover, rated `NOTIFIES` or `WRITES_REMOTELY`; or None."""
        self.settings = frozenset(settings)
        """Names of the parameters that routines set or read."""
        self._symbols = [(key.strip(), risk) for key, risk in risks.items() if key[:1] in (b"", b" ")]
        self.words = frozenset(key.rstrip(b"(=") for key in risks if not key.endswith(b"="))
        self._written = frozenset(key[:-1] for key in risks if key.endswith(b"="))

    def is_named_in(self, sql: bytes, words: Iterable[bytes] | None = None) -> bool:
        """Return False if the text certainly reaches none of the objects. This is much cheaper than `rate`."""
        if not self.risks:
            return False
        words = split_words(sql) if words is None else words
        if not self.words.isdisjoint(words) or not (self._written.isdisjoint(words) or _WRITES.isdisjoint(words)):
            return True
        return bool(self._symbols) and any(symbol in sql for symbol, _ in self._symbols)

    def rate(self, code: bytes, text: bytes) -> StateChangeRisk:
        """Return the highest risk of the names in lower-case ``code`` and the operators in ``text``."""
        named = (self.risks[key] for key in _find_keys(code) & self.risks.keys())
        return max((StateChangeRisk.NONE, *named, *(risk for symbol, risk in self._symbols if symbol in text)))


NO_HAZARDS: Final = Hazards({})


class HazardsBuilder:
    """The analysis of `inspection.DEFINITIONS_SQL`, row by row so that a large catalog does not stall the proxy."""

    def __init__(self) -> None:
        self._pending: list[tuple[bytes, StateChangeRisk]] = []
        self._dependents: dict[bytes, list[bytes]] = {}
        self._bodies: list[tuple[bytes, bytes]] = []
        self._settings: set[bytes] = set()
        self._warning_suppressors: list[tuple[bytes, StateChangeRisk]] = []
        self._primary_only: list[tuple[bytes, StateChangeRisk]] = []
        self._untracked: list[tuple[bytes, StateChangeRisk]] = []

    def add(self, row: Sequence[bytes]) -> None:
        """Add an object's key with the key of an object that it uses, or with its source text."""
        key, used, body = _normalize_key(row[0]), row[1], _strip_comments(row[2])
        for dependency in (_normalize_key(used),) if used else _find_keys(body):
            self._dependents.setdefault(dependency, []).append(key)
        if body:
            self._bodies.append((key, body))
            self._pending.append((key, _scan_body(body, self._settings)))
            if need := rate_code(body):
                self._primary_only.append((key, StateChangeRisk(need)))
            if body == b"holdfast_remote":
                self._untracked.append((key, WRITES_REMOTELY))
            elif _NOTIFY.search(body):
                self._untracked.append((key, NOTIFIES))
            if scan_settings(body) & HIDES_WARNINGS:
                self._warning_suppressors.append((key, StateChangeRisk.POSSIBLE))

    def build(self) -> Hazards:
        """Propagate each risk to the objects that use its source."""
        suppressors = Hazards(self._propagate([*self._warning_suppressors])) if self._warning_suppressors else None
        primary_only = Hazards(self._propagate(self._primary_only)) if self._primary_only else None
        risks = self._propagate(self._pending + self._warning_suppressors)
        untracked = Hazards(self._propagate(self._untracked)) if self._untracked else None
        return Hazards(risks, self._settings, suppressors, primary_only, untracked)

    def _propagate(self, pending: list[tuple[bytes, StateChangeRisk]]) -> dict[bytes, StateChangeRisk]:
        risks: dict[bytes, StateChangeRisk] = {}
        while pending:
            key, risk = pending.pop()
            if risk > risks.get(key, StateChangeRisk.NONE):
                risks[key] = risk
                pending += ((dependent, risk) for dependent in self._dependents.get(key, ()))
                if key.startswith(b" "):
                    pending += ((dependent, risk) for dependent, body in self._bodies if key[1:] in body)
        return risks
