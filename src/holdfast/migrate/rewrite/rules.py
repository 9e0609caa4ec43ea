"""The statements that record changes, transfer rows and swap the tables, in either direction."""

from __future__ import annotations

import re
from collections.abc import Iterable, Iterator, Sequence
from dataclasses import dataclass
from typing import Final

from holdfast.migrate.rewrite.types import Column, Definition, RewritePlan, Stage, select_stages, unmark
from holdfast.sql.lexer import SqlToken, TokenKind, tokenize

COPYING_SETTING: Final = "holdfast.copying"
_TABLE_NAME: Final = re.compile(r'(?:[^"\s]|"[^"]*")+')


@dataclass(frozen=True, slots=True)
class ColumnAction:
    """An ALTER COLUMN action. ``column`` is not quoted."""

    column: str
    changes_type: bool
    restarts: bool
    using: str
    using_words: tuple[str, ...]


def get_actions_text(statement: str) -> str:
    """Return what follows the table's name in a statement that begins with ``ALTER TABLE name``."""
    return _TABLE_NAME.sub("", statement, count=3).strip()


def parse_column_actions(actions: str) -> Iterator[ColumnAction]:
    text = actions.encode().decode("latin-1")
    groups: list[list[tuple[SqlToken, int, int]]] = [[]]
    depth = 0
    for token, start, end in tokenize(text):
        if token == (TokenKind.SYMBOL, ",") and not depth:
            groups.append([])
        elif token is not None:
            depth += (token.text in "([") - (token.text in ")]") if token.kind is TokenKind.SYMBOL else 0
            groups[-1].append((token, start, end))
    for group in groups:
        words = [token.text if token.kind is TokenKind.WORD else "" for token, _, _ in group]
        if len(words) < 3 or words[0] != "alter" or words[1] == "constraint":
            continue
        token, start, end = group[position := 1 + (words[1] == "column")]
        name = (
            token.text.encode("latin-1")
            if token.kind is TokenKind.QUOTED
            else text[start:end].encode("latin-1").lower()
        )
        rest = words[position + 1 :]
        changes_type = rest[:1] == ["type"] or rest[:2] == ["set", "data"]
        using = group[words.index("using") + 1 :] if changes_type and "using" in rest else []
        expression = text[using[0][1] : using[-1][2]].encode("latin-1").decode() if using else ""
        yield ColumnAction(
            name.decode(), changes_type, "restart" in rest, expression, tuple(t.text for t, _, _ in using)
        )


def join_statements(statements: Iterable[str]) -> str:
    return unmark(";\n".join(filter(None, statements)))


def find_differences(expected: Iterable[Definition], actual: Iterable[Definition]) -> list[str]:
    """Return the names of the definitions that were added, removed or changed. Validation does not count."""
    changed = {(d.name, d.create) for d in expected} ^ {(d.name, d.create) for d in actual}
    return sorted({name for name, _ in changed})


def _convert(column: Column) -> str:
    """Return the value in the new table as an expression over a row of the old one."""
    return f"CAST(({column.conversion}) AS {column.new_type})" if column.conversion else column.name


def _as_text(values: Sequence[tuple[str, Column]]) -> str:
    """Return an expression that is equal for equal rows. Not every type has an equality operator."""
    return f"ROW({', '.join(f'trim_scale({v})' if c.new_type == 'numeric' else v for v, c in values)})::text"


class Side:
    """The old or the new table, with the schema that contains its change log and, while inactive, the table."""

    def __init__(self, plan: RewritePlan, *, is_new: bool) -> None:
        self.plan = plan
        self.is_new = is_new
        self.schema = f"{plan.prefix}_{'new' if is_new else 'old'}"
        self.inactive_table = f"{self.schema}.{plan.name}"
        self.changes = f"{self.schema}.holdfast_changes"
        self.truncated = f"{self.schema}.holdfast_truncated"
        self.inactive = f"{self.schema}.holdfast_inactive"
        self.key = [column for name in plan.key for column in plan.columns if column.name == name]
        self.log_key = [f"holdfast_key_{number}" for number in range(len(plan.key))]
        self.attached = select_stages(plan.new if is_new else plan.old, Stage.ATTACHED)

    def get_type(self, column: Column) -> str:
        return column.new_type if self.is_new else column.old_type

    def cast(self, column: Column, value: str) -> str:
        """Return an expression that casts a value of the other table, and is null if that fails."""
        return f"{self.schema}.holdfast_cast_{self.plan.columns.index(column)}({value})" if column.conversion else value

    def build_log(self) -> Iterator[str]:
        """Yield the statements that create the change log and its functions.

        The log has no constraint and no sequence, so a client neither waits nor fails, and keeps its ``lastval()``.
        """
        table, key = self.inactive_table if self.is_new else self.plan.table, ", ".join(self.plan.key)
        arguments = ", ".join(f"${number + 1}" for number in range(len(self.key)))
        function = "LANGUAGE plpgsql SECURITY DEFINER SET search_path = pg_catalog, pg_temp"
        yield f"""
            CREATE TABLE {self.changes} ({", ".join(self.log_key)}, logged_at)
                AS SELECT {key}, now() FROM {table} WITH NO DATA;
            CREATE INDEX ON {self.changes} (logged_at);
            ALTER TABLE {self.changes} ENABLE ROW LEVEL SECURITY, SET (vacuum_truncate = off);
            CREATE TABLE {self.truncated} ();
            CREATE TABLE {self.inactive} AS SELECT WHERE {self.is_new};
            CREATE FUNCTION {self.schema}.holdfast_record({", ".join(map(self.get_type, self.key))})
            RETURNS boolean {function} AS $$ BEGIN
                INSERT INTO {self.changes} VALUES ({arguments}, clock_timestamp());
                RETURN false;
            END $$;
            GRANT EXECUTE ON FUNCTION {self.schema}.holdfast_record TO PUBLIC;
            CREATE FUNCTION {self.schema}.holdfast_trigger() RETURNS trigger {function} AS $$ BEGIN
                IF TG_OP = 'TRUNCATE' THEN
                    INSERT INTO {self.truncated} DEFAULT VALUES;
                ELSIF EXISTS (SELECT FROM {self.inactive}) THEN
                    RAISE serialization_failure USING HINT = 'Retry the transaction.',
                        MESSAGE = 'could not serialize access due to a concurrent rewrite of ' || TG_TABLE_NAME;
                END IF;
                RETURN NULL;
            END $$;
            CREATE FUNCTION {self.schema}.holdfast_reject(text) RETURNS boolean LANGUAGE plpgsql
                AS 'BEGIN RAISE data_exception USING MESSAGE = $1; END';
            CREATE FUNCTION {self.schema}.holdfast_is_copying() RETURNS boolean LANGUAGE sql IMMUTABLE
                RETURN coalesce(current_setting('{COPYING_SETTING}', true) = 'on', false)"""
        for column in self.plan.columns:
            if column.conversion:
                source, target = column.old_type if self.is_new else column.new_type, self.get_type(column)
                yield f"""
                    CREATE FUNCTION {self.cast(column, source)} RETURNS {target} LANGUAGE plpgsql AS $cast$ BEGIN
                        BEGIN RETURN CAST($1 AS {target});
                        EXCEPTION WHEN cannot_coerce THEN RETURN CAST($1::text AS {target}); END;
                    EXCEPTION WHEN data_exception OR check_violation THEN RETURN NULL;
                    END $cast$"""

    def build_triggers(self) -> list[Definition]:
        """Return the triggers that fill the change log.

        The WHEN conditions do the work and are false. Unlike a function's body, they follow a renamed column and
        prevent its removal, and they queue no event.
        """
        old, new = (", ".join(f"{row}.{name}" for name in self.plan.key) for row in ("OLD", "NEW"))
        record = f"{self.schema}.holdfast_record"
        triggers = {
            "insert": ("AFTER INSERT", f"ROW WHEN ({record}({new}))"),
            "change": ("AFTER UPDATE OR DELETE", f"ROW WHEN ({record}({old}))"),
            "key": ("AFTER UPDATE", f"ROW WHEN (CASE WHEN ({old}) <> ({new}) THEN {record}({new}) END)"),
            "truncate": ("AFTER TRUNCATE", "STATEMENT"),
            "snapshot": (
                "BEFORE INSERT OR UPDATE OR DELETE",
                "STATEMENT WHEN (current_setting('transaction_isolation') IN ('repeatable read', 'serializable'))",
            ),
        }
        table = self.plan.table
        return [
            Definition(
                Stage.ATTACHED,
                f"trigger {(name := f'{self.plan.prefix}_{suffix}')}",
                f"CREATE TRIGGER {name} {events} ON {table} FOR EACH {level} EXECUTE FUNCTION "
                f"{self.schema}.holdfast_trigger(); ALTER TABLE {table} ENABLE ALWAYS TRIGGER {name}",
                f"DROP TRIGGER {name} ON {table}",
            )
            for suffix, (events, level) in triggers.items()
        ]

    def build_policy(self, table: str) -> str:
        """Return the policy that shows every row to the migration.

        Its function is declared immutable so that the planner removes it from the queries of the clients.
        """
        condition = f"{self.schema}.holdfast_is_copying()"
        return f"CREATE POLICY {self.plan.prefix}_copy ON {table} FOR SELECT TO CURRENT_USER USING ({condition})"


class Transfer:
    """The transfer of rows from the active table to the inactive one: forward to the new table, or back."""

    def __init__(self, plan: RewritePlan, *, is_forward: bool) -> None:
        self.plan = plan
        self.is_forward = is_forward
        self.source = Side(plan, is_new=not is_forward)
        self.target = Side(plan, is_new=is_forward)
        self._key = ", ".join(f"{plan.name}.{name}" for name in plan.key)
        self._log_key = ", ".join(self.source.log_key)
        self._target_key = ", ".join(f"{name}_target" for name in self.source.log_key)

    def select_key(self, condition: str, *, offset: int = 0, is_descending: bool = False) -> str:
        """Return the query for one key of the active table, as a list of SQL literals."""
        literals = ", ".join(f"quote_literal({name})" for name in self.plan.key)
        order = ", ".join(f"{name} {'DESC' if is_descending else 'ASC'}" for name in self.plan.key)
        return (
            f"SELECT concat_ws(', ', {literals}) FROM (SELECT {self._key} FROM ONLY {self.plan.table} "
            f"WHERE {condition} ORDER BY {order} OFFSET {offset} LIMIT 1) AS found"
        )

    def in_range(self, after: str | None, last: str) -> str:
        return f"({self._key}) <= ({last})" + (f" AND ({self._key}) > ({after})" if after else "")

    def copy_rows(self, condition: str) -> str:
        return self._insert_new(f"ONLY {self.plan.table}", condition)

    def apply_changes(self, limit: int | None) -> str:
        """Return the statement that consumes log entries, replaces their rows, and returns the number of entries.

        It reads the log and the rows with one snapshot, so the order of the entries is irrelevant. The condition on
        ``deleted`` completes the deletions first, which prevents transient violations of unique indexes.
        """
        log, target, name = self.source.changes, self.target.inactive_table, self.plan.name
        rows = f"""holdfast_keys CROSS JOIN LATERAL (
            SELECT * FROM ONLY {self.plan.table} WHERE ({self._key}) = ({self._log_key}) OFFSET 0)"""
        condition = "(SELECT count(*) FROM holdfast_deleted) >= 0"
        insert = (
            self._insert_new(f"{rows} AS {name}", condition) if self.is_forward else self._insert_old(rows, condition)
        )
        return f"""
            WITH holdfast_entries AS (
                DELETE FROM {log} WHERE ctid = ANY (ARRAY(
                    SELECT ctid FROM {log} ORDER BY logged_at LIMIT {limit or "ALL"})) RETURNING *),
            {self._define_keys("holdfast_entries")},
            holdfast_deleted AS (
                DELETE FROM {target} WHERE ctid = ANY (ARRAY(SELECT found.ctid FROM holdfast_keys, LATERAL (
                    SELECT ctid FROM {target} WHERE ({self._key}) = ({self._target_key}) OFFSET 0) AS found))
                RETURNING 1),
            holdfast_inserted AS ({insert})
            SELECT count(*) FROM holdfast_entries"""

    def compare(self) -> str:
        """Return the query for each table's row count and checksum, without the rows that are still in the log."""
        columns = [column for column in self.plan.columns if column.is_repeatable and not column.is_generated]

        def summarize(side: Side, table: str, key: str) -> str:
            row = _as_text([(column.name if side.is_new else _convert(column), column) for column in columns])
            return f"""(SELECT count(*), sum(hashtextextended({row} COLLATE "C", 0)) FROM ONLY {table}
                        WHERE NOT EXISTS (SELECT FROM holdfast_keys WHERE ({self._key}) = ({key})))"""

        return f"""
            WITH {self._define_keys(self.source.changes)}
            SELECT *, EXISTS (SELECT FROM {self.source.truncated})
            FROM {summarize(self.source, self.plan.table, self._log_key)} AS source,
                 {summarize(self.target, self.target.inactive_table, self._target_key)} AS target"""

    def swap(self) -> Iterator[str]:
        """Yield the statements that exchange the tables. Indexes and identity sequences move with their table."""
        plan, source, target = self.plan, self.source, self.target
        external, is_forced = select_stages(plan.old, Stage.EXTERNAL), plan.table in plan.forced_tables
        yield from (definition.drop for definition in (*external, *source.attached, *source.build_triggers()))
        yield f"DROP POLICY {plan.prefix}_copy ON {plan.table}" if is_forced else ""
        yield f"ALTER TABLE {plan.table} SET SCHEMA {source.schema}"
        yield f"ALTER TABLE {target.inactive_table} SET SCHEMA {plan.schema}"
        for schema, name in plan.statistics:
            yield f"ALTER STATISTICS {schema}.{name} SET SCHEMA {source.schema}"
            yield f"ALTER STATISTICS {target.schema}.{name} SET SCHEMA {schema}"
        for name in plan.sequences:
            sequence = f"{plan.schema}.{name}".replace("'", "''")
            yield f"SELECT setval('{sequence}', last_value, is_called) FROM {source.schema}.{name}"
        yield from (definition.create for definition in (*target.attached, *target.build_triggers(), *external))
        if plan.sets_logged is not None:
            persistence = "LOGGED" if plan.sets_logged == self.is_forward else "UNLOGGED"
            yield from (f"ALTER {d.name} SET {persistence}" for d in external if d.name.startswith("sequence "))
        yield target.build_policy(plan.table) if is_forced else ""
        yield f"DELETE FROM {target.inactive}; INSERT INTO {source.inactive} DEFAULT VALUES"

    def _define_keys(self, entries: str) -> str:
        """Return the distinct keys of log entries, and those of the target. A key that it cannot contain is null."""
        mapped = []
        for column, name in zip(self.source.key, self.source.log_key, strict=True):
            value = self.target.cast(column, name)
            mapped.append(f"CASE WHEN {self.source.cast(column, value)} = {name} THEN {value} END AS {name}_target")
        return f"""holdfast_keys AS MATERIALIZED (
            SELECT *, {", ".join(mapped)} FROM (SELECT DISTINCT {self._log_key} FROM {entries}) AS logged)"""

    def _require(self, condition: str, message: str) -> str:
        return f"CASE WHEN {condition} THEN true ELSE {self.target.schema}.holdfast_reject({message}) END"

    def _insert_new(self, rows: str, condition: str) -> str:
        """Return the INSERT into the new table. It uses assignment casts, like ALTER TABLE."""
        columns = [column for column in self.plan.columns if not column.is_generated]
        checks = [
            self._require(
                f"{_convert(c)} = CAST({c.name} AS {c.new_type}) AND CAST({_convert(c)} AS {c.old_type}) = {c.name}",
                f"format('the conversion of the key %s is not a reversible cast', ROW({self._key}))",
            )
            for c in self.source.key
            if c.conversion
        ]
        return f"""
            INSERT INTO {self.target.inactive_table} ({", ".join(c.name for c in columns)}) OVERRIDING SYSTEM VALUE
            SELECT {", ".join(f"({c.conversion or c.name})" for c in columns)}
            FROM {rows} WHERE {" AND ".join((condition, *checks))}"""

    def _insert_old(self, rows: str, condition: str) -> str:
        """Return the INSERT into the old table.

        A converted column keeps its old value if that still converts to the current one. Otherwise the current value
        is cast back, and rejected unless the statement would convert the result to it again.
        """
        name, values, checks = self.plan.name, [], []
        for column in self.plan.columns:
            value = f"active.{column.name}"
            if column.conversion and not column.is_generated:
                kept, restored = (
                    _as_text([(f"(SELECT {_convert(column)} FROM (SELECT {row}.*) AS {name})", column)])
                    + f" = {_as_text([(value, column)])}"
                    for row in ("previous", "restored")
                )
                label = f"{column.name} ({column.old_type})".replace("'", "''")
                key = ", ".join(f"active.{key}" for key in self.plan.key)
                message = f"format('value %L of row %s does not fit the old column %s', {value}, ROW({key}), '{label}')"
                checks.append(self._require(restored, message))
                value = f"""CASE WHEN CASE WHEN previous.{self.plan.key[0]} IS NOT NULL THEN {kept} END
                    THEN previous.{column.name} ELSE {self.target.cast(column, value)} END"""
            values.append(f"{value} AS {column.name}")
        stored = [column.name for column in self.plan.columns if not column.was_generated]
        return f"""
            INSERT INTO {self.target.inactive_table} ({", ".join(stored)}) OVERRIDING SYSTEM VALUE
            SELECT {", ".join(f"restored.{column}" for column in stored)} FROM {rows} AS active
            LEFT JOIN LATERAL (SELECT * FROM {self.target.inactive_table}
                               WHERE ({self._key}) = ({self._target_key}) OFFSET 0) AS previous ON true
            CROSS JOIN LATERAL (SELECT {", ".join(values)} OFFSET 0) AS restored
            WHERE {" AND ".join((condition, *checks))}"""
