"""The comparison of the rows of two databases, which names the table, the columns and an example key.

Each server sums hashes of its rows, so no row crosses the network and their order does not matter. A table that
differs is scanned again, in groups by the hash of its key, until a differing group has a single row.

Generated columns are not replicated: each server computes them (manual, "Generated Columns"), and two versions can
disagree, as ``to_tsvector`` does for some words. They are therefore hashed apart from the stored values.
"""

import hashlib
from collections.abc import Awaitable, Callable
from dataclasses import dataclass, field, replace
from typing import Final

import psycopg

from holdfast.core.model.quoting import escape_for_terminal, format_name, quote_identifier
from holdfast.postgres.exemption import exempt
from holdfast.postgres.owner_login import read_table
from holdfast.postgres.session import Connection
from holdfast.system.tasks import gather_all

_GROUP_BITS: Final = 10
"""Each scan divides the remaining rows by 1,024."""
_MAX_PREFIX_BITS: Final = 40
"""Equal rows of a table without a key are never separated."""
_MAX_EXAMPLE_LENGTH: Final = 200
_COLUMNS: Final = """
SELECT attname, attgenerated <> '', coalesce(attnum = ANY ((indkey::int2[])[:indnkeyatts - 1]), false)
  FROM pg_attribute LEFT JOIN (
       SELECT * FROM pg_index WHERE indrelid = %(oid)s::oid AND (indisprimary OR indisreplident)
        ORDER BY indisreplident DESC LIMIT 1) AS key ON true
 WHERE attrelid = %(oid)s::oid AND attnum > 0 AND NOT attisdropped AND attgenerated <> 'v' ORDER BY attname
"""
"""Sorted by name, because a restore can reorder the columns of a table that inherits."""


@dataclass(frozen=True, slots=True)
class Scan:
    """A request to hash the rows whose key has a hash that ends in the ``prefix_bits`` bits of ``prefix``."""

    prefix: int = 0
    prefix_bits: int = 0
    group_bits: int = 0
    """The number of further bits by which the rows are grouped."""
    is_detailed: bool = False
    """Hash each column too, and return an example."""
    is_exported: bool = False
    """Read the rows with COPY, which gives other hashes and omits generated columns."""


@dataclass(slots=True)
class Digest:
    """The number of rows in a group, and the sums of their hashes."""

    count: int = 0
    stored: int = 0
    generated: int = 0
    columns: dict[str, int] = field(default_factory=dict)
    example: str = ""
    """The key of one row, or its ``ctid``."""


@dataclass(slots=True)
class TableDigest:
    """The result of a `Scan`. An empty group has no entry in ``groups``."""

    key: list[str]
    groups: dict[int, Digest]
    is_exported: bool

    def get_group(self, number: int = 0) -> Digest:
        return self.groups.get(number) or Digest()


Scanner = Callable[[list[str] | None, Scan], Awaitable[dict[str, TableDigest]]]
"""Scans the named tables, or all, of one database. All calls must use the same snapshot."""


@dataclass(slots=True)
class Comparison:
    """The result of `compare_tables`. The dictionaries have a description for each table's name."""

    table_count: int
    row_count: int
    differences: dict[str, str] = field(default_factory=dict)
    recomputed: dict[str, str] = field(default_factory=dict)
    """The tables that differ in generated columns only, so that no write was lost."""

    def list_notices(self, database: str) -> list[str]:
        notices = [
            f"warning: each server computes the generated columns of table {table} in {database} itself, "
            f"with different results ({description}). All other columns agree"
            for table, description in self.recomputed.items()
        ]
        if self.table_count:
            notices.append(f"compared {self.row_count:,} rows of {self.table_count} tables in {database}")
        return notices


async def compare_tables(scanners: dict[str, Scanner], only: list[str] | None = None) -> Comparison:
    """Compare the tables in two snapshots, whose ``scanners`` have names for messages. Raises what they raise."""
    first, second = await gather_all(scanner(only, Scan()) for scanner in scanners.values())
    first_name, second_name = scanners
    result = Comparison(len(first), sum(table.get_group().count for table in first.values()))
    for table in sorted(first.keys() | second.keys()):
        if table not in first or table not in second:
            result.differences[table] = f"the table is missing in {second_name if table in first else first_name}"
            continue
        digests = [first[table], second[table]]
        scan = Scan(is_exported=any(digest.is_exported for digest in digests))
        if digests[0].is_exported != digests[1].is_exported:
            digests = await _scan_both(scanners, table, scan)
        left, right = (digest.get_group() for digest in digests)
        if _get_stored(left) != _get_stored(right):
            counts = "" if left.count == right.count else f"{left.count:,} and {right.count:,} rows; "
            result.differences[table] = counts + await _describe(scanners, table, scan, _get_stored)
        elif left.generated != right.generated:
            result.recomputed[table] = await _describe(scanners, table, scan, lambda group: group.generated)
    return result


def _get_stored(group: Digest) -> object:
    return group.count, group.stored


async def _scan_both(scanners: dict[str, Scanner], table: str, scan: Scan) -> list[TableDigest]:
    results = await gather_all(scanner([table], scan) for scanner in scanners.values())
    return [result[table] for result in results]


async def _describe(scanners: dict[str, Scanner], table: str, whole: Scan, value: Callable[[Digest], object]) -> str:
    """Find one row for which ``value`` differs, and say how."""
    scan = whole
    while scan.prefix_bits < _MAX_PREFIX_BITS:
        first, second = await _scan_both(scanners, table, replace(scan, group_bits=_GROUP_BITS))
        numbers = first.groups.keys() | second.groups.keys()
        differing = [n for n in numbers if value(first.get_group(n)) != value(second.get_group(n))]
        if not differing:
            return "the table was truncated or rewritten during the comparison"
        scan = replace(scan, prefix=min(differing), prefix_bits=scan.prefix_bits + _GROUP_BITS)
        groups = [digest.get_group(scan.prefix) for digest in (first, second)]
        if max(group.count for group in groups) == 1:
            break

    digests = await _scan_both(scanners, table, replace(scan, is_detailed=True))
    left, right = (digest.get_group(scan.prefix) for digest in digests)
    first_name, second_name = scanners
    key = ", ".join(map(format_name, digests[0].key))
    if left.count == right.count and key and left.example == right.example:
        return f"{_name_columns(left, right)} for key ({key})={left.example}"
    if left.count < right.count:
        left, right = right, left
        first_name, second_name = second_name, first_name
    if key:
        return f"key ({key})={left.example} is missing in {second_name}"

    # Without a key, a row has no counterpart, so only whole columns can be compared.
    row = f"the row at ctid {left.example}" if left.example else "a row"
    description = f"{row} of {first_name} has no counterpart"
    digests = await _scan_both(scanners, table, replace(whole, is_detailed=True))
    left, right = (digest.get_group() for digest in digests)
    if left.count == right.count and left.columns != right.columns:
        return f"{_name_columns(left, right)}; {description}"
    return description


def _name_columns(left: Digest, right: Digest) -> str:
    names = sorted({format_name(name) for name, _ in left.columns.items() ^ right.columns.items()})
    return f"column {names[0]} differs" if len(names) == 1 else f"columns {', '.join(names)} differ"


@dataclass(frozen=True, slots=True)
class _Columns:
    stored: list[str]
    generated: list[str]
    key: list[str]


async def scan_table(
    reader: Connection, exporter: Connection, oid: int, name_parts: tuple[str, str], scan: Scan
) -> TableDigest:
    """Hash rows of table ``oid``, whose schema and name are ``name_parts``.

    Both connections must be in a transaction with the same snapshot. The owner's code can run in ``reader``, but
    not in ``exporter``, which takes over if ``reader`` may not see every row.
    Raises `PostgresError` and psycopg.Error.
    """
    rows = await (await exporter.execute(_COLUMNS, {"oid": oid})).fetchall()
    stored = [name for name, is_generated, _ in rows if not is_generated]
    generated = [name for name, is_generated, _ in rows if is_generated]
    key = [name for name, _, is_key in rows if is_key]
    columns = _Columns(stored, generated, key if set(key) <= set(stored) else [])
    if not scan.is_exported:
        try:
            groups = await _hash_in_server(reader, oid, name_parts, columns, scan)
        except psycopg.errors.InsufficientPrivilege:
            pass
        else:
            return TableDigest(columns.key, groups, is_exported=False)
    groups = await _hash_export(exporter, name_parts, columns, scan)
    return TableDigest(columns.key, groups, is_exported=True)


def _build_text(names: list[str]) -> str:
    """Return the columns as the text of a record, because a column's own cast to text could be the user's."""
    return f"ROW({', '.join(quote_identifier('t', name) for name in names)})::text"


def _build_sum(names: list[str]) -> str:
    return f"sum(hashtextextended({_build_text(names)}, 0))"


async def _hash_in_server(
    reader: Connection, oid: int, name_parts: tuple[str, str], columns: _Columns, scan: Scan
) -> dict[int, Digest]:
    key_hash = f"hashtextextended({_build_text(columns.key or columns.stored)}, 0)"
    condition = f"({key_hash} & {2**scan.prefix_bits - 1:d}) = {scan.prefix:d}" if scan.prefix_bits else "true"
    group = f"{key_hash} & {2 ** (scan.prefix_bits + scan.group_bits) - 1:d}" if scan.group_bits else None
    detailed = [*columns.stored, *columns.generated] if scan.is_detailed else []
    identity = _build_text(columns.key) if columns.key else "t.ctid::text"
    select_list = (
        group or f"{scan.prefix:d}",
        "count(*)",
        _build_sum(columns.stored),
        _build_sum([*columns.key, *columns.generated]) if columns.generated else "0",
        f"ARRAY[{', '.join(_build_sum([name]) for name in detailed)}]::numeric[]",
        # As bytes, because a database in SQL_ASCII can contain text that has no conversion.
        f"convert_to(min({identity}), 'SQL_ASCII')" if scan.is_detailed else "''::bytea",
    )
    rows = await read_table(reader, oid, name_parts, ", ".join(select_list), condition, group_by=group)
    groups = {}
    for number, count, stored, generated, sums, example in rows:
        if count:
            by_column = dict(zip(detailed, map(int, sums), strict=True))
            groups[number] = Digest(count, int(stored), int(generated), by_column, _format_example(example))
    return groups


async def _hash_export(
    exporter: Connection, name_parts: tuple[str, str], columns: _Columns, scan: Scan
) -> dict[int, Digest]:
    """Hash the rows in this process. This is slower, but COPY of a table evaluates nothing."""
    column_list = f"({', '.join(map(quote_identifier, columns.stored))})" if columns.stored else ""
    statement = f"COPY {quote_identifier(*name_parts)} {column_list} TO STDOUT (ENCODING 'SQL_ASCII')"
    positions = [columns.stored.index(name) for name in columns.key]
    groups: dict[int, Digest] = {}
    # The rollback releases the lock.
    async with exporter.transaction(force_rollback=True), exporter.cursor().copy(exempt(statement).encode()) as lines:
        async for line in lines:
            row = bytes(line[:-1])
            values = row.split(b"\t")
            key = [values[position] for position in positions]
            key_hash = _hash(b"\t".join(key or values))
            if key_hash % 2**scan.prefix_bits != scan.prefix:
                continue
            group = groups.setdefault(key_hash % 2 ** (scan.prefix_bits + scan.group_bits), Digest())
            group.count += 1
            group.stored += _hash(row)
            if scan.is_detailed:
                for name, value in zip(columns.stored, values, strict=False):  # a row without columns has one value
                    group.columns[name] = group.columns.get(name, 0) + _hash(value)
                group.example = _format_example(b"(" + b",".join(key) + b")") if key else ""
    return groups


def _hash(value: bytes) -> int:
    return int.from_bytes(hashlib.blake2b(value, digest_size=8).digest())


def _format_example(value: bytes) -> str:
    text = escape_for_terminal(value.decode(errors="backslashreplace")).replace("\n", "\\n")
    return text if len(text) <= _MAX_EXAMPLE_LENGTH else f"{text[:_MAX_EXAMPLE_LENGTH]}..."
