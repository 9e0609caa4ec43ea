"""The connection string of a migration."""

import os
from collections.abc import Sequence
from typing import Final

import psycopg
from psycopg.conninfo import conninfo_to_dict, make_conninfo

from holdfast.core.model.errors import ConfigurationError
from holdfast.core.model.topology import ProxyRecord

_VARIABLES: Final = {"dbname": "PGDATABASE"}


def complete_dsn(dbname: str, proxies: Sequence[ProxyRecord], local_dsn: str = "") -> str:
    """Return a connection string for a database name or connection string. It may contain a password.

    Unless it or a PG* variable names a server, the defaults are ``local_dsn`` or else the proxies' read-write ports.
    """
    try:
        given = conninfo_to_dict(dbname) if not dbname or "=" in dbname or "://" in dbname else {"dbname": dbname}
    except psycopg.ProgrammingError:  # its message may quote the password
        raise ConfigurationError("invalid --dbname: give a database name or a libpq connection string") from None

    def is_given(name: str) -> bool:
        return bool(given.get(name) or os.environ.get(_VARIABLES.get(name, f"PG{name.upper()}")))

    defaults = conninfo_to_dict(local_dsn)
    if any(map(is_given, ("host", "hostaddr", "service"))):
        defaults = {}
    elif is_given("user") and (given.get("user") or os.environ["PGUSER"]) != defaults.get("user"):
        defaults.pop("password", None)
    if not defaults and not any(map(is_given, ("host", "hostaddr", "service"))) and proxies:
        addresses = [proxy.stable_write_address.rpartition(":") for proxy in proxies]
        defaults = {"host": ",".join(a[0].strip("[]") for a in addresses), "port": ",".join(a[2] for a in addresses)}
    merged = {name: value for name, value in defaults.items() if not is_given(name)} | given
    return make_conninfo("", **merged)


def get_database(dsn: str) -> str:
    return str(conninfo_to_dict(dsn).get("dbname", ""))
