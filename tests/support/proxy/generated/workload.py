"""Generation of a client's transactions, and their encoding in both query protocols."""

import itertools
from collections import deque
from collections.abc import Sequence
from dataclasses import dataclass, field
from random import Random

from holdfast.core.pgwire import messages as m
from tests.support.proxy.generated import statements as s
from tests.support.proxy.generated.backend import encode_row
from tests.support.proxy.generated.ledger import Ledger, Transaction
from tests.support.proxy.generated.statements import Action, Template


@dataclass(slots=True)
class Statement:
    template: Template
    number: int
    transaction: Transaction | None = None
    """The transaction that this COMMIT, or the end of this statement's batch, commits."""

    @property
    def text(self) -> bytes:
        return self.template.text.replace(b"#", b"%d" % self.number)


@dataclass(slots=True)
class Response:
    """A message that the client expects unless an error precedes it."""

    kind: int
    statement: Statement
    detail: bytes | None = None
    """The line of a row, or the name of a statement that the client will use again."""


@dataclass
class Batch:
    """Messages that one ReadyForQuery answers."""

    statements: Sequence[Statement]
    messages: list[bytes] = field(default_factory=list)
    responses: deque[Response] = field(default_factory=deque)
    may_be_cancelled: bool = False
    error: m.ErrorReport | None = None

    @property
    def transactions(self) -> list[Transaction]:
        return [statement.transaction for statement in self.statements if statement.transaction is not None]

    def expect_description(self, statement: Statement) -> None:
        self.responses.append(Response(m.ROW_DESCRIPTION if statement.template.columns else m.NO_DATA, statement))

    def expect_result(self, statement: Statement, *, is_suspended: bool = False) -> None:
        for line in (b"1", b"2")[: statement.template.row_count]:
            self.responses.append(Response(m.DATA_ROW, statement, line))
            if is_suspended and line == b"1":
                self.responses.append(Response(m.PORTAL_SUSPENDED, statement))
        self.responses.append(Response(m.COMMAND_COMPLETE, statement))


class Workload:
    """The source of one client's batches. Like a script, a transaction continues after an error."""

    def __init__(self, random: Random, ledger: Ledger, client: int, write_share: float = 0.6) -> None:
        self.prepared: dict[Template, bytes] = {}
        """The statements whose ParseComplete the client has received."""
        self.writes = [*s.WRITES, *[s.AMBIGUOUS_INSERT] * random.choice((0, 0, 0, 0, 0, 3))]
        self.reads = [*[s.READ] * 50, *[s.DIVISION] * 3, s.WIDE_READ]
        self.observed_client = client
        """The client whose writes the reads return."""
        self._random = random
        self._ledger = ledger
        self._client = client
        self._write_share = write_share
        self._extended_share = random.choice((0, 0.5, 1))
        self._grouped_share = random.choice((0, 0, 0.3, 0.7))
        self._numbers = itertools.count(1)
        self._names = itertools.count(1)

    def use_dialect(self, setting: Template) -> None:
        """Adapt the writes to a key of `DIALECTS` that has run."""
        self.writes = [*s.WRITES, *[s.DIALECTS[setting]] * 14]

    def build_single(self, template: Template) -> list[Batch]:
        return [self._encode([self._instantiate(template)])]

    def build_preparation(self) -> list[Batch]:
        """Prepare and describe a statement without running it."""
        statement = self._instantiate(self._random.choice((s.READ, s.READ, s.INSERT, s.BEGIN, s.COMMIT)))
        batch = Batch([])
        name = self._add_parse(batch, statement, is_named=self._random.random() < 0.5)
        batch.messages += [m.describe_statement(name), m.SYNC_MESSAGE]
        batch.responses.append(Response(m.PARAMETER_DESCRIPTION, statement))
        batch.expect_description(statement)
        return [batch]

    def build_transaction(self) -> list[Batch]:
        random = self._random
        if random.random() < 0.1:
            return self.build_single(random.choice((s.SET, s.SET, s.SET_CONFIG)))
        is_writing = random.random() < self._write_share
        if random.random() < (0.3 if is_writing else 0.65):
            return [self._encode(self._build_implicit(is_writing))]
        groups: list[list[Statement]] = []
        for statement in self._build_block(is_writing):
            if groups and random.random() < self._grouped_share:
                groups[-1].append(statement)
            else:
                groups.append([statement])
        if groups[-1][-1].template is s.COMMIT_AND_CHAIN:
            groups += [[self._instantiate(s.READ)], [self._instantiate(s.ROLLBACK)]]
        elif random.random() < self._grouped_share / 2:
            groups[-1] += self._build_implicit(is_writing and random.random() < 0.5)
        return [self._encode(group) for group in groups]

    def _instantiate(self, template: Template, transaction: Transaction | None = None) -> Statement:
        client = self.observed_client if template.action is Action.READ else self._client
        return Statement(template, client * s.NUMBERS_PER_CLIENT + next(self._numbers), transaction)

    def _build_write(self, transaction: Transaction, *, is_implicit: bool = False) -> Statement:
        statement = self._instantiate(self._random.choice(self.writes), transaction if is_implicit else None)
        transaction.writes.append(statement.number)
        self._ledger.intended[statement.number] = transaction
        return statement

    def _build_implicit(self, is_writing: bool) -> list[Statement]:
        count = 2 if self._random.random() < self._grouped_share / 2 else 1
        transaction = Transaction()
        if is_writing:
            return [self._build_write(transaction, is_implicit=True) for _ in range(count)]
        return [self._instantiate(self._random.choice(self.reads)) for _ in range(count)]

    def _build_block(self, is_writing: bool) -> list[Statement]:
        random = self._random
        transaction = Transaction()
        begins = (s.BEGIN, s.BEGIN, s.START) if is_writing else (s.BEGIN, s.BEGIN_READ_ONLY, s.BEGIN_READ_ONLY)
        block = [self._instantiate(random.choice(begins))]
        if random.random() < 0.3:
            block.append(self._instantiate(random.choice((s.SET_LOCAL, s.SET_LOCAL, s.SET, s.SET_CONFIG))))
        for _ in range(random.choice((1, 1, 2, 3))):
            if is_writing and random.random() < 0.7:
                block.append(self._build_write(transaction))
            else:
                block.append(self._instantiate(random.choice(self.reads)))
        if is_writing and random.random() < 0.1:
            undone = self._build_write(Transaction()) if random.random() < 0.5 else self._instantiate(s.DIVISION)
            block += [self._instantiate(s.SAVEPOINT), undone, self._instantiate(s.ROLLBACK_TO)]
        end = random.choices((s.COMMIT, s.END, s.ROLLBACK, s.COMMIT_AND_CHAIN), (14, 2, 3, 1))[0]
        return [*block, self._instantiate(end, None if end is s.ROLLBACK else transaction)]

    def _encode(self, statements: list[Statement]) -> Batch:
        batch = Batch(statements)
        if self._random.random() < self._extended_share:
            for statement in statements:
                self._add_extended(batch, statement)
            batch.messages.append(m.SYNC_MESSAGE)
            return batch
        self._forget_unnamed()
        batch.messages.append(m.query(s.SEPARATOR.join(statement.text for statement in statements)))
        for statement in statements:
            if statement.template.columns:
                batch.expect_description(statement)
            batch.expect_result(statement)
        return batch

    def _forget_unnamed(self) -> None:
        self.prepared = {template: name for template, name in self.prepared.items() if name}

    def _add_parse(self, batch: Batch, statement: Statement, *, is_named: bool) -> bytes:
        name = b"s%d" % next(self._names) if is_named else b""  # other clients use the same names for other statements
        batch.messages.append(m.parse(name, statement.template.text.replace(b"#", b"$1") + bytes(3)))
        batch.responses.append(Response(m.PARSE_COMPLETE, statement, name))
        return name

    def _add_extended(self, batch: Batch, statement: Statement) -> None:
        random = self._random
        template = statement.template
        name = self.prepared.get(template)
        if name is None and template.tag != b"SET" and random.random() < 0.25:
            name = self._add_parse(batch, statement, is_named=True)
        values = [b"%d" % statement.number] if b"#" in template.text else []
        if name is None:
            name = b""
            values = []
            self._forget_unnamed()
            batch.messages.append(m.parse(b"", statement.text + bytes(3)))
            batch.responses.append(Response(m.PARSE_COMPLETE, statement))
        batch.messages.append(m.message(m.BIND, b"\0" + name + bytes(3) + encode_row(values) + bytes(2)))
        batch.responses.append(Response(m.BIND_COMPLETE, statement))
        if random.random() < 0.6:
            batch.messages.append(m.message(m.DESCRIBE, b"P\0"))
            batch.expect_description(statement)
        is_suspended = template.action is Action.READ and random.random() < 0.05
        if is_suspended:
            batch.messages.append(m.message(m.EXECUTE, b"\0\0\0\0\1"))
        batch.messages.append(m.message(m.EXECUTE, bytes(5)))
        batch.expect_result(statement, is_suspended=is_suspended)
        if random.random() < 0.05:
            batch.messages.append(m.message(m.FLUSH))
