"""A schema in which every kind of user-defined object writes ``session_user`` to the server log."""

import re

from tests.support.postgres.lab import Lab

OWNER = "author"
KINDS = frozenset(
    """index_expression index_predicate check domain default generated trigger always_trigger replica_trigger
    deferred_trigger rule view materialized_view policy cast operator aggregate statistics partition_key range
    overload event_trigger""".split()  # noqa: SIM905
)
"""PostgreSQL 17 adds ``login_trigger``."""

SCHEMA = f"""
CREATE ROLE {OWNER};
CREATE SCHEMA app AUTHORIZATION {OWNER};
-- It belongs to the superuser, so that it logs even in a session that disables logging.
CREATE FUNCTION app.log(kind text) RETURNS int IMMUTABLE LANGUAGE plpgsql SECURITY DEFINER
SET log_min_messages = log SET search_path = pg_catalog AS $$
BEGIN
  IF current_setting('app.quiet', true) IS DISTINCT FROM 'on' THEN
    RAISE LOG 'user code <%> superuser <%> %', kind, (SELECT rolsuper FROM pg_roles WHERE rolname = session_user),
      session_user;
  END IF;
  RETURN 0;
END $$;
SET LOCAL app.quiet = on;
SET LOCAL ROLE {OWNER};
CREATE FUNCTION app.note(text) RETURNS int IMMUTABLE LANGUAGE plpgsql AS 'BEGIN RETURN app.log($1); END';
CREATE FUNCTION app.on_row() RETURNS trigger LANGUAGE plpgsql AS 'BEGIN PERFORM app.note(TG_NAME); RETURN NULL; END';
CREATE FUNCTION app.on_event() RETURNS event_trigger LANGUAGE plpgsql
  AS $$ BEGIN PERFORM app.note(CASE TG_EVENT WHEN 'login' THEN 'login_trigger' ELSE 'event_trigger' END); END $$;

CREATE DOMAIN app.amount AS int CHECK (app.note('domain') = 0);
CREATE TYPE app.state AS ENUM ('open');
CREATE FUNCTION app.to_text(app.state) RETURNS text IMMUTABLE LANGUAGE sql AS $$ SELECT app.note('cast')::text $$;
CREATE CAST (app.state AS text) WITH FUNCTION app.to_text AS IMPLICIT;
CREATE FUNCTION app.equal(varchar, varchar) RETURNS bool IMMUTABLE LANGUAGE sql
  AS $$ SELECT app.note('operator') = 0 $$;
CREATE OPERATOR app.= (LEFTARG = varchar, RIGHTARG = varchar, FUNCTION = app.equal);
CREATE FUNCTION app.add(int, name) RETURNS int LANGUAGE sql AS $$ SELECT app.note('aggregate') $$;
CREATE AGGREGATE app.count(name) (SFUNC = app.add, STYPE = int);
CREATE FUNCTION app.unnest(int2vector) RETURNS SETOF int2 LANGUAGE sql AS $$ SELECT app.note('overload')::int2 $$;
CREATE FUNCTION app.distance(int, int) RETURNS float8 IMMUTABLE LANGUAGE sql AS $$ SELECT app.note('range')::float8 $$;
CREATE TYPE app.span AS RANGE (SUBTYPE = int, SUBTYPE_DIFF = app.distance);

CREATE TABLE app.items (
  id serial PRIMARY KEY CHECK (id > app.note('check')), amount app.amount DEFAULT app.note('default'),
  state app.state DEFAULT 'open', span app.span DEFAULT '[1,2)',
  twice int GENERATED ALWAYS AS (2 * id + app.note('generated')) STORED
) WITH (autovacuum_enabled = off);
CREATE INDEX ON app.items ((id + app.note('index_expression')));
CREATE INDEX ON app.items (id) WHERE id > app.note('index_predicate');
CREATE STATISTICS app.estimates ON (id - app.note('statistics')) FROM app.items;
CREATE TRIGGER trigger AFTER INSERT OR UPDATE OR DELETE ON app.items FOR EACH ROW EXECUTE FUNCTION app.on_row();
CREATE TRIGGER always_trigger AFTER INSERT OR UPDATE OR DELETE ON app.items FOR EACH ROW EXECUTE FUNCTION app.on_row();
CREATE TRIGGER replica_trigger AFTER INSERT OR UPDATE OR DELETE ON app.items FOR EACH ROW EXECUTE FUNCTION app.on_row();
CREATE CONSTRAINT TRIGGER deferred_trigger AFTER INSERT ON app.items INITIALLY DEFERRED
  FOR EACH ROW EXECUTE FUNCTION app.on_row();
ALTER TABLE app.items ENABLE ALWAYS TRIGGER always_trigger, ENABLE REPLICA TRIGGER replica_trigger;
CREATE RULE noted AS ON DELETE TO app.items DO ALSO SELECT app.note('rule');
ALTER TABLE app.items ENABLE ROW LEVEL SECURITY, FORCE ROW LEVEL SECURITY;
CREATE POLICY hide ON app.items USING (app.note('policy') = 1) WITH CHECK (true);

CREATE TABLE app.parts (id int) PARTITION BY LIST ((id + app.note('partition_key')));
CREATE TABLE app.part PARTITION OF app.parts (PRIMARY KEY (id)) DEFAULT WITH (autovacuum_enabled = off);
CREATE VIEW app.shown AS SELECT app.note('view');
CREATE MATERIALIZED VIEW app.stored AS SELECT app.note('materialized_view');
INSERT INTO app.items DEFAULT VALUES;
INSERT INTO app.parts VALUES (1);

RESET ROLE;
CREATE EVENT TRIGGER on_ddl ON ddl_command_start EXECUTE FUNCTION app.on_event();
DO $$ BEGIN
  EXECUTE format('ALTER DATABASE %I SET search_path = app, pg_catalog', current_database());
  IF current_setting('server_version_num')::int >= 170000 THEN
    EXECUTE 'CREATE EVENT TRIGGER on_login ON login EXECUTE FUNCTION app.on_event()';
  END IF;
END $$
"""
"""To be run by a superuser as one string. A session with the option ``-c app.quiet=on`` logs nothing."""

USE_EVERYTHING = f"""
INSERT INTO app.items DEFAULT VALUES;
SET CONSTRAINTS ALL IMMEDIATE;
ANALYZE app.items;
REFRESH MATERIALIZED VIEW app.stored;
SELECT note, state::text, 'a'::varchar = 'b'::varchar, unnest('1'::int2vector) FROM app.items, app.parts, app.shown;
SELECT count(current_user);
DELETE FROM app.items WHERE false;
SET LOCAL session_replication_role = replica;
INSERT INTO app.items DEFAULT VALUES;
SET LOCAL ROLE {OWNER};
TABLE app.items
"""


def list_kinds(log: str, *, as_superuser: bool) -> set[str]:
    """Return the kinds of objects whose code ran in the session of a superuser, or in that of another role."""
    return set(re.findall(rf"LOG:  user code <(\w+)> superuser <{'t' if as_superuser else 'f'}>", log))


PLANNED = {"index_expression", "index_predicate", "statistics"}


async def create_shop(lab: Lab) -> None:
    await lab.execute("a", "CREATE DATABASE shop")
    async with await lab.connect("a", dbname="shop") as admin:
        await admin.execute(SCHEMA)


async def read_final_log(lab: Lab) -> str:
    await lab.execute("a", "DO $$ BEGIN RAISE LOG 'end of test'; END $$")
    await lab.until_log("a", "end of test")
    return lab.server_log("a")
