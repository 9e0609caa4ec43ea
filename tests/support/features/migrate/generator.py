"""Seeded migration files, and client writes that satisfy every constraint that the files can add.

Each transaction that has an effect leads to a state that has not occurred before, whatever the clients write. A state
thus identifies a position in the file. To that end, clients never change the rows whose keys are below 10.
"""

from random import Random

TABLES = ("account", "item", "event", "archive", "audit", "visit")
SCHEMA = """
CREATE TABLE account (id serial PRIMARY KEY, name varchar(20), balance int DEFAULT 0 CHECK (balance >= 0));
CREATE TABLE item (
    id int PRIMARY KEY, account_id int REFERENCES account ON DELETE CASCADE, seller int, n int NOT NULL DEFAULT 0,
    code text UNIQUE, price numeric(8, 2), "Nöte" text, old int
) WITH (fillfactor = 90);
CREATE INDEX item_n_idx ON item (n) WHERE n > 0;
COMMENT ON COLUMN item.price IS 'net; 100%';
GRANT SELECT (id, n) ON item TO other;
CREATE TABLE event (id int, kind int);
CREATE TABLE archive (id int PRIMARY KEY, n int);
CREATE TABLE audit (operation text);
CREATE TABLE visit (id int PRIMARY KEY, host int, seconds int, page text);
CREATE VIEW code AS SELECT code FROM item;
INSERT INTO visit SELECT i, 1 + i % 9, i % 4, 'p' || i FROM generate_series(1, 30) i;
INSERT INTO account (name, balance) SELECT 'a' || i, i FROM generate_series(1, 30) i;
INSERT INTO item SELECT i, 1 + i % 30, 1 + i % 9, i % 7, 'c' || i, i / 3.0, i, i FROM generate_series(1, 60) i;
INSERT INTO event SELECT i, i % 3 FROM generate_series(1, 30) i;
CREATE FUNCTION audit() RETURNS trigger LANGUAGE plpgsql
    AS $$ BEGIN INSERT INTO public.audit VALUES (TG_OP); RETURN NULL; END $$;
CREATE TRIGGER audit AFTER INSERT OR UPDATE OR DELETE ON item FOR EACH ROW EXECUTE FUNCTION audit();
ANALYZE account, item, event, visit;
"""
VIOLATIONS = (
    "INSERT INTO account (id, name, balance) VALUES (-1, 'negative', -1)",
    "INSERT INTO account (id, name) VALUES (1, 'duplicate')",
    "UPDATE item SET account_id = 99999 WHERE id = 1",
    "UPDATE item SET code = 'c2' WHERE id = 1",
    "UPDATE item SET n = NULL WHERE id = 1",
)
"""Writes that every state of every file rejects."""

# A change is one or more statements, a line each, which stay in one transaction.
_SCANS = (
    "CREATE INDEX ON item (account_id, n DESC)",
    'CREATE UNIQUE INDEX "ünique" ON item (lower(code)) INCLUDE (n) WHERE n >= 0',
    "CREATE INDEX IF NOT EXISTS event_kind ON event USING hash (kind)",
    "DROP INDEX item_n_idx;\nCREATE INDEX item_n_idx ON item (n, id)",
    "ALTER TABLE account ADD UNIQUE (name) DEFERRABLE",
    "ALTER TABLE account ALTER name SET NOT NULL",
    "ALTER TABLE event ADD PRIMARY KEY (id) WITH (fillfactor = 80)",
    "ALTER TABLE item ADD CHECK (n >= 0), ALTER price SET NOT NULL",
    "ALTER TABLE item ADD FOREIGN KEY (seller) REFERENCES account",
    "ALTER TABLE item DROP CONSTRAINT item_pkey;\nALTER TABLE item ADD PRIMARY KEY (id, code)",
    "ALTER TABLE item DROP CONSTRAINT item_code_key, ADD CONSTRAINT item_code_key UNIQUE (code) INCLUDE (id)",
    "ALTER TABLE account DROP CONSTRAINT account_balance_check;\nALTER TABLE account ADD CHECK (balance > -1)",
    "ALTER TABLE item ADD CONSTRAINT sold CHECK (seller > 0) NOT VALID;\nALTER TABLE item VALIDATE CONSTRAINT sold",
    "ALTER TABLE account ADD email text UNIQUE CHECK (email <> ';')",
    "ALTER TABLE item ADD buyer int REFERENCES account ON DELETE SET NULL;\nCREATE INDEX ON item (buyer)",
)
_REWRITES = (
    "ALTER TABLE item ALTER id TYPE bigint",
    "ALTER TABLE item ALTER n TYPE bigint USING n * 2",
    "ALTER TABLE item ALTER price TYPE numeric(10, 1)",
    "ALTER TABLE account ALTER balance TYPE numeric(12, 2)",
    "ALTER TABLE account ADD score int NOT NULL DEFAULT 5 + 0 * random()",
    "ALTER TABLE item ADD doubled int GENERATED ALWAYS AS (seller * 2) STORED",
    "ALTER TABLE event ALTER kind TYPE bigint",
    "ALTER TABLE account ALTER id TYPE bigint;\nALTER SEQUENCE account_id_seq AS bigint;\n"
    "ALTER TABLE item ALTER account_id TYPE bigint",
    "DROP VIEW code;\nALTER TABLE item ALTER code TYPE varchar(30);\nCREATE VIEW code AS SELECT code FROM item",
)
_COMBINED = (
    "ALTER TABLE item ADD owner bigint;\nCREATE INDEX ON item (owner);\n"
    "ALTER TABLE item ADD FOREIGN KEY (owner) REFERENCES account",
    "ALTER TABLE visit ADD guest int CONSTRAINT guest REFERENCES account DEFERRABLE INITIALLY DEFERRED;\n"
    "SET CONSTRAINTS guest IMMEDIATE;\nCREATE INDEX ON visit (guest)",
    "ALTER TABLE visit ADD FOREIGN KEY (host) REFERENCES account ON DELETE CASCADE ON UPDATE CASCADE",
    "ALTER TABLE item DROP CONSTRAINT item_account_id_fkey;\n"
    "ALTER TABLE item ADD FOREIGN KEY (account_id) REFERENCES account ON DELETE SET NULL",
    "CREATE TYPE tier AS ENUM ('a', 'b');\nALTER TABLE account ADD team int, ADD tier tier NOT NULL DEFAULT 'a';\n"
    "ALTER TABLE item ADD team int;\nCREATE TABLE team (id int PRIMARY KEY, lead int REFERENCES account);\n"
    "CREATE UNIQUE INDEX ON account (team, tier);\nALTER TABLE item ADD CHECK (team > 0);\n"
    "ALTER TABLE item ADD FOREIGN KEY (team) REFERENCES team ON DELETE CASCADE",
    "ALTER TABLE visit RENAME page TO path;\nALTER TABLE visit ADD page text;\nCREATE INDEX ON visit (path, page)",
    "ALTER TABLE visit ADD ms int;\nUPDATE visit SET ms = seconds * 1000;\nUPDATE visit SET ms = -1 WHERE ms = 0;\n"
    "ALTER TABLE visit ALTER ms SET NOT NULL",
    "ALTER TABLE visit ADD note text;\nDELETE FROM visit WHERE seconds = 0;\nALTER TABLE visit ADD CHECK (seconds > 0)",
    "ALTER TABLE visit ALTER id TYPE text",
    "CREATE TABLE plan (id serial PRIMARY KEY, name text);\nINSERT INTO plan (name) VALUES ('free'), ('paid');\n"
    "ALTER TABLE visit ADD plan int REFERENCES plan;\nCREATE INDEX ON visit (plan)",
)
_CATALOG_CHANGES = (
    "ALTER TABLE item ADD is_new boolean NOT NULL DEFAULT true",
    "ALTER TABLE account ALTER name TYPE varchar(40)",
    "ALTER TABLE account ALTER balance SET DEFAULT 9",
    'ALTER TABLE item RENAME "Nöte" TO note',
    "ALTER TABLE item DROP old",
    "ALTER TABLE item DISABLE TRIGGER audit",
    "COMMENT ON TABLE item IS 'COMMIT; -- %s'",
    "GRANT SELECT ON account TO other",
    "CREATE TRIGGER audit AFTER UPDATE ON account FOR EACH ROW EXECUTE FUNCTION audit()",
    "CREATE TYPE mood AS ENUM ('ok');\nALTER TABLE account ADD mood mood DEFAULT 'ok'",
    "CREATE TABLE tag (id serial PRIMARY KEY, account_id int REFERENCES account);\nINSERT INTO tag VALUES (1, 1)",
    "SAVEPOINT s;\nALTER TABLE item DROP price;\nROLLBACK TO s",
    "DO $$ BEGIN ALTER TABLE event ADD source text; END $$",
    "SET LOCAL TimeZone = 'Asia/Tokyo';\nALTER TABLE account ADD since timestamptz DEFAULT '2020-01-01'",
)
DATA_CHANGES = (
    "UPDATE account SET balance = balance + 100",
    "UPDATE item SET n = n + 1 WHERE id = 3",
    "DELETE FROM event WHERE kind = 2",
    "INSERT INTO audit VALUES ('migrated')",
    "INSERT INTO archive SELECT id, n FROM item WHERE id % 5 = 0;\nDELETE FROM item WHERE id % 5 = 0",
    "ALTER TABLE account ADD label text;\nUPDATE account SET label = upper(name)",
)
_FAILURES = (
    "ALTER TABLE item ADD CHECK (id <> 1)",
    "CREATE UNIQUE INDEX ON item (seller)",
    "ALTER TABLE account ALTER balance TYPE bigint USING balance / (id - 1)",
    "ALTER TABLE item DROP missing",
    "ALTER TABLE visit ADD token int DEFAULT 1 UNIQUE",
    "ALTER TABLE event ADD FOREIGN KEY (kind) REFERENCES account ON DELETE CASCADE",
)
_OUTSIDE_BLOCKS = (
    "CREATE INDEX CONCURRENTLY ON account (balance);",
    "SET TimeZone = 'America/Lima';",
    "BEGIN;\nALTER TABLE account DROP name;\nROLLBACK;",
)


def generate_transactions(seed: int) -> list[str]:
    """Return the transactions of a file with at least two statements. About one file in ten fails in psql."""
    random = Random(seed)
    is_simple = seed % 4 == 3  # otherwise few files would do without a shadow table
    changes = random.sample(_SCANS if is_simple else _SCANS + _REWRITES, random.randint(1, 2))
    changes += random.sample(_CATALOG_CHANGES + DATA_CHANGES, random.randint(1, 3))
    changes += random.sample(_COMBINED, 0 if is_simple else random.randint(0, 2))
    if random.random() < 0.1:
        changes.append(random.choice(_FAILURES))
    random.shuffle(changes)
    transactions = []
    while changes:
        count = random.choice((1, 1, 2, 3))
        text = ";\n".join(changes[:count]) + ";"
        del changes[:count]
        if any(change in text for change in DATA_CHANGES) and random.random() < 0.6:
            text = f"-- holdfast: direct\n{text}"  # otherwise most blocks with DML would only test the refusal
        transactions.append(f"BEGIN;\n{text}\nCOMMIT;" if ";\n" in text else text)
    if random.random() < 0.2:
        transactions.insert(random.randrange(len(transactions)), random.choice(_OUTSIDE_BLOCKS))
    return transactions


def generate_write(random: Random, number: int) -> str:
    """Return a client's statement. ``number`` must differ in each call."""
    new = 1000 + number
    item = random.randint(10, 60)
    account = random.randint(11, 30)
    writes = (
        f"INSERT INTO account (name) VALUES ('a{new}')",
        f"INSERT INTO item (id, account_id, seller, n, code, price) VALUES ({new}, {account}, 1, 3, 'c{new}', 1.26)",
        f"INSERT INTO event (id, kind) VALUES ({new}, {number % 3})",
        f"UPDATE account SET balance = balance + 1 WHERE id = {account}",
        f"UPDATE item SET n = n + 1, price = price + 0.17 WHERE id BETWEEN {item} AND {item + 2}",
        f"UPDATE item SET id = {new} WHERE id = {item}",
        f"UPDATE item SET \"Nöte\" = 'n{new}', old = NULL WHERE id = {item}",
        f"DELETE FROM item WHERE id = {item}",
        f"DELETE FROM account WHERE id = {account}",
        f"INSERT INTO visit (id, host, seconds, page) VALUES ({new}, 1, {number % 4}, 'p{new}')",
        f"UPDATE visit SET seconds = (seconds + 1) % 4 WHERE id::int BETWEEN {account} AND {account + 2}",
        random.choice(VIOLATIONS),
    )
    return random.choice(writes)
