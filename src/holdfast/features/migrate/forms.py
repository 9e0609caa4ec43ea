"""The observed effects of a transaction, and the online form that is derived from them."""

from collections.abc import Collection, Sequence
from dataclasses import dataclass, field
from typing import NamedTuple

from holdfast.core.model.quoting import format_name, quote_identifier, quote_regclass
from holdfast.features.migrate.statements import Node, Statement, Transaction
from holdfast.features.migrate.types import Method


class Table(NamedTuple):
    """A relation under the name that it has when the transaction begins. ``kind`` is its ``relkind``."""

    schema: str
    name: str
    kind: str = "r"

    @property
    def sql(self) -> str:
        return quote_identifier(self.schema, self.name)

    @property
    def oid_sql(self) -> str:
        """An expression for the OID, which is null if the relation does not exist."""
        return f"pg_catalog.to_regclass({quote_regclass(self.schema, self.name)})"

    def __str__(self) -> str:
        return format_name(self.schema, self.name)


class Column(NamedTuple):
    """A row of ``pg_attribute``."""

    number: int
    type: str
    is_not_null: bool
    modifier: int
    declared_type: str
    """The type with its modifier."""
    collation: int | None
    """0 for the default collation, and None if the type has none."""
    is_generated: bool
    has_implicit_default: bool
    """True for an identity column, and for a domain that has a default."""
    has_exact_cast: bool
    """True if an explicit cast to the type is known to equal an assignment."""


class Check(NamedTuple):
    """A part of a table that can reject a row: an index, a check, a generated column or, without a name, NOT NULL."""

    name: str
    columns: frozenset[int]
    """0 stands for the whole row."""
    is_unique: bool

    def reads(self, numbers: Collection[int]) -> bool:
        return bool(numbers) and not self.columns.isdisjoint((0, *numbers))


class Index(NamedTuple):
    """A row of ``pg_index``."""

    oid: int
    name: str
    table: int


class Constraint(NamedTuple):
    """A row of ``pg_constraint``."""

    oid: int
    name: str
    kind: str
    table: int
    key: list[int]
    referenced_table: int
    referenced_key: list[int]
    match: str
    is_valid: bool
    definition: str = ""
    names: Sequence[str] = ()
    referenced_names: Sequence[str] = ()
    comparisons: Sequence[Sequence[str]] = ()
    """For each column of a foreign key, the SQL that follows the referenced column and the referencing one."""
    has_action: bool = False
    """True for a foreign key that changes the referencing rows."""

    @property
    def columns(self) -> list[tuple[int, int]]:
        """The table and the number of each column on either side."""
        return [(self.table, n) for n in self.key] + [(self.referenced_table, n) for n in self.referenced_key]


@dataclass(frozen=True, slots=True)
class Catalog:
    """The columns of a table, the constraints on it or to it, and the indexes of it and its partitions."""

    columns: dict[str, Column] = field(default_factory=dict)
    constraints: tuple[Constraint, ...] = ()
    indexes: tuple[Index, ...] = ()
    checks: frozenset[Check] = frozenset()
    name: str = ""
    has_children: bool = False


class Insertion(NamedTuple):
    """The only tables that an INSERT uses. ``source`` is 0 if it reads none."""

    table: int
    source: int = 0


@dataclass(frozen=True, slots=True)
class Effect:
    """The effect of a statement on the copy of the schema. Relations are given by their OIDs there."""

    statement: Statement
    scanned: frozenset[int] = frozenset()
    """The large tables that it may read in full."""
    rewritten: frozenset[int] = frozenset()
    locks: tuple[tuple[int, str], ...] = ()
    """The locks of the transaction so far that block clients."""
    target: int = 0
    """The table that ``before`` and ``after`` describe."""
    before: Catalog = field(default_factory=Catalog)
    after: Catalog = field(default_factory=Catalog)
    enum_schema: str = ""
    """The schema of the enum type that it has created."""
    insertion: Insertion | None = None


class Reference(NamedTuple):
    """The quoted columns of a foreign key, and its conditions on a referencing row ``c`` and a referenced row ``p``."""

    own: Sequence[str]
    parent: Table
    referenced: Sequence[str]
    is_checked: str
    matches: str


@dataclass(frozen=True, slots=True)
class Prebuilt:
    """An index or a constraint that is built under a temporary name before the transaction."""

    table: Table
    name: str
    title: str
    create: str
    """Empty if an existing constraint enforces the same, or if ``logged`` is set."""
    violations: str = ""
    """The query for rows that violate a constraint; empty for an index."""
    drop: str = ""
    """The statement with which the transaction begins, if the constraint only serves as a proof."""
    logged: Reference | None = None
    """The foreign key, if a `KeyLog` proves it."""


class Value(NamedTuple):
    """The value of a column of a shadow table, as an expression of the original row."""

    sql: str
    is_literal: bool = False
    original: str = ""
    """The column of the original table that has an equal value, if any."""
    text_of: str = ""
    """The integer column of the original table whose text it is, if any."""

    @property
    def key_source(self) -> str:
        """The column of the original table whose values correspond to these one to one, if any."""
        return self.original or self.text_of


@dataclass(slots=True)
class Shadow:
    """The changes that are made to a copy of a table, which replaces the table in the transaction."""

    table: Table
    foreign_keys: set[str]
    """The names of those on the table or to it, which the rehearsal has seen."""
    swap_at: Statement
    final_name: str
    """The name of the table after ``swap_at``."""
    statements: dict[Statement, Node] = field(default_factory=dict)
    """The part of each statement that defines the copy."""
    values: dict[str, Value] = field(default_factory=dict)
    deletions: list[str] = field(default_factory=list)
    """The conditions of the rows that are left out, in the order of their evaluation."""
    expressions: list[Node] = field(default_factory=list)
    """The file's expressions, of which the values and the conditions consist."""
    row_changes: set[str] = field(default_factory=set)
    """The kinds of the UPDATE and DELETE statements whose work the copy does."""


@dataclass(slots=True)
class PlannedTransaction:
    """A transaction of the file, and the way to run it."""

    transaction: Transaction
    method: Method = Method.AS_WRITTEN
    warning: str = ""
    locks: list[tuple[Table, str]] = field(default_factory=list)
    """The tables to lock at the start, with their modes."""
    prebuilt: list[Prebuilt] = field(default_factory=list)
    shadows: list[Shadow] = field(default_factory=list)
    types: dict[str, str] = field(default_factory=dict)
    """The statement that creates each new enum type of the shadow tables, by the name of its temporary schema."""
    replacements: dict[Statement, list[str]] = field(default_factory=dict)
    validations: tuple[str, ...] = ()

    @property
    def is_online(self) -> bool:
        return self.method in (Method.PREBUILT, Method.SHADOW)
