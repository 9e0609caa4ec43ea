"""Creation of the shadow table: a complete, empty copy of the table, on which PostgreSQL runs the statement."""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import replace
from typing import Any, Final

import psycopg

from holdfast.migrate.rewrite.definitions import query_catalog, read_definitions
from holdfast.migrate.rewrite.preflight import TABLE_CONTEXT, check_column_users, check_table, refuse
from holdfast.migrate.rewrite.rules import (
    COPYING_SETTING,
    ColumnAction,
    Transfer,
    join_statements,
    parse_column_actions,
)
from holdfast.migrate.rewrite.types import Column, Definition, RewritePlan, Stage, select_stages
from holdfast.migrate.session import MigrationSession
from holdfast.postgres.session import format_error

_SAMPLE_ROWS: Final = 100
_SETTINGS: Final = """search_path TimeZone DateStyle IntervalStyle extra_float_digits bytea_output lc_monetary
    lc_numeric lc_time default_text_search_config xmloption standard_conforming_strings default_tablespace"""
_CLOCK_WORDS: Final = """now age transaction_timestamp statement_timestamp current_date current_time current_timestamp
    localtime localtimestamp"""
_FACTS: Final = """
SELECT relnamespace::regnamespace::text, quote_ident(relname), relowner::regrole::text,
       CASE relpersistence WHEN 'u' THEN 'UNLOGGED' ELSE '' END,
       concat('USING ', (SELECT quote_ident(amname) FROM pg_am WHERE oid = relam),
              ' TABLESPACE ' || (SELECT quote_ident(spcname) FROM pg_tablespace WHERE oid = reltablespace)),
       ARRAY(SELECT ARRAY[oid::regclass::text, CASE relpersistence WHEN 'u' THEN 'UNLOGGED' ELSE '' END]
             FROM related WHERE oid <> t.oid),
       ARRAY(SELECT ARRAY[stxnamespace::regnamespace::text, quote_ident(stxname), stxowner::regrole::text]
             FROM pg_statistic_ext WHERE stxrelid = t.oid),
       ARRAY(SELECT oid::regclass::text FROM forced),
       ARRAY(SELECT format('FOR ROLE %s GRANT %s ON SEQUENCES TO %s%s', relowner::regrole, privilege_type,
                           coalesce(nullif(grantee, 0)::regrole::text, 'PUBLIC'),
                           CASE WHEN is_grantable THEN ' WITH GRANT OPTION' END)
             FROM pg_default_acl, aclexplode(defaclacl)
             WHERE (defaclrole, defaclnamespace, defaclobjtype) = (relowner, relnamespace, 'S'))
FROM t
"""
_COLUMNS: Final = """
SELECT attnum, attname, quote_ident(attname), format_type(atttypid, atttypmod), attgenerated <> '',
       (SELECT quote_ident(relname) FROM dependent JOIN pg_class c ON c.oid = objid
        WHERE refobjsubid = attnum AND deptype = 'i' AND classid = 'pg_class'::regclass AND relkind = 'S')
FROM t JOIN pg_attribute ON attrelid = t.oid WHERE attnum > 0 AND NOT attisdropped ORDER BY attnum
"""
_KEYS: Final = """
SELECT quote_ident(i.relname), array_agg(quote_ident(attname) ORDER BY n)
FROM t JOIN pg_index ON indrelid = t.oid JOIN pg_class i ON i.oid = indexrelid
     CROSS JOIN generate_series(0, indnkeyatts - 1) n JOIN pg_opclass o ON o.oid = indclass[n]
     JOIN pg_attribute ON (attrelid, attnum) = (t.oid, indkey[n])
WHERE indisunique AND indimmediate AND indpred IS NULL AND indexprs IS NULL AND NOT indisexclusion
GROUP BY i.relname, indisprimary
HAVING bool_and(attnotnull AND attgenerated = '' AND opcdefault AND indoption[n] = 0 AND indcollation[n] = attcollation
       AND NOT EXISTS (SELECT FROM pg_constraint WHERE conrelid = attrelid AND contype = 'n' AND NOT convalidated
                                                   AND attnum = ANY (conkey)))
ORDER BY indisprimary DESC, count(*), 1
"""
_PERSISTENCE: Final = """
SELECT CASE WHEN a.relpersistence <> b.relpersistence AND current_setting('server_version_num')::int >= 150000
            THEN b.relpersistence = 'p' END
FROM pg_class a, pg_class b WHERE a.oid = %s::regclass AND b.oid = %s::regclass
"""
_NAME_CONFLICTS: Final = """
SELECT format('the name of the new relation %%I is already used', new.relname)
FROM pg_class new JOIN pg_class used ON used.relname = new.relname AND used.relnamespace = %s::regnamespace
WHERE new.relnamespace = %s::regnamespace AND new.relname <> ALL (%s)
"""


async def apply_settings(session: MigrationSession, settings: dict[str, str]) -> None:
    """Apply settings until the end of the transaction."""
    await session.execute(
        "SELECT set_config(name, value, true) FROM unnest(%s::text[], %s::text[]) AS s (name, value)",
        [list(settings), list(settings.values())],
    )


class ShadowBuilder:
    """The work of one transaction, which takes no lock that blocks a client.

    The shadow table is in its own schema, so that it and its parts have their final names from the start.
    """

    def __init__(self, session: MigrationSession, table: str, actions: str, prefix: str) -> None:
        self._session = session
        self._table = table
        self._actions = actions
        self._column_actions = list(parse_column_actions(actions))
        self._prefix = prefix
        self._shadow = ""
        self._stand_ins: dict[str, str] = {}

    async def build(self, *, is_current: bool) -> RewritePlan | None:
        """Create the shadow table and the change logs. Raises `MigrationRefusedError` or `psycopg.Error`.

        ``is_current`` is false if other statements will run first. The result is None if this one fails without them.
        """
        await self._session.execute("SET LOCAL jit = off")
        await check_table(self._session, self._table)
        if is_current:
            retyped = [action.column for action in self._column_actions if action.changes_type]
            await check_column_users(self._session, self._table, retyped)
        plan = await self._clone()
        await apply_settings(self._session, plan.settings)
        before, keys = await self._query(self._shadow, _COLUMNS), await self._query(self._table, _KEYS)
        names = await self._session.fetch(
            "SELECT relname FROM pg_class WHERE relnamespace = %s::regnamespace", [f"{self._prefix}_new"]
        )
        try:
            await self._session.execute(f"ALTER TABLE {self._shadow} {self._actions}")
        except (psycopg.ProgrammingError, psycopg.NotSupportedError, psycopg.InternalError):
            if is_current:
                raise
            return None
        parameters = [plan.schema, f"{self._prefix}_new", [name for (name,) in names]]
        if conflicts := await self._session.fetch(_NAME_CONFLICTS, parameters):
            raise refuse(self._table, (problem for (problem,) in conflicts), "Name it in the statement")
        plan = await self._strip(await self._compare_columns(plan, before))
        surviving = await self._query(self._shadow, _KEYS)
        return await self._choose_key(plan, [key for key in keys if key in surviving], is_current)

    async def _query(self, table: str, query: str) -> list[tuple[Any, ...]]:
        return await query_catalog(self._session, table, TABLE_CONTEXT + query)

    async def _execute(self, *statements: str) -> None:
        await self._session.execute(join_statements(statements))

    async def _clone(self) -> RewritePlan:
        """Create the copy. Its foreign keys use empty stand-ins, because creating one locks the other table."""
        ((schema, name, owner, unlogged, storage, related, statistics, forced, default_grants),) = await self._query(
            self._table, _FACTS
        )
        rows = await self._session.fetch(
            "SELECT name, current_setting(name) FROM unnest(%s::text[]) name UNION ALL SELECT 'role', current_user",
            [_SETTINGS.split()],
        )
        settings = dict(rows) | {"jit": "off", COPYING_SETTING: "on", "row_security": "on" if forced else "off"}
        new, old = f"{self._prefix}_new", f"{self._prefix}_old"
        self._table, self._shadow = f"{schema}.{name}", f"{new}.{name}"
        self._stand_ins = {table: f"{old}.holdfast_related_{n}" for n, (table, _) in enumerate(related)}
        names = {self._table: self._shadow, schema: new} | self._stand_ins | {row[0]: new for row in statistics}
        definitions = await read_definitions(self._session, self._table)
        cloned = [d.rename(names) for d in select_stages(definitions, Stage.TABLE, Stage.INDEX, Stage.ATTACHED)]
        await self._execute(
            f"CREATE SCHEMA {new}; CREATE SCHEMA {old}; SET LOCAL default_tablespace = ''",
            f"GRANT ALL ON SCHEMA {new}, {old} TO {', '.join({owner, *(row[2] for row in statistics)})}",
            f"CREATE {unlogged} TABLE {self._shadow} (LIKE {self._table} INCLUDING DEFAULTS INCLUDING GENERATED "
            f"INCLUDING CONSTRAINTS INCLUDING STORAGE INCLUDING COMPRESSION) {storage}",
            f"ALTER TABLE {self._shadow} OWNER TO {owner}",
            *(
                f"CREATE {kind} TABLE {self._stand_ins[table]} (LIKE {table} INCLUDING INDEXES)"
                for table, kind in related
            ),
            # LIKE has made the constraints valid that are not
            *(
                d.drop.replace(" DROP CONSTRAINT ", " DROP CONSTRAINT IF EXISTS ", 1)
                for d in cloned
                if _is_unchecked(d)
            ),
            *(statement for definition in cloned for statement in (definition.create, definition.validate)),
            *(f"ALTER DEFAULT PRIVILEGES IN SCHEMA {new} {grant}" for grant in default_grants),
        )
        objects = tuple((row[0], row[1]) for row in statistics)
        return RewritePlan(
            schema, name, self._prefix, (), (), "", definitions, (), (), objects, tuple(forced), settings
        )

    async def _compare_columns(self, plan: RewritePlan, before: Sequence[tuple[Any, ...]]) -> RewritePlan:
        """Add the columns to the plan, and refuse actions whose effect a copy does not reproduce."""
        after = {number: row for number, *row in await self._query(self._shadow, _COLUMNS)}
        existing = {name for number, name, *_ in before if number in after}
        problems = [f"it drops column {quoted}" for number, _, quoted, *_ in before if number not in after]
        problems += [f"it adds and alters column {a.column}" for a in self._column_actions if a.column not in existing]
        problems += [f"it restarts the sequence of {a.column}" for a in self._column_actions if a.restarts]
        owners = "SELECT DISTINCT relowner FROM pg_class WHERE oid IN (%s::regclass, %s::regclass)"
        if len(await self._session.fetch(owners, [self._table, self._shadow])) > 1:
            problems.append("it changes the owner")
        if problems:
            raise refuse(self._table, problems, "Move that action to a separate statement")
        retyped = {action.column: action for action in self._column_actions if action.changes_type}
        columns, sequences = [], []
        for number, name, quoted, old_type, was_generated, sequence in before:
            _, _, new_type, is_generated, new_sequence = after[number]
            column = Column(quoted, old_type, new_type, was_generated, is_generated)
            if action := retyped.get(name):
                column = replace(column, conversion=action.using or quoted, is_repeatable=await self._repeats(action))
            columns.append(column)
            sequences += [sequence] if sequence and sequence == new_sequence else []
        ((sets_logged,),) = await self._session.fetch(_PERSISTENCE, [self._table, self._shadow])
        return replace(plan, columns=tuple(columns), sequences=tuple(sequences), sets_logged=sets_logged)

    async def _repeats(self, action: ColumnAction) -> bool:
        volatile = "SELECT 1 FROM pg_proc WHERE provolatile = 'v' AND proname = ANY (%s::name[])"
        words = list(action.using_words)
        return not ({*words} & {*_CLOCK_WORDS.split()} or await self._session.fetch(volatile, [words]))

    async def _strip(self, plan: RewritePlan) -> RewritePlan:
        """Add the new definitions to the plan, and remove those that must not affect the copy."""
        definitions = await read_definitions(self._session, self._shadow)
        attached = select_stages(definitions, Stage.ATTACHED)
        await self._execute(*(d.drop for d in attached), *(f"DROP TABLE {table}" for table in self._stand_ins.values()))
        names = {stand_in: table for table, stand_in in self._stand_ins.items()} | {self._shadow: self._table}
        return replace(plan, new=(*select_stages(definitions, Stage.INDEX), *(d.rename(names) for d in attached)))

    async def _choose_key(
        self, plan: RewritePlan, keys: Sequence[tuple[Any, ...]], is_current: bool
    ) -> RewritePlan | None:
        """Create the change logs for the first key with which a sample of rows can be copied."""
        problem = "it has no primary key or unique index on NOT NULL columns that the statement keeps"
        is_key_problem = True
        for index, columns in keys:
            candidate = replace(plan, key=tuple(columns), key_index=index)
            forward = Transfer(candidate, is_forward=True)
            await self._execute("SAVEPOINT key", *forward.source.build_log(), *forward.target.build_log())
            sample = f"ctid = ANY (ARRAY(SELECT ctid FROM ONLY {self._table} LIMIT {_SAMPLE_ROWS}))"
            try:
                await self._execute(
                    "SAVEPOINT sample",
                    forward.copy_rows(sample),
                    f"EXPLAIN {forward.apply_changes(None)}",
                    f"EXPLAIN {forward.compare()}",
                    "ROLLBACK TO sample",
                )
            except (psycopg.DataError, psycopg.IntegrityError, psycopg.ProgrammingError) as error:
                await self._execute("ROLLBACK TO key")
                problem, is_key_problem = format_error(error), error.sqlstate == "22000"
            else:
                await self._execute(*(d.drop for d in select_stages(plan.new, Stage.INDEX) if d.name != index))
                return candidate
        if not is_current and not is_key_problem:  # an earlier statement may correct the rows
            return None
        raise refuse(self._table, [problem])


def _is_unchecked(definition: Definition) -> bool:
    return definition.name.startswith("constraint ") and not definition.validate
