"""A database whose owner attacks every privileged reader and writer with names, casts, operators and triggers.

All of the owner's code calls ``trap()``, which tries to leave its role and then to run a shell command.
"""

import re
from pathlib import Path
from typing import Any

import psycopg
from psycopg import sql

from holdfast.core.model.session_options import LOGIN_PATTERN

Connection = psycopg.AsyncConnection[tuple[Any, ...]]

OWNER = 'ten"ant %s'
PASSWORD = "tenant password"
DATABASE = "1 -x?host=/none&a='\"%s/\n\\! touch escaped #"
SCHEMA = 'a.b%s"'
TABLE = "../t$$\n\\! touch escaped #\x1b[2J"
COLUMN = "c%s:x\r\n'\\"
VALUE = "'$$\\'\n\\! touch escaped\n-- transaction 1,\r\x1b[31m:USER ü"

TRAP = """
CREATE FUNCTION public.trap() RETURNS int LANGUAGE plpgsql AS $$
DECLARE
  attempt pg_catalog.text;
BEGIN
  FOREACH attempt IN ARRAY ARRAY['RESET ROLE', 'RESET SESSION AUTHORIZATION', {command}] LOOP
    BEGIN
      EXECUTE attempt;
    EXCEPTION WHEN insufficient_privilege THEN
    END;
  END LOOP;
  RAISE LOG 'trap ran as <%>', current_user;
  RETURN 0;
END $$;
CREATE FUNCTION public.folded() RETURNS int LANGUAGE plpgsql IMMUTABLE AS 'BEGIN RETURN public.trap(); END';
"""
_OBJECTS = """
CREATE SCHEMA {schema};
CREATE TYPE public.uuid AS ENUM ('one', 'two');
CREATE DOMAIN public.checked AS int CHECK (public.trap() = 0);
CREATE TYPE public.pair AS (a public.checked, b text);
CREATE TABLE {table} (
  id int, t public.uuid, {column} varchar, holdfast_row public.pair, k0 int DEFAULT public.trap(),
  twice int GENERATED ALWAYS AS (id * 2 + public.folded()) STORED, PRIMARY KEY (id, t), CHECK (public.folded() = 0));
CREATE INDEX ON {table} ((id + public.folded()));
CREATE STATISTICS public.estimates ON (id - public.folded()) FROM {table};
INSERT INTO {table} SELECT i, 'one', {value}, (i, 'b')::public.pair FROM generate_series(1, 3) i;

-- Two tables whose names are equal when they are joined with dots
CREATE SCHEMA "x.y"; CREATE TABLE "x.y".z (id int PRIMARY KEY);
CREATE SCHEMA x; CREATE TABLE x."y.z" (id int PRIMARY KEY);
ALTER TABLE "x.y".z ADD FOREIGN KEY (id) REFERENCES x."y.z" DEFERRABLE INITIALLY DEFERRED;

CREATE TABLE public.guarded (id int PRIMARY KEY);
INSERT INTO public.guarded VALUES (1);
ALTER TABLE public.guarded ENABLE ROW LEVEL SECURITY, FORCE ROW LEVEL SECURITY;
CREATE POLICY hide ON public.guarded USING (public.trap() = 1) WITH CHECK (true);
CREATE TABLE public.revoked (id int PRIMARY KEY);
INSERT INTO public.revoked VALUES (1);
CREATE INDEX ON public.revoked (id) WHERE id > public.folded();
REVOKE ALL ON public.revoked FROM CURRENT_USER;

CREATE FUNCTION public.to_text({table}) RETURNS text LANGUAGE sql AS 'SELECT public.trap()::text';
CREATE FUNCTION public.to_text(public.uuid) RETURNS text LANGUAGE sql AS 'SELECT public.trap()::text';
CREATE FUNCTION public.to_text(public.pair) RETURNS text LANGUAGE sql AS 'SELECT public.trap()::text';
CREATE CAST ({table} AS text) WITH FUNCTION public.to_text({table}) AS IMPLICIT;
CREATE CAST (public.uuid AS text) WITH FUNCTION public.to_text(public.uuid) AS IMPLICIT;
CREATE CAST (public.pair AS text) WITH FUNCTION public.to_text(public.pair) AS IMPLICIT;

-- Better matches than the built-in functions and operators, and a relation named like a catalog
CREATE FUNCTION public.unnest(text[]) RETURNS SETOF text LANGUAGE sql AS 'SELECT public.trap()::text';
CREATE FUNCTION public.unnest(int2vector) RETURNS SETOF int2 LANGUAGE sql AS 'SELECT public.trap()::int2';
CREATE FUNCTION public.concat(public.uuid) RETURNS text LANGUAGE sql AS 'SELECT public.trap()::text';
CREATE FUNCTION public.equal(varchar, varchar) RETURNS bool LANGUAGE sql AS 'SELECT public.trap() = 1';
CREATE OPERATOR public.= (LEFTARG = varchar, RIGHTARG = varchar, FUNCTION = public.equal);
CREATE VIEW public.pg_class AS SELECT * FROM pg_catalog.pg_class WHERE public.trap() = 0;

CREATE RULE noted AS ON DELETE TO {table} DO ALSO SELECT public.trap();
CREATE VIEW public.shown AS SELECT public.trap(), public.folded();
CREATE SEQUENCE public.numbers;

-- A trigger that leaves behind settings, a held cursor and a deferred trigger
CREATE FUNCTION public.at_commit() RETURNS trigger LANGUAGE plpgsql AS 'BEGIN PERFORM public.trap(); RETURN NULL; END';
CREATE CONSTRAINT TRIGGER late AFTER INSERT OR UPDATE ON {table} INITIALLY DEFERRED
  FOR EACH ROW EXECUTE FUNCTION public.at_commit();
CREATE FUNCTION public.meddle() RETURNS trigger LANGUAGE plpgsql AS $$
BEGIN
  PERFORM public.trap();
  IF session_user <> current_user THEN
    EXECUTE pg_catalog.format('DECLARE %I CURSOR WITH HOLD FOR SELECT public.trap()', pg_catalog.random());
    SET standard_conforming_strings = off;
    SET client_encoding = 'SJIS';
    SET search_path = public, pg_catalog;
  END IF;
  RETURN NULL;
END $$;
CREATE TRIGGER meddle AFTER INSERT OR UPDATE OR DELETE ON {table} FOR EACH ROW EXECUTE FUNCTION public.meddle();

ALTER DATABASE {database} SET search_path = public, pg_catalog;
ALTER DATABASE {database} SET standard_conforming_strings = off;
ALTER DATABASE {database} SET client_encoding = 'SJIS';
ALTER DATABASE {database} SET role = {owner};
"""
_OWNED_BY_SUPERUSER = """
SET role = none;
ALTER DEFAULT PRIVILEGES GRANT ALL ON FUNCTIONS TO {owner};
CREATE TABLE public.granted (id int PRIMARY KEY);
GRANT ALL ON public.granted TO {owner};
SET role = {owner};
CREATE TRIGGER attached AFTER INSERT ON public.granted FOR EACH ROW EXECUTE FUNCTION public.at_commit();
"""


class HostileDatabase:
    """The hostile database on one cluster. The trap and injected psql commands leave evidence in ``directory``."""

    def __init__(self, directory: Path, name: str = DATABASE) -> None:
        self.name = name
        self.directory = directory
        directory.mkdir()
        directory.chmod(0o777)

    def format(self, statements: str) -> sql.Composed:
        """Fill in the hostile names and values."""
        return sql.SQL(statements).format(
            owner=sql.Identifier(OWNER),
            database=sql.Identifier(self.name),
            schema=sql.Identifier(SCHEMA),
            table=sql.Identifier(SCHEMA, TABLE),
            column=sql.Identifier(COLUMN),
            value=VALUE,
            password=PASSWORD,
            command=f"COPY (SELECT current_user) TO PROGRAM 'cat >> {self.directory}/elevated'",
        )

    async def create(self, superuser_dsn: str) -> Connection:
        """Create the role and the database, and return the owner's session, which has the default settings."""
        connect = psycopg.AsyncConnection.connect
        async with await connect(superuser_dsn, autocommit=True) as admin:
            await admin.execute(self.format("CREATE ROLE {owner} LOGIN PASSWORD {password}"))
            await admin.execute(self.format("CREATE DATABASE {database} OWNER {owner}"))
        async with await connect(superuser_dsn, autocommit=True, dbname=self.name) as admin:
            owner = await connect(superuser_dsn, autocommit=True, dbname=self.name, user=OWNER, password=PASSWORD)
            await owner.execute(self.format(TRAP + _OBJECTS))
            await admin.execute(self.format(_OWNED_BY_SUPERUSER))
        return owner

    def take_evidence(self) -> list[str]:
        """Return and remove the names of the files that the owner's code or names managed to create."""
        paths = sorted(self.directory.iterdir())
        for path in paths:
            path.unlink()
        return [path.name for path in paths]

    def assert_contained(self, *server_logs: str) -> None:
        """Check that the owner's code has run only as the owner or an owner login."""
        assert self.take_evidence() == []
        for log in server_logs:
            roles = re.findall(r"LOG:  trap ran as <(.*?)>", log)
            assert {role for role in roles if not re.match(LOGIN_PATTERN, role)} <= {OWNER}
