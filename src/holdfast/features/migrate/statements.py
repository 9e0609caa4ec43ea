"""A file's statements and transactions as psql runs them, found with PostgreSQL's parser."""

import re
from collections.abc import Iterable, Iterator, Sequence
from dataclasses import dataclass
from typing import Any, Final

import postgast
from postgast import pg_query_pb2 as ast

from holdfast.core.sql.lexer import remove_literals
from holdfast.features.migrate.types import MigrationRefusedError

type Node = Any
"""A message of the parse tree (PostgreSQL's ``parsenodes.h``)."""

DIRECT: Final = "direct"
BATCH: Final = "batch"
CONTRACT: Final = "contract"
QUERY_KINDS: Final = ("SelectStmt", "InsertStmt", "UpdateStmt", "DeleteStmt", "MergeStmt", "CreateTableAsStmt")

_DIRECTIVE: Final = re.compile(r"--\s*holdfast:\s*(.*?)\s*", re.IGNORECASE)
_SECRET: Final = re.compile(r"password|secret", re.IGNORECASE)
_COMMITS: Final = re.compile(r"\b(commit|rollback)\s*(;|and\b)|\bcall\s+\S+\s*\(", re.IGNORECASE)
_LOCATION: Final = re.compile(r"^ *\w*(location|list_start|list_end): -?\d+\n", re.MULTILINE)
_COMMENTS: Final = (ast.SQL_COMMENT, ast.C_COMMENT)
_BEGIN: Final = (ast.TRANS_STMT_BEGIN, ast.TRANS_STMT_START)
_END: Final = (ast.TRANS_STMT_COMMIT, ast.TRANS_STMT_ROLLBACK)
_LEXER_SETTINGS: Final = {"standard_conforming_strings": ("on", "true"), "client_encoding": ("utf8", "utf-8")}
_SET_CONFIG: Final = re.compile(r"select\s+(pg_catalog\.)?set_config\('[^']*',\s*'[^']*',\s*\w+\)", re.IGNORECASE)


@dataclass(frozen=True, slots=True, eq=False)
class Statement:
    """One statement without its semicolon, and the ``-- holdfast:`` comments before it."""

    text: str
    line: int
    node: Node
    directives: frozenset[str] = frozenset()

    @property
    def kind(self) -> str:
        return get_kind(self.node)

    @property
    def control(self) -> int | None:
        """The ``TransactionStmtKind``, if it is a transaction control statement."""
        return int(self.node.kind) if self.kind == "TransactionStmt" else None

    @property
    def is_setting(self) -> bool:
        """True if its only effect is on the session's settings."""
        return self.kind == "VariableSetStmt" or bool(_SET_CONFIG.fullmatch(self.text))

    @property
    def takes_snapshot(self) -> bool:
        """False if it may precede SET TRANSACTION (``PlannedStmtRequiresSnapshot``)."""
        kinds = ("TransactionStmt", "LockStmt", "VariableSetStmt", "VariableShowStmt", "ConstraintsSetStmt")
        return self.kind not in (*kinds, "ListenStmt", "NotifyStmt", "UnlistenStmt", "CheckPointStmt")

    @property
    def runs_code(self) -> bool:
        """True if its effect may depend on the rows, or on functions and triggers."""
        kinds = ("DoStmt", "CallStmt", "ExecuteStmt", "ExplainStmt", "FetchStmt", "CopyStmt", "RefreshMatViewStmt")
        return self.kind in (*QUERY_KINDS, *kinds, "TruncateStmt", "ConstraintsSetStmt") and not self.is_setting

    @property
    def is_procedural(self) -> bool:
        """True if a migration would use it to run code that changes the schema or the session."""
        return self.kind in ("DoStmt", "CallStmt", "SelectStmt") and not self.is_setting


@dataclass(frozen=True, slots=True, eq=False)
class Transaction:
    """A transaction block, or one statement outside a block."""

    statements: tuple[Statement, ...]
    directives: frozenset[str]
    is_block: bool = False
    begin: str = "BEGIN"
    end: str = "COMMIT"

    @property
    def line(self) -> int:
        return self.statements[0].line

    @property
    def text(self) -> str:
        return ";\n".join((self.begin, *(statement.text for statement in self.statements), self.end))

    @property
    def may_commit_itself(self) -> bool:
        first = self.statements[0]
        return not self.is_block and first.kind in ("DoStmt", "CallStmt") and bool(_COMMITS.search(first.text))

    def describe(self) -> str:
        first = abbreviate(self.statements[0].text)
        others = len(self.statements) - 1
        return f"{first} (and {others} more)" if others else first


def get_kind(node: Node) -> str:
    return type(node).__name__


def copy_node(node: Node) -> Node:
    result = type(node)()
    result.CopyFrom(node)
    return result


def find_nodes(node: Node, kind: str) -> Iterator[Node]:
    return (child for _, child in postgast.walk(node) if get_kind(child) == kind)


def list_commands(statement: Statement) -> list[Node]:
    """Return the actions of an ALTER TABLE statement, and none for any other."""
    return [item.alter_table_cmd for item in statement.node.cmds] if statement.kind == "AlterTableStmt" else []


def get_definition(command: Node) -> Node:
    """Return the wrapper of the column or constraint of an ALTER TABLE action."""
    return getattr(command, "def")


def with_commands(node: Node, commands: Iterable[Node]) -> Node:
    """Return a copy of an ALTER TABLE statement with other actions."""
    result = copy_node(node)
    del result.cmds[:]
    result.cmds.extend(ast.Node(alter_table_cmd=command) for command in commands)
    return result


def format_statement(node: Node) -> str:
    """Return the SQL of a statement's parse tree."""
    field = re.sub(r"(?<!^)(?=[A-Z])", "_", get_kind(node)).lower()
    tree = postgast.parse("")
    tree.stmts.add(stmt=ast.Node(**{field: node}))
    return str(postgast.deparse(tree))


def format_expression(wrapper: Node) -> str:
    select = parse_statement("SELECT 1")
    select.target_list[0].res_target.val.CopyFrom(wrapper)
    return format_statement(select).removeprefix("SELECT ")


def can_format(node: Node) -> bool:
    """Return whether `format_statement` keeps the meaning. It prints ``(a OR b) IS NULL`` without parentheses."""
    try:
        return _LOCATION.sub("", str(parse_statement(format_statement(node)))) == _LOCATION.sub("", str(node))
    except postgast.PgQueryError:
        return False


def parse_statement(sql: str) -> Node:
    return postgast.unwrap_node(postgast.parse(sql).stmts[0].stmt)


def parse_expression(sql: str) -> Node:
    return parse_statement(f"SELECT {sql}").target_list[0].res_target.val


def abbreviate(sql: str, width: int = 100) -> str:
    """Return the start of a statement for messages, the DCS and the audit log. A password is left out."""
    text = remove_literals(sql[: 10 * width]) if _SECRET.search(sql) else " ".join(sql.split())
    return text if len(text) <= width else f"{text[: width - 3]}..."


def refuse_line(line: int, problem: str) -> MigrationRefusedError:
    return MigrationRefusedError(f"cannot run line {line}: {problem}")


def split_script(script: str) -> list[Statement]:
    """Return all statements, including BEGIN and COMMIT. Raises `MigrationRefusedError` for a syntax error."""
    if "\0" in script:
        raise MigrationRefusedError("cannot run the file: it contains a zero byte. Convert it to UTF-8")
    try:
        tree = postgast.parse(script)
    except postgast.PgQueryError as error:
        line = script.count("\n", 0, error.cursorpos) + 1
        hint = "Correct it. The meta-commands, variables and COPY data of psql are not supported"
        raise refuse_line(line, f"{abbreviate(error.message)}. {hint}") from None
    source = script.encode()  # the parser counts bytes
    statements: list[Statement] = []
    position = 0
    line = 1
    for raw in tree.stmts:
        end = raw.stmt_location + raw.stmt_len if raw.stmt_len else len(source)
        comments = source[position : raw.stmt_location]
        text = source[raw.stmt_location : end]
        line += comments.count(b"\n")
        directives = _read_directives(comments, line, is_first=not statements)
        tokens = [token for token in postgast.scan(text.decode()).tokens if token.token not in _COMMENTS]
        _reject_directives(text, line)
        statements.append(Statement(text[: tokens[-1].end].decode(), line, postgast.unwrap_node(raw.stmt), directives))
        line += text.count(b"\n")
        position = end
    _reject_directives(source[position:], line)
    return statements


def _find_directives(source: bytes) -> Iterator[tuple[str, int]]:
    if b"holdfast:" in source.lower():
        for token in postgast.scan(source.decode()).tokens:
            if match := _DIRECTIVE.fullmatch(source[token.start : token.end].decode()):
                yield match[1].lower(), token.start


def _reject_directives(source: bytes, line: int) -> None:
    for name, _ in _find_directives(source):
        raise refuse_line(line, f"`-- holdfast: {name}` is misplaced. Put it on its own line before a statement")


def _read_directives(comments: bytes, line: int, *, is_first: bool) -> frozenset[str]:
    found = list(_find_directives(comments))
    for name, offset in found:
        if name not in (DIRECT, BATCH, CONTRACT):
            raise refuse_line(line, f"`-- holdfast: {name}` is unknown. Use direct, batch or contract")
        if not is_first and b"\n" not in comments[:offset]:  # it may be meant for the previous statement
            _reject_directives(comments, line)
    return frozenset(name for name, _ in found)


def read_transactions(script: str, *, single_transaction: bool = False) -> list[Transaction]:
    """Return a file's transactions. ``single_transaction`` is psql's option. Raises `MigrationRefusedError`."""
    statements = split_script(script)
    if single_transaction:
        statements = [*split_script("BEGIN"), *statements, *split_script("COMMIT")]
    transactions = []
    block: list[Statement] = []
    phase: frozenset[str] = frozenset()
    for statement in statements:
        _check_statement(statement, is_in_block=bool(block))
        phase |= statement.directives & {CONTRACT}
        if statement.control in _END:
            if len(block) > 1:
                directives = phase.union(*(member.directives for member in block))
                end = "COMMIT" if statement.control == ast.TRANS_STMT_COMMIT else "ROLLBACK"
                begin = block[0].text if block[0].node.options else "BEGIN"
                transactions.append(Transaction(tuple(block[1:]), directives, True, begin, end))
            block = []
        elif block or statement.control in _BEGIN:
            block.append(statement)
        else:
            transactions.append(Transaction((statement,), phase | statement.directives))
    if block:
        raise refuse_line(block[0].line, "the transaction has no end, so psql would roll it back. Add COMMIT")
    return transactions


def _check_statement(statement: Statement, *, is_in_block: bool) -> None:
    node = statement.node
    problem = ""
    if statement.control is not None and (node.chain or node.gid):
        problem = "chained and prepared transactions are not supported. Use COMMIT and BEGIN"
    elif statement.kind == "CopyStmt" and not node.filename:
        problem = "COPY from or to the client is not supported. Use INSERT, or run it with psql"
    elif statement.kind == "DiscardStmt":
        problem = "DISCARD is not supported. Remove it"
    elif statement.is_setting and _changes_lexer(statement.text.lower()):
        problem = "the file must use UTF-8 and standard-conforming strings. Convert it"
    elif is_in_block and statement.directives & {BATCH, CONTRACT}:
        problem = "a transaction cannot be divided into batches or phases. Commit it before this statement"
    elif BATCH in statement.directives and statement.kind not in ("UpdateStmt", "DeleteStmt"):
        problem = "only UPDATE and DELETE can run in batches. Remove `-- holdfast: batch`"
    elif not is_in_block and (statement.kind == "LockStmt" or statement.control not in (None, *_BEGIN, *_END)):
        problem = "the statement needs a transaction block. Add BEGIN and COMMIT, or use --single-transaction"
    if problem:
        raise refuse_line(statement.line, problem)


def _changes_lexer(text: str) -> bool:
    words = set(re.findall(r"[\w-]+", re.sub(r"^set\s+names\b", "client_encoding", text)))
    return any(name in words and words.isdisjoint((*ok, "reset", "default")) for name, ok in _LEXER_SETTINGS.items())


def list_settings(transactions: Sequence[Transaction]) -> list[str]:
    """Return the statements that give a new session the settings that ``transactions`` have made."""
    result = []
    for transaction in transactions:
        if any(statement.is_setting for statement in transaction.statements):
            kept = [s.text for s in transaction.statements if s.is_setting or s.control is not None]
            result += [transaction.begin, *kept, transaction.end]
    return result
