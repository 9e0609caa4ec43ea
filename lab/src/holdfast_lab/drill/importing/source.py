"""A server like that of a cloud service, whose customer has no superuser."""

import re
import secrets
import tempfile
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from pathlib import Path
from typing import Any, Final

from psycopg.conninfo import make_conninfo

from holdfast.postgres.installation import Installation
from holdfast.postgres.programs import run_program
from holdfast.system.account import resolve_os_user
from holdfast.system.files import make_directory, write_atomically
from holdfast.system.security.pki import CertificateAuthority
from holdfast_lab.drill.errors import FaultInjectionError
from holdfast_lab.drill.hosts.probes import fetch

PROVIDER: Final = "rdsadmin"
MASTER: Final = "postgres"
"""The default on RDS."""
DATABASE: Final = "shop"
_HBA: Final = f"""
local all {PROVIDER} trust
host {PROVIDER} all all reject
hostssl all all 127.0.0.1/32 scram-sha-256
"""
_ROLES: Final = """
CREATE ROLE rds_superuser IN ROLE pg_monitor, pg_signal_backend;
CREATE ROLE shop_owner;
CREATE ROLE readers;
CREATE ROLE web LOGIN CONNECTION LIMIT 50 VALID UNTIL '2100-01-01' PASSWORD '{password}' IN ROLE readers;
CREATE ROLE postgres LOGIN CREATEROLE CREATEDB REPLICATION PASSWORD '{password}' IN ROLE rds_superuser, shop_owner;
ALTER ROLE web SET search_path = "$user", "Odd, name", public;
ALTER DATABASE postgres OWNER TO postgres
"""
_OBJECTS: Final = """
CREATE EXTENSION citext;
ALTER DATABASE shop SET work_mem = '5MB';
REVOKE TEMPORARY ON DATABASE shop FROM PUBLIC;
CREATE FUNCTION get_definer() RETURNS name SECURITY DEFINER LANGUAGE sql RETURN current_user;
CREATE TABLE "Key less%" (value float8, span interval);
ALTER TABLE "Key less%" REPLICA IDENTITY FULL;
INSERT INTO "Key less%" VALUES (pi(), '-1 day +2 hours'), (pi(), NULL);
SET ROLE shop_owner;
ALTER DEFAULT PRIVILEGES GRANT SELECT ON TABLES TO readers;
CREATE TABLE customers (id int GENERATED ALWAYS AS IDENTITY PRIMARY KEY, email citext UNIQUE, orders int DEFAULT 0);
CREATE TABLE orders (id bigserial PRIMARY KEY, customer int REFERENCES customers, token text,
    twice bigint GENERATED ALWAYS AS (2 * id) STORED) PARTITION BY HASH (id);
CREATE TABLE orders_0 PARTITION OF orders FOR VALUES WITH (MODULUS 2, REMAINDER 0);
CREATE TABLE orders_1 PARTITION OF orders FOR VALUES WITH (MODULUS 2, REMAINDER 1);
CREATE FUNCTION count_order() RETURNS trigger LANGUAGE plpgsql
    AS 'BEGIN UPDATE customers SET orders = orders + 1 WHERE id = NEW.customer; RETURN NULL; END';
CREATE TRIGGER count_order AFTER INSERT ON orders FOR EACH ROW EXECUTE FUNCTION count_order();
CREATE TABLE notes (id int PRIMARY KEY, author name);
ALTER TABLE notes ENABLE ROW LEVEL SECURITY;
CREATE POLICY own ON notes TO web USING (author = current_user);
CREATE UNLOGGED TABLE carts (id serial, content text);
CREATE SEQUENCE unused START 7;
INSERT INTO customers (email) SELECT n || '@example.com' FROM generate_series(1, 100) n;
INSERT INTO notes VALUES (1, 'web'), (2, 'other');
INSERT INTO carts (content) VALUES (E'caf\\u00e9\\n'), (NULL);
SELECT lo_from_bytea(4242, repeat('invoice', 1000)::bytea);
CREATE MATERIALIZED VIEW emails AS SELECT email FROM customers;
CREATE MATERIALIZED VIEW email_count AS SELECT count(*) FROM emails;
GRANT INSERT ON orders, carts TO web;
GRANT UPDATE (orders) ON customers TO web;
GRANT USAGE ON orders_id_seq, carts_id_seq TO web;
GRANT SELECT ON LARGE OBJECT 4242 TO readers
"""
_RELATIONS: Final = "pg_class c WHERE relnamespace = 'public'::regnamespace"
_IS_CUSTOMER: Final = f"rolname !~ '^(pg_|holdfast_|{PROVIDER})' AND NOT rolsuper"
# An owner's own privileges depend on the version.
_GRANTS: Final = "ARRAY(SELECT a::text FROM unnest({}) a WHERE a::text !~ '^(.+)=.*/\\1$' ORDER BY 1)"
_CATALOGS: Final = {
    "roles": "SELECT rolname, rolinherit, rolcreatedb, rolcanlogin, rolreplication, rolbypassrls, rolconnlimit, "
    f"rolvaliduntil, rolconfig FROM pg_roles WHERE {_IS_CUSTOMER}",
    "CREATEROLE": f"SELECT rolname FROM pg_roles WHERE rolcreaterole AND {_IS_CUSTOMER}",
    "memberships": "SELECT rolname, roleid::regrole, admin_option FROM pg_auth_members "
    f"JOIN pg_roles r ON r.oid = member WHERE {_IS_CUSTOMER}",
    "database": f"SELECT datdba::regrole, encoding, datcollate, {_GRANTS.format('datacl')}, setconfig "
    "FROM pg_database d LEFT JOIN pg_db_role_setting ON setdatabase = d.oid WHERE datname = current_database()",
    "relations": f"SELECT relname, relowner::regrole, relrowsecurity, {_GRANTS.format('relacl')} FROM {_RELATIONS}",
    "unlogged tables": f"SELECT relname FROM {_RELATIONS} AND relpersistence = 'u' AND relkind = 'r'",
    "column privileges": "SELECT attname, attacl::text FROM pg_attribute WHERE attacl IS NOT NULL AND attrelid > 16383",
    "default privileges": f"SELECT defaclrole::regrole, {_GRANTS.format('defaclacl')} FROM pg_default_acl",
    "policies": "TABLE pg_policies",
    "triggers": "SELECT tgname, tgrelid::regclass, tgenabled FROM pg_trigger WHERE NOT tgisinternal",
    "large objects": "SELECT oid, lomowner::regrole, lomacl::text, md5(lo_get(oid)) FROM pg_largeobject_metadata",
}


class ManagedServer:
    """A server that requires TLS. Methods raise `FaultInjectionError` and psycopg.Error."""

    def __init__(self, installation: Installation, root: Path, port: int) -> None:
        self._installation = installation
        self._user = resolve_os_user(None)
        self._root = root
        self._data_dir = root / "data"
        self._port = port
        self.password = secrets.token_hex(12)
        self.uri = f"postgresql://{MASTER}@127.0.0.1:{port}?sslrootcert={self._data_dir}/ca.crt"

    def build_dsn(self, role: str = MASTER, database: str = DATABASE) -> str:
        if role == PROVIDER:
            return make_conninfo(host=str(self._data_dir), port=self._port, user=role, dbname=database)
        return make_conninfo(self.uri, user=role, password=self.password, dbname=database)

    async def run_as_provider(self, query: str, database: str = PROVIDER) -> list[tuple[Any, ...]]:
        return await fetch(self.build_dsn(PROVIDER, database), query)

    async def _run(self, *arguments: str) -> str:
        result = await run_program(self._installation, arguments, self._user)
        if result.status != 0:
            raise FaultInjectionError(f"{arguments[0]} failed for the source: {result.stderr}")
        return result.stdout

    async def control(self, *arguments: str) -> None:
        """Run pg_ctl."""
        await self._run("pg_ctl", *arguments, f"--pgdata={self._data_dir}", f"--log={self._data_dir}/server.log")

    async def initialize(self) -> None:
        self._root.chmod(0o755)
        make_directory(self._data_dir, self._user)
        await self._run("initdb", str(self._data_dir), f"--username={PROVIDER}", "--encoding=UTF8", "--no-sync")
        authority = CertificateAuthority.create("provider")
        issued = authority.issue("source", ["127.0.0.1"])
        parameters = {
            "port": self._port,
            "listen_addresses": "127.0.0.1",
            "unix_socket_directories": self._data_dir,
            "ssl": "on",
            "wal_level": "logical",
            "max_prepared_transactions": 2,
        }
        files = {
            "ca.crt": authority.certificate_pem,
            "server.crt": issued.certificate_pem,
            "server.key": issued.key_pem,
            "pg_hba.conf": _HBA,
            "postgresql.auto.conf": "".join(f"{name} = '{value}'\n" for name, value in parameters.items()),
        }
        for name, text in files.items():
            write_atomically(self._data_dir / name, text, self._user)

    async def populate(self) -> None:
        await self.run_as_provider(f"CREATE DATABASE {PROVIDER}", "postgres")
        await self.run_as_provider(_ROLES.format(password=self.password))
        await self.run_as_provider(f"CREATE DATABASE {DATABASE} OWNER shop_owner")
        await fetch(self.build_dsn(), _OBJECTS)

    async def dump(self) -> list[str]:
        """Return the lines of a dump of all definitions, and the names of the slots."""
        script = await self._run("pg_dumpall", "--schema-only", f"--dbname={self.build_dsn(PROVIDER)}")
        lines = [line for line in script.splitlines() if not re.match(r"\\(un)?restrict ", line)]
        return lines + [name for (name,) in await self.run_as_provider("SELECT slot_name FROM pg_replication_slots")]


@asynccontextmanager
async def run_managed_server(installation: Installation, port: int) -> AsyncIterator[ManagedServer]:
    with tempfile.TemporaryDirectory(prefix="holdfast-source-") as root:
        server = ManagedServer(installation, Path(root), port)
        await server.initialize()
        await server.control("start")
        try:
            await server.populate()
            yield server
        finally:
            await server.control("stop", "--mode=immediate")


async def read_contents(dsn: str) -> dict[str, list[str]]:
    """Return the rows, sequences, roles and grants that a superuser sees, without using the import's own queries."""
    queries = dict(_CATALOGS)
    relations = f"SELECT oid::regclass::text, relkind = 'S' FROM {_RELATIONS} AND relkind IN ('r', 'm', 'S')"
    digest = """count(*), md5(string_agg(t::text, ',' ORDER BY t::text COLLATE "C"))"""
    for name, is_sequence in await fetch(dsn, relations):
        queries[name] = f"SELECT {'last_value, is_called' if is_sequence else digest} FROM {name} AS t"
    columns = ", ".join(f"ARRAY(SELECT r::text FROM ({query}) AS r)" for query in queries.values())
    (results,) = await fetch(dsn, f"SELECT {columns}")
    return {
        name: sorted(row.replace(f"imported_{MASTER}", MASTER) for row in rows)
        for name, rows in zip(queries, results, strict=True)
    }
