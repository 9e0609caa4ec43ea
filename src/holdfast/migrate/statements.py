"""The statements of a migration file, and access to their clauses."""

from __future__ import annotations

import re
from dataclasses import dataclass
from functools import cached_property
from typing import Final, NamedTuple

from holdfast.migrate.types import MigrationRefusedError
from holdfast.sql.lexer import TokenKind, remove_literals, split_standard, tokenize

DIRECT_HINT: Final = "To run it unchanged, put the comment `-- holdfast: direct` before it"
_DIRECT: Final = re.compile(r"--\s*holdfast:\s*direct\b")
_SECRET: Final = re.compile(r"password|secret", re.IGNORECASE)
_NON_ASCII: Final = re.compile(r"[^\x00-\x7f]")
_MAX_NAME_BYTES: Final = 63
_IGNORED_SETTINGS: Final = "lock_timeout|statement_timeout|transaction_timeout|synchronous_commit|client_encoding"
_UNSUPPORTED: Final = {
    "rollback|abort|savepoint|release": "only BEGIN and COMMIT can control transactions",
    "prepare|discard|listen|declare": "the session's state would not survive a failover",
    "set transaction": "transaction modes are not supported",
    "create|drop database|tablespace|subscription": "it is not a change of this database's schema",
    "alter system": "use `holdfast config set` for parameters",
}


class Token(NamedTuple):
    """A token and its place in the source. Identifiers are folded and truncated as by the server."""

    kind: TokenKind
    text: str
    start: int
    end: int


@dataclass(frozen=True)
class Sql:
    """A statement, or a part of one. A *phrase* is a sequence of keywords, such as ``add|drop column``."""

    source: str
    tokens: tuple[Token, ...]

    @classmethod
    def parse(cls, source: str) -> Sql:
        tokens = []
        for token, start, end in tokenize(_NON_ASCII.sub("_", source)):  # the lexer works on bytes
            if token is not None:
                text, raw = token.text, source[start:end]
                if token.kind is TokenKind.WORD:
                    text = raw.encode().lower()[:_MAX_NAME_BYTES].decode(errors="ignore")
                elif token.kind is TokenKind.QUOTED:
                    text = raw[1:-1].replace('""', '"').encode()[:_MAX_NAME_BYTES].decode(errors="ignore")
                tokens.append(Token(token.kind, text, start, end))
        return cls(source, tuple(tokens))

    def __str__(self) -> str:
        return self.source[self.tokens[0].start : self.tokens[-1].end] if self.tokens else ""

    def __len__(self) -> int:
        return len(self.tokens)

    def __getitem__(self, part: slice) -> Sql:
        return Sql(self.source, self.tokens[part])

    @cached_property
    def outline(self) -> tuple[str, ...]:
        """Each token's text if it is a keyword or symbol outside parentheses, and otherwise an empty string."""
        words, depth = [], 0
        for token in self.tokens:
            depth -= token.kind is TokenKind.SYMBOL and token.text in ")]"
            words.append(token.text if depth == 0 and token.kind in (TokenKind.WORD, TokenKind.SYMBOL) else "")
            depth += token.kind is TokenKind.SYMBOL and token.text in "(["
        return tuple(words)

    @cached_property
    def names(self) -> frozenset[str]:
        """All keywords and identifiers, including those in the body of a DO block."""
        names = {token.text for token in self.tokens if token.kind in (TokenKind.WORD, TokenKind.QUOTED)}
        bodies = [token.text for token in self.tokens if token.kind is TokenKind.STRING and self.starts("do")]
        return frozenset(names.union(*(re.findall(r"\w+", f"{body} {body.lower()}") for body in bodies)))

    @property
    def name(self) -> str:
        """The text of the first token."""
        return self.tokens[0].text if self.tokens else ""

    def starts(self, *phrases: str, at: int = 0) -> bool:
        for words in map(str.split, phrases):
            found = self.outline[at : at + len(words)]
            if len(found) == len(words) and all(a in b.split("|") for a, b in zip(found, words, strict=True)):
                return True
        return False

    def find(self, *phrases: str) -> int:
        """Return the index of the first phrase outside parentheses, or the number of tokens."""
        return next((i for i, word in enumerate(self.outline) if word and self.starts(*phrases, at=i)), len(self))

    def has(self, *phrases: str) -> bool:
        return self.find(*phrases) < len(self)

    def skip(self, *phrases: str) -> Sql:
        """Return the rest after those of ``phrases`` that follow in this order."""
        rest = self
        for phrase in phrases:
            rest = rest[len(phrase.split()) :] if rest.starts(phrase) else rest
        return rest

    def take_name(self) -> tuple[tuple[str, ...], Sql]:
        """Return the parts of the leading, possibly qualified name, and the rest."""
        count = 1
        while self.starts(".", at=count):
            count += 2
        return tuple(token.text for token in self.tokens[:count:2]), self[count:]

    def split(self) -> list[Sql]:
        """Split at the commas outside parentheses."""
        commas = [index for index, word in enumerate(self.outline) if word == ","]
        return [self[a + 1 : b] for a, b in zip([-1, *commas], [*commas, len(self)], strict=True)]

    def get_list(self) -> list[Sql]:
        """Return the elements in the first pair of parentheses."""
        return self[self.find("(") + 1 : self.find(")")].split()


@dataclass(frozen=True, slots=True)
class FileStatement:
    """A statement with its context in the file."""

    sql: Sql
    line: int
    block: int
    """The line of its BEGIN, or 0 outside a transaction block."""
    settings: tuple[str, ...] = ()
    is_direct: bool = False

    def refuse(self, reason: str) -> MigrationRefusedError:
        return MigrationRefusedError(f"cannot run line {self.line} ({abbreviate(str(self.sql))}): {reason}")


def abbreviate(sql: str, width: int = 100) -> str:
    """Return the start of a statement for messages, the DCS and the audit log. A password is left out."""
    text = remove_literals(sql[: 10 * width]) if _SECRET.search(sql) else " ".join(sql.split())
    return text if len(text) <= width else f"{text[: width - 3]}..."


def split_script(script: str) -> list[FileStatement]:
    """Return all statements as written, without their transaction blocks and settings."""
    masked, statements, position, line = _NON_ASCII.sub("_", script), [], 0, 1
    for statement in split_standard(f"{masked}\n;".encode()):
        start = masked.index(statement.text.rstrip("\n;"), position)
        sql = Sql.parse(script[start : start + len(statement.text)])
        comments = sql.source[: sql.tokens[0].start]
        line += masked.count("\n", position, start + len(comments))
        statements.append(FileStatement(sql, line, 0, is_direct=bool(_DIRECT.search(comments))))
        position = start + sql.tokens[-1].end
        line += str(sql).count("\n")
    return statements


def read_statements(script: str) -> list[FileStatement]:
    """Return the statements other than BEGIN, COMMIT and SET. Raises `MigrationRefusedError`."""
    statements, block = [], 0
    settings: list[tuple[str, bool]] = []
    for statement in split_script(script):
        sql = statement.sql
        _check_supported(statement)
        if sql.starts("begin", "start transaction"):
            block = block or statement.line
        elif sql.starts("commit|end"):
            block, settings = 0, [setting for setting in settings if not setting[1]]
        elif sql.starts("set|reset") and not sql.starts("set constraints"):
            rest, is_local = sql[1:].skip("local"), sql.starts("set local")
            if not rest.skip("session").starts(_IGNORED_SETTINGS):
                settings.append((f"{sql[:1]} {rest}", is_local))
        elif (call := sql.skip("select", "pg_catalog .")).starts("set_config ( ") and call.find(")") == len(call) - 1:
            *arguments, scope = call.get_list()
            settings.append((f"SELECT set_config({', '.join(map(str, arguments))}, false)", scope.name == "true"))
        else:
            texts = tuple(text for text, _ in settings)
            statements.append(FileStatement(sql, statement.line, block, texts, statement.is_direct))
        if not block and any(is_local for _, is_local in settings):
            raise statement.refuse("it has no effect outside a transaction. Enclose the statements in BEGIN and COMMIT")
    if block:
        raise MigrationRefusedError(f"cannot run the file: the BEGIN on line {block} has no COMMIT. Is it truncated?")
    return statements


def _check_supported(statement: FileStatement) -> None:
    sql = statement.sql
    if any(token[:2] == (TokenKind.SYMBOL, "\\") for token in sql.tokens):
        raise statement.refuse("psql meta-commands are not supported. Remove them, or include the SQL itself")
    if sql.starts("copy") and sql.has("stdin|stdout"):
        raise statement.refuse("COPY with inline data is not supported. Use INSERT")
    if sql.starts("begin|start|commit|end") and len(sql[1:].skip("work|transaction")):
        raise statement.refuse("transaction modes are not supported. Use plain BEGIN and COMMIT")
    if sql.starts("set") and "standard_conforming_strings" in sql.names and sql.tokens[-1].text != "on":
        raise statement.refuse("standard_conforming_strings must be on. Use E'...' strings")
    for phrase, reason in _UNSUPPORTED.items():
        if sql.starts(phrase):
            raise statement.refuse(f"{reason}. Remove the statement")


@dataclass(frozen=True, slots=True)
class IndexStatement:
    """The parts of CREATE INDEX. ``name`` is empty if the server chooses it."""

    verb: str
    name: str
    table: tuple[str, ...]
    definition: Sql

    @classmethod
    def parse(cls, sql: Sql) -> IndexStatement:
        rest = sql.skip("create", "unique", "index", "concurrently", "if not exists")
        table, definition = rest[rest.find("on") :].skip("on", "only").take_name()
        return cls(str(sql[: sql.find("index") + 1]), "" if rest.starts("on") else rest.name, table, definition)


def parse_alter_table(sql: Sql) -> tuple[tuple[str, ...], Sql]:
    """Return the table and the actions of ALTER TABLE."""
    table, rest = sql.skip("alter table", "if exists", "only").take_name()
    return table, rest.skip("*")


def get_constraint(action: Sql) -> Sql | None:
    """Return the definition in an ALTER TABLE action that adds a constraint, without its name."""
    rest = action[3:] if action.starts("add constraint") else action[1:]
    is_constraint = rest.starts("check|unique|primary|foreign", "exclude using|(", "not null")
    return rest if action.starts("add") and is_constraint else None


def split_column_constraints(action: Sql) -> list[Sql]:
    """Return ADD COLUMN without the constraints that read the table, followed by an ADD action for each of them."""
    column = action.skip("add", "column", "if not exists")
    keywords = ("constraint|check|default|generated|unique|primary|references|collate|null", "not null")
    starts = [
        index
        for index in range(2, len(column))
        if column.starts(*keywords, at=index)
        and not column.starts("set|not|constraint", at=index - 1)
        and not column.starts("constraint", at=index - 2)
    ]
    kept, added = [str(action[: len(action) - len(column) + min(starts, default=len(column))])], []
    for start, end in zip(starts, [*starts[1:], len(column)], strict=False):
        part = column[start:end]
        body = part[2:] if part.starts("constraint") else part
        name = part[: len(part) - len(body)]
        if body.starts("check"):
            added.append(f"ADD {part}")
        elif body.starts("references"):
            added.append(f"ADD {name} FOREIGN KEY ({column[:1]}) {body}")
        elif body.starts("unique|primary"):
            rest = body.skip("unique", "primary key", "nulls distinct", "nulls not distinct")
            added.append(f"ADD {name} {body[: len(body) - len(rest)]} ({column[:1]}) {rest}")
        else:
            kept.append(str(part))
    return [Sql.parse(text) for text in (" ".join(kept), *added)]


@dataclass(frozen=True, slots=True)
class DmlStatement:
    """The parts of UPDATE or DELETE. ``head`` is the text before WHERE."""

    table: tuple[str, ...]
    alias: str
    columns: frozenset[str]
    head: Sql
    condition: Sql

    @classmethod
    def parse(cls, sql: Sql) -> DmlStatement:
        sql = sql[: sql.find("returning")]
        table, rest = sql.skip("update", "delete from", "only").take_name()
        rest, alias = rest.skip("*", "as"), table[-1]
        if rest and not rest.starts("set|using|where"):
            alias, rest = rest.name, rest[1:]
        columns: set[str] = set()
        if rest.starts("set"):
            ends = (
                i for i in range(1, len(rest)) if rest.starts("from|where", at=i) and rest.outline[i - 1] != "distinct"
            )
            for assignment in rest[1 : next(ends, len(rest))].split():
                columns.update(
                    part.name for part in (assignment.get_list() if assignment.starts("(") else [assignment])
                )
        where = sql.find("where")
        return cls(table, alias, frozenset(columns), sql[:where], sql[where + 1 :])
