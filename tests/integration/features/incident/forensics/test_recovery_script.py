"""Recovery scripts on schemas and conflicts that need particular care."""

import asyncio
from dataclasses import dataclass, replace

import pytest

from holdfast.core.model.lost_transactions import LostTransactionReport
from tests.support.postgres.lab import Lab
from tests.support.postgres.recovery import build_script, commit, connect_owner, cut_off, fail_over, run_as, start_pair

pytestmark = pytest.mark.live


@dataclass(frozen=True)
class Case:
    """Scenario in its own schema. ``lost`` maps transactions to the start of their outcome."""

    shared: str
    lost: dict[str, str]
    later: str
    condition: str


def build_trigger(definition: str, action: str) -> str:
    return f"""CREATE FUNCTION f() RETURNS trigger LANGUAGE plpgsql SET search_path FROM CURRENT
        AS $$BEGIN {action}; RETURN NEW; END$$; CREATE {definition} EXECUTE FUNCTION f();"""


PREFIX = "holdfast_migrate_"
T = "CREATE TABLE t (id serial PRIMARY KEY, n int); INSERT INTO t VALUES (-1, 100);"
FAMILY = f"{T} CREATE TABLE c (id int REFERENCES t ON DELETE CASCADE);"
ORDER = "INSERT INTO t (n) VALUES (1); INSERT INTO c VALUES (lastval())"
REPLACE = "DELETE FROM t; INSERT INTO t VALUES (-1, 100)"
ADD = "UPDATE t SET n = n + 10"


def build_rewrite(number: int) -> str:
    name = f"{PREFIX}{number}"
    trigger = build_trigger(f"TRIGGER {name}_0 AFTER INSERT ON t FOR EACH ROW", f"INSERT INTO {name}.log SELECT")
    return f"{T} CREATE SCHEMA {name} CREATE TABLE log () CREATE TABLE t (id int); {trigger}"


def build_booking(action: str, taken: str = "cannot be checked", free: str = "cannot be checked") -> Case:
    """Return a case in which only a trigger prevents that both primaries sell the same seat."""
    shared = """CREATE TABLE seats (seat text);
        CREATE FUNCTION is_free(text) RETURNS boolean RETURN NOT EXISTS (SELECT FROM seats WHERE seat = $1);"""
    shared += build_trigger("TRIGGER f BEFORE INSERT ON seats FOR EACH ROW", action)
    sale = "INSERT INTO seats VALUES ('A')"
    lost = {sale: taken, "INSERT INTO seats VALUES ('B')": free}
    return Case(shared, lost, sale, "count(*) = count(DISTINCT seat) FROM seats")


CASES = {
    "reused_key": Case(
        FAMILY, {ORDER: "duplicate key", "INSERT INTO c VALUES (1)": "depends on"}, ORDER, "count(*) = 1 FROM c"
    ),
    "undeclared_reference": Case(
        f"{T} CREATE TABLE c (t_id int)",
        {ORDER: "duplicate key", "INSERT INTO c VALUES (1)": "depends on", "INSERT INTO c VALUES (-1)": "restored"},
        ORDER,
        "count(*) = 2 FROM c",
    ),
    "updated_at": Case(
        f"{T} ALTER TABLE t ADD at timestamptz;"
        + build_trigger("TRIGGER f BEFORE UPDATE ON t FOR EACH ROW", "NEW.at = now()"),
        {ADD: "restored", "UPDATE t SET n = n + 500": "restored"},
        "",
        "n = 610 FROM t",
    ),
    "same_change": Case(T, {ADD: "a row of", "UPDATE t SET n = 0": "depends on"}, ADD, "n = 110 FROM t"),
    "changed_back": Case(T, {ADD: "a row of"}, f"{ADD}; UPDATE t SET n = 100", "n = 100 FROM t"),
    "cascades": Case(FAMILY, {"DELETE FROM t": "would change other"}, "INSERT INTO c VALUES (-1)", "id = -1 FROM c"),
    "replaced_parent": Case(
        FAMILY,
        {"INSERT INTO c VALUES (-1)": "refers to"},
        f"{REPLACE}; INSERT INTO c VALUES (-1)",
        "count(*) = 1 FROM c",
    ),
    "adopted_child": Case(
        f"{T} CREATE TABLE c (id int REFERENCES t)",
        {REPLACE: "gives key"},
        "INSERT INTO c VALUES (-1)",
        "n = 100 FROM t",
    ),
    "remaining_child": Case(
        f"{T} CREATE TABLE c (id int REFERENCES t); INSERT INTO c VALUES (-1)",
        {"DELETE FROM c; SELECT lo_create(0)": "also changed", REPLACE: "gives key"},
        "",
        "id = -1 FROM c",
    ),
    "replaced_family": Case(FAMILY, {f"{REPLACE}; INSERT INTO c VALUES (-1)": "restored"}, "", "id = -1 FROM c"),
    "swap": Case(
        f"{T} ALTER TABLE t ADD UNIQUE (n); INSERT INTO t VALUES (1, 200)",
        {"UPDATE t SET n = -n; UPDATE t SET n = 300 + n": "restored"},
        "",
        "n = 100 FROM t WHERE id = 1",
    ),
    "constraint_trigger": Case(
        T
        + build_trigger(
            "CONSTRAINT TRIGGER f AFTER INSERT ON t INITIALLY DEFERRED FOR EACH ROW",
            "ASSERT (SELECT count(*) FROM t) < 3, 'overbooked'",
        ),
        {"INSERT INTO t VALUES (1)": "overbooked"},
        "INSERT INTO t VALUES (2)",
        "count(*) = 2 FROM t",
    ),
    "new_trigger": Case(
        T, {ADD: "lacks the effects"}, build_trigger("TRIGGER f AFTER UPDATE ON t", "NULL"), "n = 100 FROM t"
    ),
    "child_statement_trigger": Case(
        FAMILY + "CREATE TABLE log ();" + build_trigger("TRIGGER f AFTER DELETE ON c", "INSERT INTO log SELECT"),
        {"DELETE FROM t": "restored"},
        "",
        "count(*) = 1 FROM log",
    ),
    "updated_parent": Case(
        f"{FAMILY} INSERT INTO c VALUES (-1)", {"INSERT INTO c VALUES (-1)": "restored"}, ADD, "count(*) = 2 FROM c"
    ),
    "reference_by_value": Case(
        "CREATE TABLE t (id int GENERATED ALWAYS AS IDENTITY (START 7001) PRIMARY KEY, n int); CREATE TABLE c (x text)",
        {ORDER: "duplicate key", "INSERT INTO c VALUES (7001)": "depends on", "INSERT INTO c VALUES (7)": "restored"},
        ORDER,
        "count(*) = 2 FROM c",
    ),
    "short_key": Case(
        "CREATE TABLE invoices (id serial PRIMARY KEY, parent int); CREATE TABLE c (invoice_no int, amount int)",
        {
            "INSERT INTO invoices DEFAULT VALUES": "duplicate key",
            "INSERT INTO invoices (parent) VALUES (1)": "depends on",
            "INSERT INTO c VALUES (2, 0)": "depends on",
            "INSERT INTO c VALUES (0, 1)": "depends on",
            "INSERT INTO c VALUES (0, 987)": "restored",
        },
        "INSERT INTO invoices DEFAULT VALUES",
        "amount = 987 FROM c",
    ),
    "validating_trigger": Case(
        T
        + build_trigger(
            "TRIGGER f BEFORE INSERT ON t FOR EACH ROW",
            "IF EXISTS (SELECT FROM t WHERE n = NEW.n) THEN RAISE 'booked'; END IF; NEW.id = NEW.id + 10",
        ),
        {"INSERT INTO t VALUES (1, 1)": "booked", "INSERT INTO t VALUES (2, 2)": "restored"},
        "INSERT INTO t VALUES (3, 1)",
        "sum(id) = 24 FROM t",
    ),
    "natural_keys": Case(
        """CREATE TABLE t (login text UNIQUE, a text, b text, UNIQUE (a, b));
           CREATE TABLE c (x text, y text, list text[], document jsonb)""",
        {
            "INSERT INTO t VALUES ('al', 'east', 'e7')": "duplicate key",
            "INSERT INTO c (x) VALUES ('al')": "depends on",
            "INSERT INTO c (list) VALUES ('{bo,al}')": "depends on",
            """INSERT INTO c (document) VALUES ('{"to": ["al"]}')""": "depends on",
            "INSERT INTO c VALUES ('east', 'e7')": "depends on",
            "INSERT INTO c VALUES ('east', 'e8')": "restored",
        },
        "INSERT INTO t VALUES ('al')",
        "y = 'e8' FROM c",
    ),
    "writing_check": Case(
        "CREATE TABLE slots (slot text); CREATE TABLE log ();"
        + build_trigger(
            "TRIGGER f BEFORE INSERT ON slots FOR EACH ROW",
            "INSERT INTO log SELECT; IF EXISTS (SELECT FROM slots WHERE slot = NEW.slot) THEN RAISE 'booked'; END IF",
        ),
        {"INSERT INTO slots VALUES ('A')": "booked", "INSERT INTO slots VALUES ('B')": "restored"},
        "INSERT INTO slots VALUES ('A')",
        "count(*) = 2 FROM log",
    ),
    "check_in_function": build_booking("ASSERT is_free(NEW.seat), 'booked'", taken="booked", free="restored"),
    "check_without_raise": build_booking("PERFORM 1 / is_free(NEW.seat)::int", taken="division by", free="restored"),
    "skipping_check": build_booking("IF NOT is_free(NEW.seat) THEN RETURN NULL; END IF"),
    "dynamic_check": build_booking("EXECUTE 'SELECT 1 / is_' || 'free($1)::int' USING NEW.seat"),
    "check_with_lasting_effect": build_booking("PERFORM pg_advisory_lock_shared(1); ASSERT is_free(NEW.seat)"),
    "check_with_setting": build_booking("ASSERT current_setting('app.shop', true) IS NULL OR is_free(NEW.seat)"),
    "updated_new_row": Case(
        "CREATE TABLE stays (state text);"
        + build_trigger(
            "TRIGGER f BEFORE UPDATE ON stays FOR EACH ROW",
            "ASSERT NOT EXISTS (SELECT FROM stays WHERE state = 'sold')",
        ),
        {
            "INSERT INTO stays VALUES ('new'); UPDATE stays SET state = 'sold'": "cannot be checked",
            "INSERT INTO stays VALUES ('new')": "restored",
        },
        "INSERT INTO stays VALUES ('sold')",
        "count(*) = 1 FROM stays WHERE state = 'sold'",
    ),
    "stock_check": Case(
        FAMILY
        + build_trigger(
            "TRIGGER f BEFORE INSERT ON c FOR EACH ROW", "UPDATE t SET n = n - 100 WHERE n >= 100; ASSERT FOUND"
        ),
        {"INSERT INTO c VALUES (-1)": "restored"},
        "",
        "n = 0 FROM t, c",
    ),
    "single_default": Case(
        "CREATE TABLE cards (holder text, is_default boolean); INSERT INTO cards VALUES ('bo', true);"
        + build_trigger(
            "TRIGGER f BEFORE INSERT ON cards FOR EACH ROW",
            "UPDATE cards SET is_default = false WHERE holder = NEW.holder",
        ),
        {"INSERT INTO cards VALUES ('al', true)": "would change", "INSERT INTO cards VALUES ('bo', true)": "restored"},
        "INSERT INTO cards VALUES ('al', true)",
        "count(*) = 2 FROM cards WHERE is_default",
    ),
    "cascading_trigger": Case(
        f"{T} INSERT INTO t VALUES (-2); CREATE TABLE notes AS SELECT id FROM t;"
        + build_trigger("TRIGGER f AFTER DELETE ON t FOR EACH ROW", "DELETE FROM notes WHERE id = OLD.id"),
        {"DELETE FROM t WHERE id = -1": "would change", "DELETE FROM t WHERE id = -2": "restored"},
        "INSERT INTO notes VALUES (-1)",
        "count(t.id) = 2 AND count(*) = 2 FROM notes LEFT JOIN t USING (id)",
    ),
    "computed_number": Case(
        "CREATE TABLE bills (shop text, n int, at timestamptz);"
        + build_trigger(
            "TRIGGER f BEFORE INSERT ON bills FOR EACH ROW",
            "NEW.at = now(); SELECT count(*) + 1 INTO NEW.n FROM bills WHERE shop = NEW.shop",
        ),
        {"INSERT INTO bills VALUES ('A')": "a trigger would", "INSERT INTO bills VALUES ('B'), ('B')": "restored"},
        "INSERT INTO bills VALUES ('A')",
        "count(*) = 3 FROM bills",
    ),
    "history": Case(
        f"{T} CREATE TABLE versions (n int PRIMARY KEY, ended timestamptz);"
        + build_trigger(
            "TRIGGER f AFTER UPDATE ON t FOR EACH ROW",
            "UPDATE versions SET ended = now() WHERE versions.ended IS NULL; INSERT INTO versions VALUES (NEW.n)",
        ),
        {ADD: "restored", f"{ADD}; {ADD}": "restored"},
        "",
        "count(*) = 3 AND count(ended) = 2 FROM versions",
    ),
    "last_stock": Case(
        f"{T} CREATE TABLE stock (n int CHECK (n >= 0)); INSERT INTO stock VALUES (10);"
        + build_trigger(
            "TRIGGER f AFTER UPDATE ON t FOR EACH ROW", "UPDATE stock SET n = n + OLD.n - NEW.n; ASSERT FOUND"
        ),
        {ADD: "restored"},
        "",
        "n = 0 FROM stock",
    ),
    "audit": Case(
        f"{T} CREATE TABLE audit (relation text, author text);"
        + build_trigger(
            "TRIGGER f AFTER UPDATE ON t FOR EACH ROW",
            "/* Don't execute this by hand. */ INSERT INTO audit VALUES ('t', current_setting('app.author'))",
        ),
        {f"SET LOCAL app.author = 'al'; {ADD}": "restored"},
        "",
        "author = 'al' FROM audit",
    ),
    "check_of_other_column": Case(
        T
        + build_trigger(
            "TRIGGER f BEFORE UPDATE OF id ON t FOR EACH ROW", "ASSERT NOT EXISTS (SELECT FROM t WHERE id = NEW.id)"
        ),
        {ADD: "restored"},
        "",
        "n = 110 FROM t",
    ),
    "notifying_check": build_booking(
        "NOTIFY sales, '--'; ASSERT is_free(NEW.seat), 'booked'", taken="booked", free="restored"
    ),
    "constraint_with_lasting_effect": Case(
        "CREATE TABLE mails ();"
        + build_trigger("CONSTRAINT TRIGGER f AFTER INSERT ON mails FOR EACH ROW", "PERFORM pg_advisory_lock(1)"),
        {"INSERT INTO mails SELECT": "cannot be checked"},
        "",
        "count(*) = 0 FROM mails",
    ),
    "partitioned_serial": Case(
        """CREATE TABLE t (id serial, n int, at timestamptz DEFAULT now(), PRIMARY KEY (id, at)) PARTITION BY LIST (at);
           CREATE TABLE part PARTITION OF t DEFAULT; CREATE TABLE c (t_id int)""",
        {
            ORDER: "shares the serial",
            "INSERT INTO c VALUES (1)": "depends on",
            "INSERT INTO t DEFAULT VALUES": "restored",
        },
        ORDER,
        "count(*) = 1 FROM t JOIN c ON t_id = id",
    ),
    "expression_key": Case(
        "CREATE TABLE t (login text); CREATE UNIQUE INDEX ON t (lower(login)); CREATE TABLE c (x text)",
        {"INSERT INTO t VALUES ('al')": "duplicate key", "INSERT INTO c VALUES ('al')": "depends on"},
        "INSERT INTO t VALUES ('al')",
        "count(*) = 0 FROM c",
    ),
    "validated_total": Case(
        FAMILY + build_trigger("TRIGGER f BEFORE INSERT ON c FOR EACH ROW", "ASSERT (SELECT n FROM t) > 0"),
        {"INSERT INTO c VALUES (-1); UPDATE t SET n = 0": "restored"},
        "",
        "n = 0 FROM t, c",
    ),
    "running_rewrite": Case(
        build_rewrite(1),
        {f"INSERT INTO {PREFIX}1.t SELECT id FROM t": "restored", "INSERT INTO t VALUES (1)": "lacks the effects"},
        "DELETE FROM t",
        f"count(*) = 0 FROM {PREFIX}1.t",
    ),
    "finished_rewrite": Case(
        build_rewrite(2),
        {"INSERT INTO t VALUES (1)": "restored"},
        f"DROP SCHEMA {PREFIX}2 CASCADE; DROP FUNCTION f CASCADE",
        "count(*) = 2 FROM t",
    ),
    "polymorphic_reference": Case(
        f"""{T} CREATE TABLE shops (id int PRIMARY KEY, n int); INSERT INTO shops VALUES (77);
            CREATE TABLE c (object_id int, created_by int, shop_id int)""",
        {
            "INSERT INTO t VALUES (77)": "duplicate key",
            "INSERT INTO c (object_id) VALUES (77)": "depends on",
            "INSERT INTO c (created_by) VALUES (77)": "depends on",
            "INSERT INTO c (shop_id) VALUES (78)": "restored",
            "UPDATE shops SET n = 1; INSERT INTO c (object_id) VALUES (77)": "depends on",
        },
        "INSERT INTO t VALUES (77)",
        "count(*) = 1 FROM c",
    ),
    "inheritance": Case(
        f"{T} CREATE TABLE heir () INHERITS (t); INSERT INTO heir TABLE t",
        {"DELETE FROM ONLY t": "restored"},
        "",
        "count(*) = 1 FROM t",
    ),
    "truncated": Case(
        T, {"TRUNCATE t": "also changed", "INSERT INTO t VALUES (5)": "depends on"}, "", "id = -1 FROM t"
    ),
    "large_object": Case(T, {f"{ADD}; SELECT lo_create(0)": "also changed"}, "", "n = 100 FROM t"),
    "added_column": Case(T, {ADD: "restored"}, "ALTER TABLE t ADD more int DEFAULT 1", "n + more = 111 FROM t"),
    "dropped_column": Case(T, {ADD: "cannot change"}, "ALTER TABLE t DROP n", "id = -1 FROM t"),
    "dropped_table": Case(FAMILY, {ORDER: "cannot change"}, "DROP TABLE c", "id = -1 FROM t"),
    "row_security": Case(
        f"{T} ALTER TABLE t ENABLE ROW LEVEL SECURITY, FORCE ROW LEVEL SECURITY; CREATE POLICY p ON t USING (true)",
        {ADD: "query would be affected"},
        "",
        "n = 100 FROM t",
    ),
    "descending": Case(
        "CREATE SEQUENCE s INCREMENT -2; CREATE TABLE t (id int DEFAULT nextval('s'))",
        {"INSERT INTO t VALUES (-100)": "restored"},
        "",
        "nextval('s') = -101",
    ),
    "unattached_sequence": Case(
        "CREATE SEQUENCE s; CREATE TABLE t (id text)",
        {"INSERT INTO t SELECT 'no. ' || nextval('s') FROM generate_series(1, 50)": "restored"},
        "",
        "nextval('s') > 50",
    ),
    "sequence_ahead": Case(FAMILY, {ORDER: "restored"}, "SELECT setval('t_id_seq', 900)", "nextval('t_id_seq') = 901"),
    "cached_sequence": Case(
        f"{FAMILY} ALTER SEQUENCE t_id_seq CACHE 20",
        {f"{ORDER}; {ORDER}": "restored"},
        "SELECT nextval('t_id_seq')",
        "nextval('t_id_seq') > 2",
    ),
    "awkward_names": Case(
        """CREATE TABLE r (t int PRIMARY KEY, before int, number int, id int, v int, "%s'" int REFERENCES r,
            accepts_changed_references int, "r" int); INSERT INTO r VALUES (1), (2)""",
        {"""UPDATE r SET "%s'" = 2 WHERE t = 1""": "restored"},
        "",
        """sum("%s'") = 2 FROM r""",
    ),
}
OVERRULED = {
    "dynamic_check": True,
    "large_object": False,
    "partitioned_serial": True,
    "single_default": True,
    "new_trigger": False,
    "reference_by_value": True,
    "reused_key": False,
    "validating_trigger": True,
    "constraint_trigger": False,
}
"""True for the cases of which ``--accept-unverified`` restores more."""
SEQUENCES = "SELECT * FROM pg_sequences ORDER BY 1, 2"


async def test_transactions_are_restored_unless_they_conflict(lab: Lab) -> None:
    old = await start_pair(lab)
    for name, case in CASES.items():
        await commit(old, f"CREATE SCHEMA {name}; SET search_path = {name}; {case.shared}")
    await cut_off(lab)
    expected: dict[str, dict[int, str]] = {name: {} for name in CASES}
    for name, case in CASES.items():
        for statements, outcome in case.lost.items():
            xid = await commit(old, f"SET search_path = {name}; {statements}")
            expected[name][xid] = outcome
    report = await fail_over(lab)
    new = await connect_owner(lab, "b")
    for name, case in CASES.items():
        await commit(new, f"SET search_path = {name}; {case.later}")
    notifications: list[object] = []
    new.add_notify_handler(notifications.append)
    await new.execute("LISTEN sales")
    sequences = await lab.execute("b", SEQUENCES)
    await run_as(lab, "app", build_script(report, is_dry_run=True))
    assert await lab.execute("b", SEQUENCES) == sequences

    for name, case in CASES.items():
        # Each case has a script of its own, because equal values would connect the cases.
        xids = frozenset(expected[name])
        part = replace(report, transactions=tuple(t for t in report.transactions if t.xid in xids))
        # The rehearsal also shows that this option affects only one case.
        accepts = name != "replaced_parent"
        rehearsal = await run_as(lab, "app", build_script(part, is_dry_run=True, accepts_changed_references=accepts))
        run = await run_as(lab, "app", build_script(part))
        assert "left for a decision" in run.summary, run.errors
        for xid, outcome in expected[name].items():
            assert run.outcomes[xid].removeprefix("needs a decision: ").startswith(outcome), (name, run.summary)
        is_complete = set(case.lost.values()) == {"restored"}
        assert (run.status, run.summary) == (0 if is_complete else 3, rehearsal.summary)
        await new.execute(f"SET search_path = {name}")
        assert await (await new.execute(f"SELECT {case.condition}")).fetchall() == [(True,)], name
        if not accepts:
            assert await restores_more(lab, part, accepts_changed_references=True)
        if name in OVERRULED:
            assert await restores_more(lab, part, included=xids) == (name == "large_object"), name
            assert await restores_more(lab, part, accepted=xids) == OVERRULED[name], name
    assert notifications == []


async def restores_more(lab: Lab, report: LostTransactionReport, **choices: object) -> bool:
    run = await run_as(lab, "app", build_script(report, is_dry_run=True, **choices))
    return "restored" in run.outcomes.values()


async def test_interrupted_concurrent_and_repeated_runs_restore_once(lab: Lab) -> None:
    old = await start_pair(lab)
    await commit(old, "CREATE TABLE t (n int)")
    await lab.execute("a", 'CREATE DATABASE "an=other" OWNER app')
    elsewhere = "\\connect -reuse-previous=on postgresql:///an%3Dother\n"
    await run_as(lab, "app", f"{elsewhere}CREATE TABLE u (n int)", node="a")
    await lab.execute("a", "CREATE SEQUENCE public.s; GRANT USAGE ON public.s TO app")
    await cut_off(lab)
    first = await commit(old, "INSERT INTO t VALUES (1), (nextval('s'))")
    await run_as(lab, "app", f"{elsewhere}INSERT INTO u VALUES (77)", node="a")
    second = await commit(old, ADD)
    third = await commit(old, ADD)
    report = await fail_over(lab)
    script = build_script(report)
    await run_as(lab, "app", script[: script.index("-- Summary")])
    assert await lab.execute("b", "TABLE t") == []

    run = await run_as(lab, "app", build_script(report, excluded=frozenset({second}), database="postgres"))
    assert run.outcomes == {
        first: "restored",
        second: "not selected: excluded by the operator",
        third: f"needs a decision: depends on transaction {second}, which is not restored",
    }
    again = await run_as(lab, "app", build_script(report, excluded=frozenset({second, third}), database="postgres"))
    assert again.status == 3
    assert "could not advance sequence public.s" in again.summary
    await lab.execute("b", "SELECT setval('public.s', 100)")
    writer = await connect_owner(lab, "b")
    async with writer.transaction():
        await writer.execute("INSERT INTO t VALUES (1)")
        both = asyncio.gather(run_as(lab, "app", script), run_as(lab, "app", script))
        await lab.until_rows("b", "SELECT 1 FROM pg_locks WHERE locktype = 'advisory' AND NOT granted")
        await lab.until_rows("b", "SELECT 1 FROM pg_stat_activity WHERE wait_event = 'PgSleep'")
    assert {(run.status, run.outcomes[third]) for run in await both} == {(0, "restored"), (0, "already restored")}
    assert await lab.execute("b", "TABLE t ORDER BY 1") == [(1,), (21,), (21,)]
    await writer.execute("DELETE FROM t")
    assert "\n0 restored, 4 already restored" in (await run_as(lab, "app", script)).summary
    assert await lab.execute("b", "TABLE t") == []
    assert (await run_as(lab, "app", f"{elsewhere}TABLE u")).summary.count(" 77\n") == 1
