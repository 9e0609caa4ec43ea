"""Database objects whose use may change session state, and the statements that can reach them.

The analysis only decides when the proxy asks the server for a session's state (`inspection`). It therefore
overestimates: objects are identified by name, regardless of schema, signature and case.

An object's key is ``name(`` for a call, ``name=`` for a write to a relation, and ``name`` for any mention.
A new kind of effect must also be added to the agent's coarser search in `postgres.catalog_version`.
"""

from __future__ import annotations

import re
import string
from collections.abc import Generator, Iterable, Iterator, KeysView, Sequence
from dataclasses import dataclass, field
from enum import Enum, IntEnum, auto
from functools import lru_cache
from typing import Final, TypeVar

from holdfast.core.sql.builtin_functions import Trait, list_functions
from holdfast.core.sql.commit_settings import HIDES_WARNINGS, scan_settings
from holdfast.core.sql.lexer import LONG_SQL_BYTES, Statement, TokenKind
from holdfast.core.sql.outline import is_unknown_code
from holdfast.core.sql.read_only_transactions import PrimaryNeed, rate_code
from holdfast.core.sql.script import analyze, extract_code, has_body, strip_comments
from holdfast.proxy.protocol.server_dependence import NEED_BY_MARK, SERVER_IDENTITY_KEYS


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

TOO_LARGE_MARK: Final = b"holdfast_too_large"
LOCKED_MARK: Final = b"holdfast_locked"
"""Parts of a source text that stand for code that was not read. Such an object is assumed to have every effect."""

PROTOCOL_OBSERVER: Final = re.compile("|".join((*list_functions(Trait.SHOWS_PROTOCOL), "pg_stat_activity")).encode())
_TOKEN_SENSITIVE_MARKS: Final = (b"holdfast_remote", b"holdfast_token_sensitive", b"unlogged")
_NOTIFY: Final = re.compile(rb"\b(?:pg_)?notify\b")
_LETTERS: Final = (string.ascii_letters + string.digits + "_").encode()
_TO_WORDS: Final = bytes(byte if byte in _LETTERS else 32 for byte in range(256)).lower()
_WRITES: Final = frozenset((b"insert", b"update", b"delete", b"merge", b"copy", b"truncate", b"alter"))
_CALL: Final = re.compile(rb'\b(\w++)"?\s*+\(|\.\s*+"?(\w++)')  # t.f is a call of f(t)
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
_RUNS_QUERY: Final = re.compile(rb'\b(?:%b)"?\s*+\(' % "|".join(list_functions(Trait.RUNS_QUERY)).encode())
_SETS_SEED: Final = re.compile(rb'\bsetseed"?\s*+\(')
_SET_CONFIG: Final = re.compile(rb'\bset_config"?\s*+\(')
_SET_LISTED: Final = re.compile(  # as pg_dump does; the server can list these parameters
    rb"\s*+name\s*+,\s*+'[^']*+'\s*+,\s*+false\s*+\)\s*+from\s++(?:pg_catalog\.)?pg_settings\s++where\s"
)
_ARGUMENT_DELIMITER: Final = re.compile(rb"'[^']*+'|[][(),]")
_NAME: Final = re.compile(rb"\s*+e?'++([\w.$]++)'++(?:\s*+:\s*+:\s*+\w++)?\s*+")
_TRUE: Final = re.compile(rb"\s*+'*+(?:true|t|on|1)'*+(?:\s*+:\s*+:\s*+bool\w*+)?\s*+")
_READ_SETTING: Final = re.compile(rb"current_setting\s*+\(\s*+'++(\w++\.[\w.]++)'")
_PLAIN_CALL: Final = (
    rb"(?:pg_catalog\.)?(?:set_config \( '[\w.]++' , '[\w.]*+' , false \)|pg_advisory_unlock_all \( \))(?: as \w++)?"
)
_PLAIN_CALLS: Final = re.compile(rb"select %b(?>(?: , %b)*)" % (_PLAIN_CALL, _PLAIN_CALL))
_SHORT_STRING: Final = re.compile(r"[\w.$]{1,200}", re.ASCII)
_RISKY_WORDS: Final = frozenset(
    map(
        str.encode, ("do", "pg_settings", "function", "procedure", *list_functions(Trait.SETS_STATE | Trait.RUNS_QUERY))
    )
)
_INTERPRETS_STRINGS: Final = re.compile(rb"set_config|query_to_xml|ts_stat")
_UNICODE_NAME: Final = re.compile(rb'[uU]&"')
_DEFINITIONS: Final = frozenset(("create", "alter", "drop", "grant", "revoke", "comment"))
_OPERATOR: Final = re.compile(rb"[-+*/<>=~!@#%^&|`?]+")
_QUOTED_NAME: Final = re.compile(rb'"([ !#-~]{1,63})"')
_NOTABLE_WORDS: Final = frozenset(
    b"currval lastval unlogged server extension set_config statement_timestamp trigger rule".split()
)
_SETS: Final = re.compile(rb"""['$]\s*+(?:set|reset|listen|prepare)\s""")  # the first command of an SQL function
_Item = TypeVar("_Item")
_LITERAL_BYTES_MAX: Final = 16 * 1024
"""The length of the start of a statement in which string constants, such as a DO block, are searched for names."""
_NAME_BYTES_MAX: Final = 63
_SEQUENCE_READS: Final = tuple(f"{name}(".encode() for name in list_functions(Trait.READS_SEQUENCE))
_HANDLER: Final = re.compile(  # PL/pgSQL's conditions that cover SQLSTATE 55000, and the other procedural languages
    rb"""\b(?:when|or)\s++"?others\b|object_not_in_prerequisite_state|\bsqlstate\W++55000"""
    rb"|\b(?:try|eval|catch)\s*+[:{]"
)
_WORDS_MAX: Final = 20_000
STEP_SIZE: Final = 2000
"""The number of objects after which long work lets the event loop serve other clients."""
_RiskSteps = Generator[None, None, dict[bytes, StateChangeRisk]]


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
    return strip_comments(body).lower()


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
            self.risk = max(self.risk, StateChangeRisk.OPAQUE if b"uescape" in words else StateChangeRisk.POSSIBLE)
        elif _RISKY_WORDS.isdisjoint(words) and not hazards.is_named_in(sql, words):
            if len(self.words) < _WORDS_MAX:  # the catalog may be read again before the transaction is rated
                self.words |= words
            return
        rate = _rate_cached if len(sql) <= LONG_SQL_BYTES else _rate_statement
        facts = analyze(sql)
        for statement in facts.possible_statements:
            risk, settings = rate(statement, hazards, facts.is_known)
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


def _rate_statement(statement: Statement, hazards: Hazards, is_known: bool) -> tuple[StateChangeRisk, set[bytes]]:
    settings: set[bytes] = set()
    text = statement.sql
    code = statement.code
    needs_tokens = not is_known or has_body(statement) or _INTERPRETS_STRINGS.search(code)
    if len(text) > LONG_SQL_BYTES and not needs_tokens:  # mostly data
        return max(_scan_calls(code, settings), hazards.rate(code, text)), settings
    strings = [token.text for token in statement.tokens if token.kind is TokenKind.STRING]
    body = _strip_comments(";".join(strings).encode("latin-1"))
    parts = (_shorten(token.text) if token.kind is TokenKind.STRING else token.text for token in statement.tokens)
    code = " ".join(parts).replace(" . ", ".").encode("latin-1").lower()
    if is_known and _PLAIN_CALLS.fullmatch(code):  # fully handled by `sql.effects`
        return StateChangeRisk.NONE, settings
    call_risk = _scan_calls(code, settings)
    risk = hazards.rate(_STRING.sub(b"", code), text)
    if call_risk:  # `effects` pins the session for these calls
        risk = max(risk, call_risk if call_risk is StateChangeRisk.OPAQUE else StateChangeRisk.POSSIBLE)
    # The catalog cache omits temporary objects, so their definition counts as their use.
    is_temporary = statement.word(0) == "create" and _TEMPORARY.search(code) is not None
    is_routine = statement.word(0) == "create" and statement.has_word("function", "procedure")
    # A routine that is created, called and dropped in one transaction never appears in the catalog.
    if is_routine:
        risk = max(risk, min(StateChangeRisk.POSSIBLE, _scan_body(body, settings)))
    if statement.word(0) == "do" or b"query_to_xml" in code or b"ts_stat" in code or (is_temporary and is_routine):
        risk = max(risk, StateChangeRisk.POSSIBLE, _scan_body(body, settings), hazards.rate(body, body))
    elif risk:  # an argument may become part of dynamic SQL
        _scan_body(body, settings)
    head = {statement.word(index) for index in range(1, 4)}
    runs_query = not head.isdisjoint(("table", "materialized")) and statement.has_word("select")
    if statement.word(0) in _DEFINITIONS and not (statement.word(0) == "create" and runs_query) and not is_temporary:
        risk = min(risk, StateChangeRisk.POSSIBLE)
    return risk, settings


_rate_cached = lru_cache(maxsize=1024)(_rate_statement)


class Hazards:
    """The objects of one database that may change session state, directly or through other objects.

    ``risks`` has the rating of each such object by its key. The optional attributes are further sets of objects, each
    with another property that matters to the proxy. They reuse this class for its search, and so `StateChangeRisk` as a
    number.
    """

    def __init__(
        self,
        risks: dict[bytes, StateChangeRisk],
        settings: Iterable[bytes] = (),
        warning_suppressors: Hazards | None = None,
        primary_only: Hazards | None = None,
        untracked: Hazards | None = None,
        sequence_readers: Hazards | None = None,
        sequence_error_handlers: Hazards | None = None,
        token_sensitive: Hazards | None = None,
    ) -> None:
        self.token_sensitive = token_sensitive
        """The objects for which a commit token could change a write outside a block; None if there are none."""
        self.sequence_error_handlers = sequence_error_handlers
        """Those of `sequence_readers` that may catch the error for an undefined value; None if there are none."""
        self.sequence_readers = sequence_readers
        """The objects that call ``currval()`` or ``lastval()``; None if there are none."""
        self.risks = risks
        self.warning_suppressors = warning_suppressors
        """The subset that may suppress the warning about a cancelled commit; None if it is empty."""
        self.primary_only = primary_only
        """The objects that depend on the primary, with the value of their `PrimaryNeed` as the risk; None if none."""
        self.untracked = untracked
        """The objects whose effects a commit token may not cover, rated `NOTIFIES` or `WRITES_REMOTELY`; or None."""
        self.settings = frozenset(settings)
        """Names of the parameters that routines set or read."""
        self._symbols = [(key.strip(), risks[key]) for key in risks if key < b"!"]  # empty, or after a space
        self.words = frozenset(key.rstrip(b"(=") for key in risks if not key.endswith(b"="))
        self._written = frozenset(key[:-1] for key in risks if key.endswith(b"="))

    def is_named_in(self, sql: bytes, words: Iterable[bytes] | None = None) -> bool:
        """Return False if the text certainly reaches none of the objects. This is much cheaper than `rate`."""
        if not self.risks:
            return False
        words = split_words(sql) if words is None else words
        if not self.words.isdisjoint(words) or not (self._written.isdisjoint(words) or _WRITES.isdisjoint(words)):
            return True
        return is_unknown_code(sql) or any(symbol in sql for symbol, _ in self._symbols)

    def names_sequence_reader(self, sql: bytes) -> bool:
        return self.sequence_readers is not None and self.sequence_readers.is_named_in(sql)

    def may_catch_sequence_error(self, sql: bytes) -> bool:
        """Return whether a text may call ``currval()`` or ``lastval()`` inside an exception handler's block."""
        handlers = self.sequence_error_handlers
        lowered = sql.lower()
        if handlers is None and not (b"currval" in lowered or b"lastval" in lowered or self.names_sequence_reader(sql)):
            return False
        for statement in analyze(sql).possible_statements:
            code = statement.code
            if statement.head[:1] == (b"do",):
                code = statement.sql.lower()
                is_reader = not _find_keys(code).isdisjoint(_SEQUENCE_READS) or self.names_sequence_reader(code)
                if is_reader and _HANDLER.search(code):
                    return True
            if handlers is not None and handlers.is_named_in(code):
                return True
        return False

    def may_grow_with(self, ddl: bytes) -> bool:
        """Return whether DDL may add an object, because it names a known one or contains code with such an effect."""
        if any(
            each.is_named_in(b"alter " + ddl) for each in filter(None, (self, self.untracked, self.token_sensitive))
        ):
            return True
        words = set(split_words(ddl))
        if _RISKY_WORDS.isdisjoint(words) and _NOTABLE_WORDS.isdisjoint(words):
            return False
        return bool(words & _NOTABLE_WORDS or Definition(b"", b"", b"", ddl).ratings or _SETS.search(ddl.lower()))

    def rate(self, code: bytes, text: bytes) -> StateChangeRisk:
        """Return the highest risk of the names in lower-case ``code`` and the operators in ``text``."""
        named = (self.risks[key] for key in _find_keys(code) & self.risks.keys())
        return max((StateChangeRisk.NONE, *named, *(risk for symbol, risk in self._symbols if symbol in text)))


NO_HAZARDS: Final = Hazards({})


class _Effect(Enum):
    """The attributes of `Hazards` for which objects are rated."""

    STATE = auto()
    HIDES_WARNINGS = auto()
    PRIMARY_ONLY = auto()
    UNTRACKED = auto()
    READS_SEQUENCES = auto()
    TOKEN_SENSITIVE = auto()


_EVERY_EFFECT: Final = {
    _Effect.STATE: StateChangeRisk.OPAQUE,
    _Effect.HIDES_WARNINGS: StateChangeRisk.POSSIBLE,
    _Effect.PRIMARY_ONLY: StateChangeRisk(PrimaryNeed.REQUIRED),
    _Effect.UNTRACKED: WRITES_REMOTELY,
    _Effect.READS_SEQUENCES: StateChangeRisk.POSSIBLE,
    _Effect.TOKEN_SENSITIVE: StateChangeRisk.POSSIBLE,
}


class Definition:
    """The analysis of a row with an object's key, and either the key of an object that it uses or its source text."""

    __slots__ = ("dependencies", "has_handler", "key", "name", "ratings", "settings", "used_name")

    def __init__(self, name: bytes, key: bytes, used: bytes, source: bytes) -> None:
        self.name = name
        self.key = _normalize_key(key)
        self.used_name = used.rstrip(b"(=")
        self.dependencies = (_normalize_key(used),) if used else tuple[bytes, ...]()
        self.ratings: dict[_Effect, StateChangeRisk] = {}
        self.settings: tuple[bytes, ...] = ()
        self.has_handler = False
        if source in NEED_BY_MARK:
            self.ratings[_Effect.PRIMARY_ONLY] = StateChangeRisk(NEED_BY_MARK[source])
        elif TOO_LARGE_MARK in source or LOCKED_MARK in source:
            self.ratings = dict(_EVERY_EFFECT)
            self.has_handler = True
        elif source:
            self._analyze(_strip_comments(source))

    def _analyze(self, body: bytes) -> None:
        keys = _find_keys(body) | _find_operators(body)
        settings: set[bytes] = set()
        ratings = {_Effect.STATE: _scan_body(body, settings), _Effect.PRIMARY_ONLY: StateChangeRisk(rate_code(body))}
        if body == b"holdfast_remote":
            ratings[_Effect.UNTRACKED] = WRITES_REMOTELY
        elif _NOTIFY.search(body):
            ratings[_Effect.UNTRACKED] = NOTIFIES
        if body in _TOKEN_SENSITIVE_MARKS or PROTOCOL_OBSERVER.search(body) or _DYNAMIC.search(body):
            ratings[_Effect.TOKEN_SENSITIVE] = StateChangeRisk.POSSIBLE
        if scan_settings(body) & HIDES_WARNINGS:
            ratings[_Effect.HIDES_WARNINGS] = StateChangeRisk.POSSIBLE
            ratings[_Effect.STATE] = max(ratings[_Effect.STATE], StateChangeRisk.POSSIBLE)
        if not keys.isdisjoint(_SEQUENCE_READS):
            ratings[_Effect.READS_SEQUENCES] = StateChangeRisk.POSSIBLE
        self.has_handler = _HANDLER.search(body) is not None
        self.dependencies = tuple(keys)
        self.settings = tuple(settings)
        self.ratings = {effect: risk for effect, risk in ratings.items() if risk}


def _find_operators(code: bytes) -> set[bytes]:
    """Return the keys of operators. A sign that ends a sequence of symbols may be an operator of its own."""
    sequences = {part for symbols in set(_OPERATOR.findall(code)) for part in re.split(rb"/\*|\*/|--", symbols)}
    return {b" " + part for symbols in sequences for part in (symbols, symbols.rstrip(b"+-"), symbols[-1:])}


def _discard(index: dict[bytes, set[_Item]], key: bytes, item: _Item) -> None:
    items = index[key]
    items.discard(item)
    if not items:
        del index[key]


class HazardsBuilder:
    """The definitions of a database's objects, by name (`catalog_queries`), and the dependencies between them."""

    def __init__(self) -> None:
        self.by_name: dict[bytes, Sequence[Definition]] = {}
        self._by_key: dict[bytes, set[Definition]] = {}
        self._dependents: dict[bytes, set[Definition]] = {}
        self._spellings: dict[bytes, set[bytes]] = {}  # the names that differ from their key
        self._sources: set[Definition] = set()
        self._with_handler: set[Definition] = set()

    @property
    def used_keys(self) -> KeysView[bytes]:
        return self._dependents.keys()

    def add(self, name: bytes, definitions: Sequence[Definition]) -> None:
        """Set or replace the definitions of a name."""
        self.remove(name)
        self.by_name[name] = definitions
        if (key := _normalize_key(name)) != name:
            self._spellings.setdefault(key, set()).add(name)
        for definition in definitions:
            self._by_key.setdefault(definition.key, set()).add(definition)
            for dependency in definition.dependencies:
                self._dependents.setdefault(dependency, set()).add(definition)
            if definition.ratings or definition.settings:
                self._sources.add(definition)
            if definition.has_handler:
                self._with_handler.add(definition)

    def remove(self, name: bytes) -> None:
        if name not in self.by_name:
            return
        if (key := _normalize_key(name)) != name:
            _discard(self._spellings, key, name)
        for definition in self.by_name.pop(name):
            _discard(self._by_key, definition.key, definition)
            for dependency in definition.dependencies:
                _discard(self._dependents, dependency, definition)
            self._sources.discard(definition)
            self._with_handler.discard(definition)

    def find_referring(self, name: bytes) -> set[bytes]:
        """Return the names whose definitions refer to ``name`` by OID, and therefore change when it is renamed."""
        keys = (_normalize_key(name + end) for end in (b"", b"(", b"="))
        return {each.name for key in keys for each in self._dependents.get(key, ()) if each.used_name == name}

    def find_reachable(self, texts: Iterable[bytes]) -> set[bytes]:
        """Return the names that the statements may use, directly or through known objects. Most name no object."""
        code = b" ".join(
            text if len(text) <= LONG_SQL_BYTES else extract_code(text) + b" " + text[:_LITERAL_BYTES_MAX]
            for text in texts
        )
        words = {word[:_NAME_BYTES_MAX] for word in split_words(code) if not word.isdigit()} | {b""}
        ends = (b"", b"(") if _WRITES.isdisjoint(words) else (b"", b"(", b"=")
        keys = {word + end for word in words for end in ends} | _find_operators(code)
        names = set(_QUOTED_NAME.findall(code))
        pending = list(keys & self._by_key.keys())
        while pending:
            for definition in self._by_key.get(pending.pop(), ()):
                found = [key for key in definition.dependencies if key not in keys]
                keys.update(found)
                pending += found
                words.update(key.rstrip(b"(=") for key in found)
                names.add(definition.used_name)
        return names.union(words, *(self._spellings[word] for word in words & self._spellings.keys()))

    def build(self) -> Generator[None, None, Hazards]:
        """Propagate each risk to the objects that use its source.

        This yields after each `STEP_SIZE` objects. Changes that are made meanwhile may be missing from the result.
        """
        risks = yield from self._propagate(_Effect.STATE)
        suppressors = yield from self._propagate(_Effect.HIDES_WARNINGS)
        needs = yield from self._propagate(_Effect.PRIMARY_ONLY)
        untracked = yield from self._propagate(_Effect.UNTRACKED)
        readers = yield from self._propagate(_Effect.READS_SEQUENCES)
        sensitive = yield from self._propagate(_Effect.TOKEN_SENSITIVE)
        handlers = yield from self._add_dependents(
            [(each.key, readers[each.key]) for each in self._with_handler if each.key in readers]
        )
        # What only a write runs, such as a trigger, fails on any server, and COPY TO would count as a write.
        omitted = SERVER_IDENTITY_KEYS | {key for key in needs if key.endswith(b"=") and not key.startswith(b" ")}
        needs = {key: need for key, need in needs.items() if key not in omitted}
        subsets = []
        for subset in (suppressors, needs, untracked, readers, handlers, sensitive):
            subsets.append(Hazards(subset) if subset else None)
            if len(subset) > STEP_SIZE:
                yield
        return Hazards(risks, (setting for source in self._sources for setting in source.settings), *subsets)

    def _propagate(self, effect: _Effect) -> _RiskSteps:
        pending = [(source.key, source.ratings[effect]) for source in self._sources if effect in source.ratings]
        return self._add_dependents(pending)

    def _add_dependents(self, pending: list[tuple[bytes, StateChangeRisk]]) -> _RiskSteps:
        risks: dict[bytes, StateChangeRisk] = {}
        count = 0
        while pending:
            key, risk = pending.pop()
            if risk > risks.get(key, StateChangeRisk.NONE):
                risks[key] = risk
                pending += ((dependent.key, risk) for dependent in self._dependents.get(key, ()))
            count += 1
            if not count % STEP_SIZE:
                yield
        return risks
