"""The statements that record a table's changes and transfer its rows to the shadow table."""

from collections.abc import Iterable, Iterator, Sequence
from typing import Final

from holdfast.core.model.quoting import quote_identifier, quote_literal
from holdfast.features.migrate.forms import Shadow, Table
from holdfast.features.migrate.rewrite.types import Definition, unmark

TRIGGER_COUNT: Final = 3


def join_statements(statements: Iterable[str]) -> str:
    return unmark(";\n".join(filter(None, statements)))


def find_differences(expected: Iterable[Definition], actual: Iterable[Definition]) -> list[str]:
    """Return the names of the definitions that were added, removed or changed."""
    return sorted({definition.name for definition in set(expected) ^ set(actual)})


def build_recorder(schema: str, function: str, log: str, key: Sequence[str]) -> str:
    """Return the statements that create ``function``, by which any client's trigger appends a key and the time.

    PL/pgSQL would check an argument against its domain over a composite type, with the definer's privileges.
    """
    types = ", ".join(f"{log}.{name}%TYPE" for name in key)
    arguments = ", ".join(f"${number + 1}" for number in range(len(key)))
    return f"""
        ALTER TABLE {log} ENABLE ROW LEVEL SECURITY, SET (vacuum_truncate = off);
        CREATE FUNCTION {function}({types}) RETURNS boolean LANGUAGE sql
        SECURITY DEFINER SET search_path = pg_catalog, pg_temp AS $$
            INSERT INTO {log} VALUES ({arguments}, clock_timestamp()) RETURNING false
        $$;
        GRANT EXECUTE ON FUNCTION {function} TO PUBLIC;
        CREATE OR REPLACE FUNCTION {schema}.holdfast_trigger() RETURNS trigger LANGUAGE plpgsql
            AS 'BEGIN RETURN NULL; END'"""


def build_trigger(schema: str, suffix: str, table: Table, events: str, condition: str) -> str:
    """Return a trigger that fills a log. Its condition does the work and is false, so no event is queued."""
    return f"""
        CREATE TRIGGER {schema}_{suffix} AFTER {events} ON {table.sql} FOR EACH ROW
            WHEN ({condition}) EXECUTE FUNCTION {schema}.holdfast_trigger();
        ALTER TABLE {table.sql} ENABLE ALWAYS TRIGGER {schema}_{suffix}"""


class Transfer:
    """The transfer of rows to the shadow table in ``schema``. ``key`` and ``stored`` name columns of that table."""

    def __init__(self, shadow: Shadow, schema: str, key: Sequence[str], stored: Iterable[str]) -> None:
        self._table = shadow.table
        self._schema = schema
        self._target = Table(schema, shadow.final_name).sql
        self._log = f"{schema}.holdfast_changes"
        self._rows = f"{schema}.holdfast_rows"
        self.source_key = tuple(shadow.values[name].key_source for name in key)
        self.log_key = tuple(f"holdfast_key_{number}" for number in range(len(key)))
        self._key = [quote_identifier(name) for name in self.source_key]
        self.converted_key = [name for name in key if shadow.values[name].text_of]
        self._in_source = " AND ".join(f"t.{name} = k.{name}" for name in self.log_key)
        """The condition that row ``t`` belongs to log entry ``k``."""
        self._in_target = " AND ".join(
            f"{quote_identifier('t', name)} = k.{logged}{'::text' if name in self.converted_key else ''}"
            for name, logged in zip(key, self.log_key, strict=True)
        )
        self._values = {name: shadow.values[name] for name in stored}
        self._deletions = shadow.deletions
        # A view would give a literal the type text, instead of that of its column.
        self._sources = {n: v.sql if v.is_literal else quote_identifier("r", n) for n, v in self._values.items()}

    def build_view(self, role: str) -> str:
        """Return the view of the converted rows. It binds the file's expressions while its search path applies.

        It is not updatable, and fails for other roles, such as a member of ``pg_read_all_data``. The check is declared
        immutable so that it runs before the planner shows the table's statistics to that role's operators. A security
        barrier would prevent index scans on some types of key.
        """
        keys = (f"{name} AS {alias}" for name, alias in zip(self._key, self.log_key, strict=True))
        values = (f"({value.sql}) AS {quote_identifier(name)}" for name, value in self._values.items())
        deletions = "".join(f"WHEN {condition} THEN false " for condition in self._deletions)
        is_kept = f"CASE {deletions} ELSE true END" if deletions else "true"
        return f"""
            CREATE FUNCTION {self._schema}.holdfast_require(pg_catalog.name) RETURNS boolean LANGUAGE plpgsql
            IMMUTABLE PARALLEL SAFE SET search_path = pg_catalog, pg_temp AS $$ BEGIN
                IF current_user <> $1 THEN
                    RAISE insufficient_privilege USING MESSAGE = 'permission denied for view holdfast_rows';
                END IF;
                RETURN true;
            END $$;
            CREATE VIEW {self._rows} AS SELECT {", ".join((*keys, *values))}
            FROM ONLY {self._table.sql}, (SELECT) AS holdfast_none
            WHERE {self._schema}.holdfast_require({quote_literal(role)})
              AND current_user OPERATOR(pg_catalog.=) {quote_literal(role)} AND {is_kept}"""

    def build_log(self) -> str:
        """Return the statements that create the change log and its functions.

        The log has no constraint and no sequence, so a client neither waits nor fails, and keeps its ``lastval()``.
        """
        return f"""
            CREATE TABLE {self._log} AS SELECT {", ".join(self.log_key)}, now() AS logged_at
                FROM {self._rows} WITH NO DATA;
            CREATE INDEX ON {self._log} (logged_at);
            {build_recorder(self._schema, f"{self._schema}.holdfast_record", self._log, self.log_key)}"""

    def build_triggers(self) -> Iterator[str]:
        """Yield the triggers that fill the log."""
        old = ", ".join(f"OLD.{name}" for name in self._key)
        new = ", ".join(f"NEW.{name}" for name in self._key)
        record = f"{self._schema}.holdfast_record"
        conditions = {
            "INSERT": f"{record}({new})",
            "UPDATE OR DELETE": f"{record}({old})",
            "UPDATE": f"CASE WHEN ({old}) <> ({new}) THEN {record}({new}) END",
        }
        for number, (events, condition) in enumerate(conditions.items()):
            yield build_trigger(self._schema, str(number), self._table, events, condition)

    def copy_rows(self, condition: str, rows: str = "") -> str:
        """Return an INSERT from the view, whose alias is ``r``. It uses assignment casts, like ALTER TABLE."""
        return f"""
            INSERT INTO {self._target} ({", ".join(map(quote_identifier, self._sources))}) OVERRIDING SYSTEM VALUE
            SELECT {", ".join(self._sources.values())} FROM {rows or self._rows} AS r WHERE {condition}"""

    def apply_changes(self, limit: int | None) -> str:
        """Return the statement that consumes log entries, replaces their rows, and returns the number of entries.

        It reads the log and the rows with one snapshot, so the order of the entries is irrelevant. The condition on
        ``deleted`` completes the deletions first, which prevents transient violations of unique indexes.
        """
        rows = f"keys AS k, LATERAL (SELECT * FROM {self._rows} AS t WHERE {self._in_source} OFFSET 0)"
        return f"""
            WITH entries AS (
                DELETE FROM {self._log} WHERE ctid = ANY (ARRAY(
                    SELECT ctid FROM {self._log} ORDER BY logged_at LIMIT {limit or "ALL"})) RETURNING *),
            keys AS MATERIALIZED (SELECT DISTINCT {", ".join(self.log_key)} FROM entries),
            deleted AS (
                DELETE FROM {self._target} WHERE ctid = ANY (ARRAY(SELECT found.ctid FROM keys AS k, LATERAL (
                    SELECT ctid FROM {self._target} AS t WHERE {self._in_target} OFFSET 0) AS found))
                RETURNING 1),
            inserted AS ({self.copy_rows("(SELECT count(*) FROM deleted) >= 0", rows)})
            SELECT count(*) FROM entries"""

    def compare(self) -> str:
        """Return the query for each side's row count and checksum of unchanged columns, without the rows in the log."""
        row = ", ".join(quote_identifier("t", name) for name, value in self._values.items() if value.key_source)
        summaries = [
            f"""SELECT count(*), sum(hashtextextended(ROW({row})::text COLLATE "C", 0)) FROM {relation} AS t
                WHERE NOT EXISTS (SELECT FROM {self._log} AS k WHERE {is_logged})"""
            for relation, is_logged in ((self._rows, self._in_source), (self._target, self._in_target))
        ]
        return " UNION ALL ".join(summaries)
