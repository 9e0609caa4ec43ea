"""The online forms of transactions, derived from effects that are given by hand (docs/internals/migrations.md)."""

import contextlib
from dataclasses import replace
from typing import Any

import pytest

from holdfast.features.migrate.foreign_keys import prove_key, remove_foreign_keys
from holdfast.features.migrate.forms import (
    Catalog,
    Check,
    Column,
    Constraint,
    Effect,
    Index,
    Insertion,
    PlannedTransaction,
    Table,
)
from holdfast.features.migrate.rows import History, find_changed_columns
from holdfast.features.migrate.rules import derive_form
from holdfast.features.migrate.statements import Transaction, format_statement, split_script, with_commands
from holdfast.features.migrate.types import Method, NoOnlineFormError
from tests.support.procedures.interruption import refused

T, PARENT, NEW = 1, 2, 3
TABLES = {T: Table("public", "t"), PARENT: Table("public", "parent")}
INTEGER = Column(0, "integer", False, -1, "integer", None, False, False, True)
KEY = Constraint(9, "fk", "f", T, [1], PARENT, [1], "s", True, "FOREIGN KEY (a)", ["a"], ["id"], [("=", "")])


def catalog(*checks: Check, constraints: tuple[Constraint, ...] = (), **changes: dict[str, Any]) -> Catalog:
    """Return table t with the integer columns a and b, and with changed or further ones."""
    names = dict.fromkeys(("a", "b", *changes))
    columns = {name: INTEGER._replace(number=n, **changes.get(name, {})) for n, name in enumerate(names, 1)}
    return Catalog(columns, constraints, (), frozenset(checks), "t")


def check(name: str, *columns: int, is_unique: bool = False) -> Check:
    return Check(name, frozenset(columns), is_unique)


def effect(sql: str, before: Catalog | None = None, after: Catalog | None = None, **facts: Any) -> Effect:
    """Return the effect of a statement on t or, without ``before``, on no table."""
    (statement,) = split_script(sql)
    if before is None:
        return Effect(statement, **facts)
    facts.setdefault("target", T)
    return Effect(statement, before=before, after=after or before, **facts)


def slow(sql: str, before: Catalog | None = None, after: Catalog | None = None, **facts: Any) -> Effect:
    return effect(sql, before or catalog(), after, scanned=frozenset({T}), **facts)


def index(sql: str = "CREATE INDEX ON t (a)", before: Catalog | None = None, column: int = 1) -> Effect:
    before = before or catalog()
    checks = before.checks | {check("i", column)}
    return slow(sql, before, replace(before, indexes=(Index(7, "i", T),), checks=checks))


def rewrite(sql: str = "ALTER TABLE t ALTER b TYPE int8", before: Catalog | None = None) -> Effect:
    return slow(sql, before, rewritten=frozenset({T}))


def derive(*effects: Effect, **options: Any) -> PlannedTransaction:
    transaction = Transaction(tuple(e.statement for e in effects), frozenset(), True, **options)
    return derive_form(transaction, effects, [e for e in effects if e.scanned], TABLES, [])


def find_method(*effects: Effect, **options: Any) -> Method | None:
    with contextlib.suppress(NoOnlineFormError):
        return derive(*effects, **options).method
    return None


@pytest.mark.parametrize(
    ("sql", "may_precede"),
    [
        ("SET lock_timeout = 1", True),
        ("SET search_path = x", False),
        ("ALTER SEQUENCE s RENAME TO u", True),
        ("ALTER FUNCTION f RENAME TO g", False),
        ("ALTER TYPE e ADD VALUE 'x'", True),
        ("ALTER TYPE e RENAME VALUE 'x' TO 'y'", False),
        ("CREATE FUNCTION f() RETURNS trigger AS ''", True),
        ("CREATE FUNCTION f() RETURNS int AS ''", False),
        ("CREATE TABLE u ()", True),
        ("CALL p()", False),
        ("SAVEPOINT s", False),
    ],
)
def test_only_what_changes_no_row_and_no_expression_may_precede_slow_work(sql: str, may_precede: bool) -> None:
    assert find_method(effect(sql), index()) is (Method.PREBUILT if may_precede else None)
    assert find_method(index(), effect(sql)) is (None if "SAVEPOINT" in sql else Method.PREBUILT)


@pytest.mark.parametrize("options", [{"begin": "BEGIN READ WRITE"}, {"end": "ROLLBACK"}])
def test_transaction_with_options_or_a_rollback_has_no_form(options: dict[str, str]) -> None:
    assert find_method(index(), **options) is None


@pytest.mark.parametrize(
    ("sql", "is_plain"),
    [
        ("INDEX ON t (a, b)", True),
        ("UNIQUE INDEX ON t (a)", False),
        ("INDEX ON t (a, (b + 1))", False),
        ("INDEX ON t (a) WHERE a > 0", False),
    ],
)
def test_writes_may_only_precede_a_plain_index_or_fill_a_new_table(sql: str, is_plain: bool) -> None:
    last = index(f"CREATE {sql}")
    methods = [
        find_method(effect("INSERT INTO x VALUES (1)", insertion=insertion), last)
        for insertion in (None, Insertion(PARENT), Insertion(NEW))
    ]
    assert methods == [Method.PREBUILT if is_plain else None] * 2 + [Method.PREBUILT]
    update = effect("UPDATE t SET b = 1", catalog())
    assert find_method(update, last) is (Method.PREBUILT if is_plain else Method.SHADOW)


WITH_C = catalog(c={})
ADD_C = effect("ALTER TABLE t ADD c int", catalog(), WITH_C)
CHECKED = catalog(check("k", 1), constraints=(Constraint(8, "k", "c", T, [1], 0, [], "", True),))
UNIQUE = catalog(check("k", 1, is_unique=True), constraints=(Constraint(8, "k", "u", T, [1], 0, [], "", True),))
ADD_CHECK = slow("ALTER TABLE t ADD CHECK (a > 0)", catalog(), CHECKED)
ADD_KEY = slow("ALTER TABLE t ADD FOREIGN KEY (a) REFERENCES parent", catalog(), catalog(constraints=(KEY,)))
INVALID = catalog(constraints=(KEY._replace(is_valid=False),))
REFERENCED = catalog(constraints=(KEY._replace(table=PARENT, referenced_table=T),))
PARTITIONED = replace(catalog(), has_children=True)
REQUIRED = catalog(check("", 1), a={"is_not_null": True})
FILLED = catalog(check("", 3), check("k", 1), constraints=CHECKED.constraints, c={"is_not_null": True})
TRIGGER = effect("CREATE TRIGGER g AFTER UPDATE ON t EXECUTE FUNCTION f()")
FORMS: dict[str, tuple[Any, ...]] = {
    "index of an old column": (Method.PREBUILT, ADD_C, index(before=WITH_C)),
    "index of a new column": (Method.SHADOW, ADD_C, index("CREATE INDEX ON t (c)", WITH_C, 3)),
    "index of the whole new row": (Method.SHADOW, ADD_C, index("CREATE INDEX ON t (f(t))", WITH_C, 0)),
    "check": (Method.PREBUILT, ADD_CHECK),
    "check with a new default": (Method.SHADOW, ADD_CHECK, effect("ALTER TABLE t ALTER a SET DEFAULT 1", CHECKED)),
    "check with another default": (Method.PREBUILT, ADD_CHECK, effect("ALTER TABLE t ALTER b SET DEFAULT 1", CHECKED)),
    "index with a new default": (Method.PREBUILT, index(), effect("ALTER TABLE t ALTER a SET DEFAULT 1", catalog())),
    "key": (Method.PREBUILT, slow("ALTER TABLE t ADD UNIQUE (a)", catalog(), UNIQUE)),
    "deferrable key": (Method.SHADOW, slow("ALTER TABLE t ADD UNIQUE (a) DEFERRABLE", catalog(), UNIQUE)),
    "exclusion": (Method.SHADOW, slow("ALTER TABLE t ADD EXCLUDE (a WITH =)", catalog(), UNIQUE)),
    "type that repeats a check": (Method.SHADOW, slow("ALTER TABLE t ALTER a TYPE int4", CHECKED)),
    "type with a new check": (
        Method.PREBUILT,
        slow("ALTER TABLE t ALTER b TYPE int4, ADD CHECK (a > 0)", None, CHECKED),
    ),
    "check beside a filled column": (
        Method.PREBUILT,
        slow("ALTER TABLE t ADD c int NOT NULL DEFAULT 1, ADD CHECK (a > 0)", None, FILLED),
    ),
    "check beside an empty column": (
        Method.SHADOW,
        slow("ALTER TABLE t ADD c int NOT NULL, ADD CHECK (a > 0)", None, FILLED),
    ),
    "type with a replaced check": (
        Method.PREBUILT,
        slow(
            "ALTER TABLE t DROP CONSTRAINT k, ALTER b TYPE int4, ADD CONSTRAINT k CHECK (a > 0)",
            CHECKED,
            replace(CHECKED, constraints=(CHECKED.constraints[0]._replace(oid=10),)),
        ),
    ),
    "change of a required constant": (Method.SHADOW, *(slow(f"UPDATE t SET a = {n}", REQUIRED) for n in "12")),
    "change of a required value": (None, *(slow(f"UPDATE t SET a = {n}", REQUIRED) for n in "b2")),
    "change of a required null": (None, *(slow(f"UPDATE t SET a = {n}", REQUIRED) for n in ("NULL", "2"))),
    "change of unchecked values": (Method.SHADOW, *(slow(f"UPDATE t SET {c} = 1", CHECKED) for c in "ba")),
    "removal of a pending check": (
        None,
        slow("UPDATE t SET a = 1", CHECKED),
        slow("ALTER TABLE t DROP CONSTRAINT k, ADD CONSTRAINT k CHECK (a < 0)", CHECKED),
    ),
    "use of a value with the default collation": (
        Method.SHADOW,
        *(slow(f"UPDATE t SET {change}", catalog(a={"collation": 0})) for change in ("a = 1", "b = a")),
    ),
    "conversion of an enforced key": (
        Method.PREBUILT,
        index(),
        effect("ALTER TABLE t ALTER a TYPE int8 USING a + 1", REFERENCED),
    ),
    "no table": (None, slow("VACUUM FULL t", target=0)),
    "rewrite of a new table": (None, replace(rewrite(), target=NEW, rewritten=frozenset({NEW}))),
    "action that a copy lacks": (None, rewrite("ALTER TABLE t ALTER b TYPE int8, OWNER TO x")),
    "unvalidated check in a copy": (None, rewrite("ALTER TABLE t ALTER b TYPE int8, ADD CHECK (a > 0) NOT VALID")),
    "inexact expression": (None, rewrite("ALTER TABLE t ALTER b TYPE bool USING (a > 0 OR b > 0) IS NULL")),
    "reading a copy": (None, effect("INSERT INTO x TABLE t", insertion=Insertion(NEW, T)), rewrite()),
    "reading another table": (Method.SHADOW, effect("INSERT INTO x TABLE p", insertion=Insertion(NEW, 2)), rewrite()),
    "update after a new trigger": (None, TRIGGER, slow("UPDATE t SET b = 1")),
    "rewrite after a new trigger": (Method.SHADOW, TRIGGER, rewrite()),
    "write after a named mode": (None, effect("SET CONSTRAINTS fk DEFERRED"), rewrite(), effect("CALL p()")),
    "write after a general mode": (
        Method.SHADOW,
        effect("SET CONSTRAINTS ALL DEFERRED"),
        rewrite(),
        effect("CALL p()"),
    ),
    "mode after the swap": (Method.SHADOW, rewrite(), effect("SET CONSTRAINTS fk DEFERRED"), effect("CALL p()")),
    "foreign key": (Method.PREBUILT, effect("DROP VIEW v"), ADD_KEY),
    "foreign key after a detachment": (
        None,
        effect("ALTER TABLE p DETACH PARTITION x", PARTITIONED, target=2),
        ADD_KEY,
    ),
    "foreign key after a default": (
        Method.PREBUILT,
        effect("ALTER TABLE p ALTER a DROP DEFAULT", PARTITIONED, target=PARENT),
        ADD_KEY,
    ),
    "converted foreign key": (None, rewrite("ALTER TABLE t ALTER a TYPE int8 USING a + 1", REFERENCED)),
    "widened foreign key": (Method.SHADOW, rewrite("ALTER TABLE t ALTER a TYPE int8", REFERENCED)),
    "converted invalid key": (Method.SHADOW, rewrite("ALTER TABLE t ALTER a TYPE int8 USING a + 1", INVALID)),
    "two conversions": (None, rewrite("ALTER TABLE t ALTER b TYPE int8, ALTER b TYPE int2")),
    "update with FROM": (None, slow("UPDATE t SET b = 1 FROM p")),
    "update of a part": (None, slow("UPDATE t SET b[1] = 1")),
    "update at random": (None, slow("UPDATE t SET b = 1 WHERE random() < 0.5")),
    "update by the time": (None, slow("UPDATE t SET b = 1 WHERE a < 'today'")),
    "update from the whole row": (None, slow("UPDATE t SET b = f(t)")),
    "update of a foreign key": (None, slow("UPDATE t SET a = 1", REFERENCED)),
    "update beside a foreign key": (Method.SHADOW, slow("UPDATE t SET b = 1", INVALID)),
    "second update beside an invalid key": (None, rewrite(before=INVALID), slow("UPDATE t SET b = 1", INVALID)),
    "second update beside a valid key": (Method.SHADOW, *(slow("UPDATE t SET b = 1", REFERENCED) for _ in range(2))),
    "update of a unique key": (None, slow("UPDATE t SET a = 1", UNIQUE)),
    "update beside a unique key": (Method.SHADOW, slow("UPDATE t SET b = 1", UNIQUE)),
    "deletion of referenced rows": (None, slow("DELETE FROM t", REFERENCED)),
    "deletion of referencing rows": (Method.SHADOW, slow("DELETE FROM t", INVALID)),
    "deletion of checked rows": (None, slow("UPDATE t SET a = 1", CHECKED), slow("DELETE FROM t", CHECKED)),
    "change of checked values": (None, slow("UPDATE t SET a = 1", CHECKED), slow("UPDATE t SET a = 2", CHECKED)),
    "change of other values": (Method.SHADOW, slow("UPDATE t SET a = 1", CHECKED), slow("UPDATE t SET b = 2", CHECKED)),
    "use of a random value": (None, slow("UPDATE t SET a = random()"), slow("UPDATE t SET b = a")),
    "use of an inexact value": (None, slow("UPDATE t SET a = 1 WHERE b = 1", catalog(a={"has_exact_cast": False}))),
    "use of a collated value": (
        None,
        *(slow(f"UPDATE t SET {change}", catalog(a={"collation": 950})) for change in ("a = 1", "b = a")),
    ),
}


@pytest.mark.parametrize("case", FORMS)
def test_method_is_the_cheapest_that_gives_the_same_rows(case: str) -> None:
    method, *effects = FORMS[case]
    assert find_method(*effects) is method


def test_key_is_built_with_all_of_its_options() -> None:
    sql = "ALTER TABLE t ADD UNIQUE NULLS NOT DISTINCT (a) INCLUDE (b) WITH (fillfactor=80) USING INDEX TABLESPACE s"
    plan = derive(slow(sql, catalog(), UNIQUE))
    (item,) = plan.prebuilt
    assert item.create == (
        f"CREATE UNIQUE INDEX CONCURRENTLY {item.name} ON public.t USING btree (a) INCLUDE (b) NULLS NOT DISTINCT "
        "WITH (fillfactor=80) TABLESPACE s"
    )
    assert list(plan.replacements.values()) == [[f'ALTER TABLE "t" ADD CONSTRAINT "k" UNIQUE USING INDEX {item.name}']]


@pytest.mark.parametrize(("clause", "rows"), [("", '"public"."t"'), ("NO INHERIT", 'ONLY "public"."t"')])
def test_check_examines_the_rows_to_which_it_applies(clause: str, rows: str) -> None:
    (item,) = derive(slow(f"ALTER TABLE t ADD CHECK (a > 0) {clause}", catalog(), CHECKED)).prebuilt
    assert item.violations == f"SELECT FROM {rows} WHERE NOT (a > 0) LIMIT 1"
    assert item.create.endswith("NOT VALID")


def varchar(length: int) -> dict[str, Any]:
    return {"type": "character varying", "modifier": length}


@pytest.mark.parametrize(
    ("old", "new", "using", "is_rewritten", "is_kept"),
    [
        ({}, {"type": "bigint"}, "a", True, True),
        ({}, {"type": "bigint"}, "a::int8", True, True),
        ({}, {"type": "bigint"}, "a::real", True, False),
        ({}, {"type": "bigint"}, "b", True, False),
        ({}, {"type": "numeric"}, "a", True, False),
        ({"type": "numeric"}, {"type": "numeric"}, "a::numeric", False, True),
        ({"type": "numeric"}, {"type": "numeric"}, "a", True, False),
        ({"type": "timestamp"}, {"type": "timestamptz"}, "a", False, False),
        (varchar(9), varchar(9), "a", False, True),
        (varchar(9), varchar(8), "a", True, False),
        (varchar(9), {"type": "text"}, "a", False, True),
        ({"type": "text"}, varchar(9), "a", True, False),
        ({"type": "text"}, {"type": "text", "collation": 950}, "a", False, False),
    ],
)
def test_change_of_type_keeps_the_values_only_if_each_stays_equal(
    old: dict[str, Any], new: dict[str, Any], using: str, is_rewritten: bool, is_kept: bool
) -> None:
    rewritten = frozenset({T} if is_rewritten else ())
    change = effect(f"ALTER TABLE t ALTER a TYPE x USING {using}", catalog(a=old), catalog(a=new), rewritten=rewritten)
    assert find_changed_columns(change) == (set() if is_kept else {1})


@pytest.mark.parametrize(
    ("old", "new", "using", "source"),
    [
        ({}, {"type": "text", "collation": 0}, "a::text", "a"),
        ({}, {"type": "text", "collation": 0}, "b::text", ""),
        ({}, {"type": "text", "collation": 950}, "a", ""),
        ({}, {"type": "name", "collation": 0}, "a", ""),
        ({"type": "numeric"}, {"type": "text", "collation": 0}, "a", ""),
    ],
)
def test_only_the_plain_text_of_an_integer_remains_a_key(
    old: dict[str, Any], new: dict[str, Any], using: str, source: str
) -> None:
    change = slow(f"ALTER TABLE t ALTER a TYPE x USING {using}", catalog(a=old), catalog(a=new), rewritten={T})
    assert derive(change).shadows[0].values["a"].key_source == source


@pytest.mark.parametrize(
    ("changes", "earlier", "proof"),
    [
        ({}, [], "temporary key"),
        ({"has_action": True}, [], "log"),
        ({"key": [3]}, [ADD_C], "none"),
        ({"key": [1, 3]}, [ADD_C], "none"),
        ({"key": [1, 3], "match": "f"}, [ADD_C], "refused"),
        ({"key": [3]}, [ADD_C, effect("UPDATE t SET c = 1", WITH_C)], "refused"),
        ({"key": [3]}, [effect("ALTER TABLE t ADD c serial", catalog(), WITH_C)], "refused"),
        ({"key": [3]}, [replace(ADD_C, after=catalog(c={"has_implicit_default": True}))], "refused"),
        ({"key": [3]}, [replace(ADD_C, after=catalog(c={"is_generated": True}))], "refused"),
        ({}, [effect("DELETE FROM t", catalog())], "refused"),
        ({"referenced_table": NEW}, [], "refused"),
        ({"definition": "FOREIGN KEY (a, PERIOD b)"}, [], "refused"),
    ],
)
def test_foreign_key_needs_a_proof_unless_no_row_can_violate_it(
    changes: dict[str, Any], earlier: list[Effect], proof: str
) -> None:
    history = History(catalog())
    for item in earlier:
        history.record(item)
    with refused("fk", error=NoOnlineFormError) if proof == "refused" else contextlib.nullcontext():
        found = prove_key(KEY._replace(**changes), [], TABLES, {T: history})
        assert proof == ("none" if found is None else "log" if found.logged else "temporary key")


@pytest.mark.parametrize(("old", "is_enforced"), [({}, True), ({"is_valid": False}, False), ({"match": "f"}, False)])
def test_key_that_is_added_again_needs_only_a_query(old: dict[str, Any], is_enforced: bool) -> None:
    proof = prove_key(KEY, [KEY._replace(**old)], TABLES, {T: History(catalog())})
    assert proof is not None
    assert (not proof.create, not proof.drop, bool(proof.violations)) == (is_enforced, is_enforced, True)


def test_foreign_key_of_a_new_column_is_removed_with_its_attributes() -> None:
    (statement,) = split_script("ALTER TABLE t ADD c int REFERENCES p DEFERRABLE UNIQUE INITIALLY DEFERRED")
    rest = format_statement(with_commands(statement.node, remove_foreign_keys(statement)))
    assert rest == "ALTER TABLE t ADD COLUMN c int UNIQUE INITIALLY DEFERRED"


def test_only_a_column_that_becomes_required_gets_a_check() -> None:
    before = catalog(b={"is_not_null": True})
    after = catalog(a={"is_not_null": True}, b={"is_not_null": True})
    (item,) = derive(slow("ALTER TABLE t ALTER a SET NOT NULL", before, after)).prebuilt
    assert '"a" IS NULL' in item.violations


@pytest.mark.parametrize(
    ("action", "before", "is_copied"),
    [
        ("DROP CONSTRAINT k", CHECKED, True),
        ("DROP CONSTRAINT fk", catalog(constraints=(KEY,)), False),
        ("DROP CONSTRAINT k", catalog(constraints=(CHECKED.constraints[0]._replace(is_valid=False),)), False),
        ("RENAME CONSTRAINT k TO x", CHECKED, True),
        ("RENAME CONSTRAINT fk TO x", catalog(constraints=(KEY,)), False),
        ("RENAME fk TO x", catalog(constraints=(KEY,)), True),
    ],
)
def test_copy_is_not_altered_for_a_constraint_that_it_gets_in_the_swap(
    action: str, before: Catalog, is_copied: bool
) -> None:
    first = effect(f"ALTER TABLE t {action}", before, catalog() if "DROP" in action else before)
    assert (first.statement in derive(first, rewrite()).shadows[0].statements) is is_copied


def test_statements_are_composed_over_the_original_row_and_keep_the_errors_of_lost_values() -> None:
    script = ("UPDATE t SET a = b + 1", "UPDATE t SET b = a", "UPDATE t SET a = 0")
    (shadow,) = derive(*map(slow, script)).shadows
    first = 'CAST((("b") + 1) AS integer)'
    assert {name: value.sql for name, value in shadow.values.items()} == {"a": "0", "b": f"({first})"}
    assert [first in condition for condition in shadow.deletions] == [True]


@pytest.mark.parametrize(("name", "is_prepared"), [("e", True), ("s.e", True), ("other.e", False)])
def test_new_enum_type_of_a_copy_is_created_beforehand_and_then_moved(name: str, is_prepared: bool) -> None:
    creation = effect("CREATE TYPE s.e AS ENUM ('x')", enum_schema="s")
    plan = derive(creation, rewrite(f"ALTER TABLE t ALTER b TYPE {name}"))
    (statement,) = map(format_statement, plan.shadows[0].statements.values())
    assert len(plan.types) == (creation.statement in plan.replacements) == is_prepared
    for schema, sql in plan.types.items():
        assert (sql, statement.endswith(f" {schema}.e")) == (f"CREATE TYPE {schema}.e AS ENUM ('x')", True)


def test_foreign_key_to_a_partitioned_table_cannot_follow_a_drop(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setitem(TABLES, PARENT, Table("public", "parent", "p"))
    assert (find_method(ADD_KEY), find_method(effect("DROP TABLE x"), ADD_KEY)) == (Method.PREBUILT, None)
